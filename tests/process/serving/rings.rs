//! The kernel refuses submissions now and then, to the executor's rings and the storage ring alike.

use std::time::Duration;

use crate::support::brokers::{has_strace, scratch, under_strace, Brokers, FIRST};
use crate::support::replica_set::client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_passing_eagain_of_io_uring_enter_ends_nothing() {
    if !has_strace() {
        return;
    }
    let dir = scratch();
    let trace = dir.path().join("trace");
    let mut brokers = Brokers::start_with(1, |spec| {
        let flags = "-e trace=io_uring_enter -e inject=io_uring_enter:error=EAGAIN:when=50+7";
        under_strace(spec, flags.split(' '), &trace);
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    for offset in 0..100 {
        assert_eq!(stream.must_publish(FIRST, "record").await, offset);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    brokers.assert_alive(0);
    let trace = std::fs::read_to_string(trace).expect("the trace");
    assert!(trace.matches("INJECTED").count() > 20);
}
