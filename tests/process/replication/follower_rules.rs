//! Which records a follower discards or keeps on a rebuild, bootstrap or conflict, tested with a scripted leader.

use felix_uring::wire::internal::ErrorCode::{LogConflict, Malformed};
use felix_uring::wire::internal::{Message, ReplicaLog, encode};
use felix_uring_protocol::wire::internal::{BatchAnswer, LogBatch, MultiRecordsWriter};

use super::scripted_leader::{GENERATION as G, Site, ask, bootstrap, outcome, rebuild, records};
use crate::support::dialler::raw_frame;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuilt_log_begins_at_the_offset_it_was_given() {
    let site = Site::start();
    let (_peer, mut leader) = site.leader(1).await;
    for &log in ReplicaLog::ALL {
        for (request, answer) in [
            (rebuild(log, G, 1000), Ok(1000)),
            (records(log, G, 1000, &["a", "b"]), Ok(1002)),
            (rebuild(log, G, 10), Ok(10)),
            (records(log, G, 10, &["c", "d"]), Ok(12)),
            (records(log, G, 11, &["x"]), Err((LogConflict, 11))),
        ] {
            assert_eq!(ask(&mut leader, &request).await, answer, "{request:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrap_after_a_rebuild_places_the_log() {
    let (site, log) = (Site::start(), ReplicaLog::Stream);
    let (_peer, mut leader) = site.leader(1).await;
    assert_eq!(
        ask(&mut leader, &records(log, G, 0, &["a", "b"])).await,
        Ok(2)
    );
    assert_eq!(ask(&mut leader, &rebuild(log, G, 0)).await, Ok(0));
    assert_eq!(ask(&mut leader, &bootstrap(log, G, 50)).await, Ok(50));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_holds_over_a_restart() {
    let (mut site, log) = (Site::start(), ReplicaLog::Stream);
    let (_peer, mut leader) = site.leader(1).await;
    assert_eq!(
        ask(&mut leader, &records(log, G, 0, &["a"; 10])).await,
        Ok(10)
    );
    assert_eq!(ask(&mut leader, &rebuild(log, G, 0)).await, Ok(0));
    site.kill_and_restart().await;
    let (_peer, mut leader) = site.leader(1).await;
    assert_eq!(ask(&mut leader, &records(log, G, 0, &["a"])).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrap_discards_no_record_of_any_log() {
    let site = Site::start();
    let (_peer, mut leader) = site.leader(1).await;
    for &log in ReplicaLog::ALL {
        for (request, answer) in [
            (bootstrap(log, G, 100), Ok(100)),
            (records(log, G, 100, &["a"; 4]), Ok(104)),
            (bootstrap(log, G, 102), Err((LogConflict, 0))),
            // The conflict shows that the refused bootstrap has not trimmed offset 100.
            (records(log, G, 100, &["x"]), Err((LogConflict, 100))),
        ] {
            assert_eq!(ask(&mut leader, &request).await, answer, "{request:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_checksum_is_answered_with_the_tail() {
    let (site, log) = (Site::start(), ReplicaLog::Stream);
    let (_peer, mut leader) = site.leader(1).await;
    let mut batch = records(log, G, 0, &["a"; 3]);
    assert_eq!(ask(&mut leader, &batch).await, Ok(3));
    if let Message::Records(batch) = &mut batch {
        batch.checksum ^= 1;
    }
    assert_eq!(ask(&mut leader, &batch).await, Err((Malformed, 3)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_generation_truncates_below_the_commit_offset_even_after_a_restart() {
    let (mut site, log) = (Site::start(), ReplicaLog::Stream);
    let (_peer, mut leader) = site.leader(1).await;
    // Build a batch with a commit offset (kind 26): a plain batch's body, four empty labels, the log type, offset 3.
    let plain = encode(&records(log, G, 0, &["a"; 4])).expect("a frame");
    let body = [&plain[12..], &[0; 4], &[log.code()], &3u64.to_be_bytes()].concat();
    leader
        .send(raw_frame(b"FLXI", 1, 26, body.len() as u32, &body))
        .await;
    assert_eq!(outcome(&leader.message().await), Ok(4));
    site.verify_offline().await;
    site.write_catalog(G + 1, "node-3");
    site.brokers.start_node(0);
    let (_peer, mut leader) = site.leader(2).await;
    for (request, answer) in [
        (records(log, G + 1, 2, &["x"]), Err((LogConflict, 2))),
        (rebuild(log, G + 1, 0), Err((LogConflict, 0))),
        (records(log, G + 1, 2, &["a", "x"]), Ok(4)),
    ] {
        assert_eq!(ask(&mut leader, &request).await, answer, "{request:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_of_a_shared_frame_is_stored_only_with_its_checksum() {
    let (site, log) = (Site::start(), ReplicaLog::Stream);
    let (peer, mut leader) = site.leader(1).await;
    assert_eq!(ask(&mut leader, &records(log, G, 0, &["a"])).await, Ok(1));
    let mut shared = peer.open().await;
    for (record, flipped_bits, refusal, tail) in [("x", 1, Some(Malformed), 1), ("b", 0, None, 2)] {
        let Message::Records(batch) = records(log, G, 1, &[record]) else {
            unreachable!()
        };
        let shard = batch.shard;
        let mut frame = MultiRecordsWriter::with_capacity(0);
        frame.push(&LogBatch {
            names: Some(Box::new([shard.tenant, shard.namespace, shard.stream])),
            log,
            shard: shard.shard,
            generation: shard.generation,
            first_offset: 1,
            checksum: batch.checksum ^ flipped_bits,
            commit: None,
            payloads: batch.payloads,
        });
        shared.send(frame.finish(batch.correlation)).await;
        let Message::MultiRecordsOk(_, answers) = shared.message().await else {
            panic!("another kind of answer");
        };
        assert_eq!(
            answers,
            [BatchAnswer {
                refusal,
                offset: tail
            }]
        );
    }
    assert_eq!(ask(&mut leader, &records(log, G, 1, &["b"])).await, Ok(2));
}
