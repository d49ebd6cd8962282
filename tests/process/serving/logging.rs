//! Log filters, and standard error that is full, closed or never read.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use super::{Running, serve};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::Client;
use crate::support::command::felix;
use crate::support::eventually;
use crate::support::replica_set::replicated;

fn full_disk() -> OwnedFd {
    std::fs::File::options()
        .write(true)
        .open("/dev/full")
        .unwrap()
        .into()
}

async fn serve_and_publish(stderr: OwnedFd) -> (Brokers, Running) {
    let brokers = Brokers::prepare_with(1, |_| {});
    let running = Running::ready(&brokers, serve(&brokers).arg("--log=trace").stderr(stderr));
    let client = Client::connect(&brokers, 0).await;
    client
        .stream(&brokers.token())
        .await
        .must_publish(FIRST, b"x")
        .await;
    (brokers, running)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lines_that_cannot_be_written_are_dropped_and_counted() {
    let (without_reader, _) = UnixStream::pair().unwrap();
    for stderr in [full_disk(), without_reader.into()] {
        let (brokers, running) = serve_and_publish(stderr).await;
        brokers.wait_metric(0, "felix_log_lines_dropped_total", 1.0);
        running.stop_in_order();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_nobody_reads_blocks_neither_a_core_nor_the_stop() {
    let (mut stderr, _unread) = UnixStream::pair().unwrap();
    stderr.set_nonblocking(true).unwrap();
    while stderr.write(&[0; 1024]).is_ok() {}
    stderr.set_nonblocking(false).unwrap();
    let (_brokers, running) = serve_and_publish(stderr.into()).await;
    running.stop_in_order();
}

#[test]
fn an_error_that_cannot_be_printed_keeps_its_exit_status() {
    let status = felix(&["serve"]).stderr(full_disk()).status().unwrap();
    assert_eq!(status.code(), Some(2));
}

#[test]
fn a_filter_selects_a_module_by_its_path() {
    let brokers = Brokers::start_with(2, |spec| {
        spec.streams = vec![replicated(FIRST, 2, "quorum")];
        let filter = "--log=error,felix_uring_engine::event_loop::links=info";
        spec.extra_args.push(filter.into());
    });
    eventually("a line of the module", || {
        brokers.log(0).contains("peer link up")
    });
    assert!(!brokers.log(0).contains("logs recovered"));
}
