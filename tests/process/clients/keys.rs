//! Checks that a record's key selects the shard that stores it.

use felix_uring::wire::client::{
    AckGranularity, AckRequest, Payloads, PublishBatch, PublishOutcome,
};
use felix_uring::wire::routing::{Routing, shard_for_key};
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};
use storage_uring::LogKind;

use crate::support::brokers::Brokers;
use crate::support::replica_set::{Log, client, replica_of};

const WIDE: &str = "wide";
const SHARDS: u32 = 8;
const KEYS: u64 = 60;

fn keyed(request_id: u64, key: &str) -> PublishBatch {
    PublishBatch {
        ack: Some(AckRequest {
            request_id,
            granularity: AckGranularity::PerBatch,
        }),
        producer: None,
        key: Some(key.to_owned().into()),
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: WIDE.into(),
        payloads: Payloads::from_slices([key]).expect("payloads"),
    }
}

/// A record is stored in the shard that its key routes to, whichever broker received it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_is_stored_in_the_shard_it_resolves_to() {
    let mut brokers = Brokers::start_with(2, |spec| {
        spec.cores_per_node = 2;
        spec.streams
            .push(ShardedSpec::new(WIDE, SHARDS).led_by(&[1]));
    });
    // Node 0 forwards the publishes; node 1 leads every shard and takes them directly.
    for node in [0, 1] {
        let (_client, mut stream) = client(&brokers, node).await;
        for nth in 0..KEYS {
            let frame = keyed(nth, &format!("key-{node}-{nth}")).encode();
            stream.send(frame.expect("a frame")).await;
            let ack = stream.answers.ack().await;
            let is_taken = matches!(ack.outcome, PublishOutcome::Accepted { .. });
            assert!(is_taken, "{ack:?}");
        }
    }
    brokers.cluster.stop().unwrap_or_else(|e| panic!("{e}"));
    let mut found = 0;
    for shard in 0..SHARDS {
        let log = Log {
            kind: LogKind::Stream,
            name: WIDE,
            shard,
        };
        for record in replica_of(&brokers, 1, log).map_or(vec![], |copy| copy.records) {
            let resolved = shard_for_key(Some(&record), SHARDS, Routing::Modulo);
            assert_eq!(resolved, shard, "{record:?}");
            found += 1;
        }
        assert_eq!(replica_of(&brokers, 0, log), None, "not its owner");
    }
    assert_eq!(found, 2 * KEYS);
}
