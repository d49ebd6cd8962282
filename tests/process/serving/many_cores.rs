//! Tests a broker that runs far more cores (`--oversubscribe`) than this host has CPUs.

use bytes::Bytes;
use felix_uring::limits::{MAX_CLIENT_FRAME_BYTES, MAX_RECORD_BYTES};
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{
    AckGranularity, AckRequest, Payloads, PublishBatch, PublishOutcome,
};
use felix_uring::wire::routing::{Routing, shard_for_key};
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::command::{felix, run};
use crate::support::replica_set::client;

const CORES: usize = 64;
const SHARDS: u32 = 256;
const WIDE: &str = "wide";

fn publish_to(shard: u32) -> Bytes {
    let key = (0..)
        .map(|n| Bytes::from(format!("key-{n}")))
        .find(|key| shard_for_key(Some(key), SHARDS, Routing::Modulo) == shard);
    let batch = PublishBatch {
        ack: Some(AckRequest {
            request_id: shard.into(),
            granularity: AckGranularity::PerBatch,
        }),
        producer: None,
        key,
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: WIDE.into(),
        payloads: Payloads::from_slices([shard.to_string()]).unwrap(),
    };
    batch.encode().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 3 GiB; run with --include-ignored"]
async fn a_broker_of_64_cores_starts_small_and_takes_the_largest_record_and_256_shards() {
    let mut check = felix(&["check", "--oversubscribe", &format!("--cores={CORES}")]);
    let checked = run(&mut check, PATIENCE);
    assert!(
        !checked.stdout.contains("FAIL locked-memory")
            && !checked.stdout.contains("FAIL open-files"),
        "this test needs 15 MiB of lockable memory and 4,352 open files"
    );
    // Each core prepares up to four segments of 12 MiB: 3 GiB in all.
    let mut brokers = Brokers::start_with(1, |spec| {
        spec.cores_per_node = CORES;
        spec.streams.push(ShardedSpec::new(WIDE, SHARDS));
        // Each core gets 4 MiB of `--client-buffered-bytes`, as it would with the default value and 256 cores.
        let flags = ["--oversubscribe", "--client-buffered-bytes=256MiB"];
        spec.extra_args.extend(flags.map(String::from));
    });
    let resident_mib = brokers.memory_mib(0, "VmHWM");
    assert!(resident_mib < 600, "{resident_mib} MiB");

    let (client, mut stream) = client(&brokers, 0).await;
    for shard in 0..SHARDS {
        stream.send(publish_to(shard)).await;
        let outcome = stream.answers.ack().await.outcome;
        let is_first = matches!(outcome, PublishOutcome::Accepted { offset: Some(0) });
        assert!(is_first, "shard {shard}: {outcome:?}");
    }

    let largest = vec![7; MAX_RECORD_BYTES as usize];
    let rest = vec![8; (MAX_CLIENT_FRAME_BYTES - MAX_RECORD_BYTES) as usize - 1024];
    stream.start_publish(FIRST, &[&largest, &rest]).await;
    let outcome = stream.answers.ack().await.outcome;
    assert!(
        matches!(outcome, PublishOutcome::Accepted { .. }),
        "{outcome:?}"
    );
    let mut events = client
        .subscribe(&brokers.token(), FIRST, StartAt::Earliest)
        .await;
    let records = events.take(2).await;
    assert!(records[0].1 == largest && records[1].1 == rest);

    let exit = brokers.stop(0);
    assert!(exit.is_clean(), "{exit}");
}

/// By default mimalloc asks for huge pages for the whole heap, and some of its versions can only refuse them for the
/// whole process.
#[test]
fn the_allocator_leaves_huge_pages_to_the_log_buffers() {
    let brokers = Brokers::start_with(1, |_| {});
    let read = |path: String| std::fs::read_to_string(path).unwrap();
    let is_enabled =
        |process: &str| read(format!("/proc/{process}/status")).contains("THP_enabled:\t1");
    let pid = brokers.cluster.node(0).pid().unwrap().to_string();
    assert_eq!(is_enabled(&pid), is_enabled("self"));

    let (mut size_kib, mut advised_kib) = (0, 0);
    for line in read(format!("/proc/{pid}/smaps")).lines() {
        let mut words = line.split_whitespace();
        match words.next() {
            Some("Size:") => size_kib = words.next().unwrap().parse::<u64>().unwrap(),
            Some("VmFlags:") if words.any(|it| it == "hg") => advised_kib += size_kib,
            _ => {}
        }
    }
    assert!(advised_kib < 128 << 10, "{advised_kib} KiB");
}

/// On a host with huge pages on `always`, the kernel would otherwise charge 2 MiB of locked memory for each buffer.
#[test_host::needs(huge_pages)]
#[test]
fn buffers_that_are_registered_with_a_ring_cannot_lie_in_huge_pages() {
    let brokers = Brokers::start_with(1, |spec| spec.cores_per_node = 2);
    let pid = brokers.cluster.node(0).pid().unwrap();
    let hex = |text: &str| u64::from_str_radix(text, 16).unwrap();

    let mut on_small_pages = Vec::new();
    let mut mapping = 0..0;
    let mappings = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    for line in mappings.lines() {
        let (first_word, rest) = line.split_once(' ').unwrap();
        if let Some((start, end)) = first_word.split_once('-') {
            mapping = hex(start)..hex(end);
        } else if first_word == "VmFlags:" && rest.contains("nh") {
            on_small_pages.push(mapping.clone());
        }
    }

    let mut buffers = Vec::new();
    for descriptor in std::fs::read_dir(format!("/proc/{pid}/fdinfo")).unwrap() {
        let info = std::fs::read_to_string(descriptor.unwrap().path()).unwrap_or_default();
        // A registered buffer is listed as `0: 0xADDRESS/LENGTH`.
        let listed = info
            .lines()
            .filter_map(|line| line.split_once(": 0x")?.1.split_once('/'));
        buffers.extend(listed.map(|(address, _)| hex(address)));
    }
    assert!(!buffers.is_empty());
    for buffer in buffers {
        let is_protected = on_small_pages.iter().any(|range| range.contains(&buffer));
        assert!(is_protected, "{buffer:#x} may lie in a huge page");
    }
}
