//! A core's system calls, and what it does when the kernel refuses an io_uring submission.

use std::time::Duration;
use std::time::Instant;

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, scratch, under_strace};
use crate::support::replica_set::client;

#[test_host::needs(strace)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_passing_eagain_of_io_uring_enter_ends_nothing() {
    let dir = scratch();
    let trace = dir.path().join("trace");
    let mut brokers = Brokers::start_with(1, |spec| {
        let flags = "-e trace=io_uring_enter -e inject=io_uring_enter:error=EAGAIN:when=10+3";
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

/// A core must sleep without `membarrier`, which interrupts all the broker's threads and takes a host-wide mutex.
#[test_host::needs(strace)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_core_sleeps_without_a_membarrier() {
    let dir = scratch();
    let trace = dir.path().join("trace");
    let brokers = Brokers::start_with(1, |spec| {
        under_strace(
            spec,
            "-e trace=membarrier,ppoll,io_uring_enter".split(' '),
            &trace,
        );
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    let read_trace = || std::fs::read_to_string(&trace).expect("the trace");
    let sleeps = || {
        let trace = read_trace();
        trace.matches("ppoll(").count() + trace.matches(", 1, IORING_ENTER_GETEVENTS").count()
    };
    let (before, deadline) = (sleeps(), Instant::now() + PATIENCE);
    while sleeps() < before + 50 {
        assert!(Instant::now() < deadline, "the core never sleeps");
        stream.must_publish(FIRST, "record").await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(!read_trace().contains("(MEMBARRIER_CMD_PRIVATE_EXPEDITED"));
}

#[test_host::needs(linux_6, strace)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_core_reads_only_sockets_at_which_something_has_arrived() {
    let dir = scratch();
    let trace = dir.path().join("trace");
    let brokers = Brokers::start_with(1, |spec| {
        under_strace(spec, "-e trace=recvmmsg -e verbose=none".split(' '), &trace);
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    for _ in 0..100 {
        stream.must_publish(FIRST, "record").await;
    }
    let trace = std::fs::read_to_string(trace).expect("the trace");
    let [all, empty] = ["recvmmsg(", "EAGAIN"].map(|it| trace.matches(it).count());
    // A datagram that arrives during a receive call may cause an empty one. Reading all three sockets would cause two.
    assert!(all >= 100 && 3 * empty < 2 * all, "{empty} of {all}");
}
