//! The kernel refuses submissions now and then, to the executor's rings and the storage ring alike.

use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use crate::support::brokers::{scratch, Brokers, FIRST};
use crate::support::replica_set::client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_passing_eagain_of_io_uring_enter_ends_nothing() {
    let traced = Command::new("strace").arg("true").output();
    if !traced.is_ok_and(|output| output.status.success()) {
        assert!(std::env::var_os("CI").is_none(), "CI needs strace");
        return eprintln!("SKIPPED: strace is missing or may not trace");
    }
    let dir = scratch();
    let trace = dir.path().join("trace");
    let mut brokers = Brokers::start_with(1, |spec| {
        let broker = std::mem::replace(&mut spec.program.path, "strace".into());
        // With -D the broker stays this process's child.
        let flags =
            "-D -f -e trace=io_uring_enter -e inject=io_uring_enter:error=EAGAIN:when=50+7 -o";
        let args = flags.split(' ').map(OsString::from);
        spec.program
            .args
            .splice(0..0, args.chain([trace.clone().into(), broker.into()]));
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
