//! Tests the etcd client against a real etcd server.

use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::{Body, Request, Step, StoreError, WatchEvent};
use felix_uring_catalog::etcd::values::{Gone, encode};
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::ids::Name;
use tokio::sync::mpsc::channel;

use super::*;
use crate::local_cluster::{EtcdSpec, LocalEtcd};

fn settings(endpoints: &str) -> Settings {
    let url = Url::parse(&format!("etcd://{endpoints}")).unwrap().unwrap();
    Settings {
        url,
        ca: None,
        cert_and_key: None,
        user_and_password_file: None,
    }
}

fn with_etcd(test: impl FnOnce(&str, BlockingClient)) {
    let dir = tempfile::tempdir().unwrap();
    let etcd = LocalEtcd::start(dir.path(), &EtcdSpec::new(1)).unwrap();
    test(
        &etcd.endpoints(),
        BlockingClient::new(settings(&etcd.endpoints())).unwrap(),
    );
}

fn value(generation: u64) -> Gone {
    Gone {
        shards: 1,
        generation: Generation(generation),
        ..Gone::default()
    }
}

fn puts(keys: std::ops::Range<usize>, read_at: u64, generation: u64) -> Request {
    let key = |number| Key::Gone(Name::parse(&format!("stream/t/n/{number:04}")).unwrap());
    let steps = keys
        .map(|number| Step::put(&key(number), read_at, &value(generation)))
        .collect();
    Request::Write {
        cluster: None,
        steps,
    }
}

#[test_host::needs(etcd)]
#[test]
fn one_conflict_among_100_writes_fails_only_that_write() {
    with_etcd(|_, client| {
        let read_at = client.call(puts(0..100, 0, 1)).unwrap().revision;
        let moved_at = client.call(puts(17..18, read_at, 2)).unwrap().revision;
        let Body::Written(mut results) = client.call(puts(0..100, read_at, 3)).unwrap().body else {
            panic!("not written");
        };
        let moved = results.remove(17).unwrap_err();
        assert_eq!(
            (moved.revision, moved.value),
            (moved_at, Some(encode(&value(2))))
        );
        assert_eq!(results, vec![Ok(()); 99]);
        let stored = client.load().unwrap().gone;
        assert_eq!(
            stored.values().filter(|it| it.generation.0 == 3).count(),
            99
        );
    });
}

#[test_host::needs(etcd)]
#[test]
fn refusals_are_told_apart() {
    with_etcd(|_, client| {
        assert!(matches!(
            client.call(puts(0..128, 0, 1)),
            Err(StoreError::Invalid(_))
        ));
        let write = Request::Write {
            cluster: Some("other".into()),
            steps: Vec::new(),
        };
        assert_eq!(client.call(write).unwrap().body, Body::ClusterChanged);
        let Body::Lease { id, ttl } = client
            .call(Request::Grant(Duration::from_secs(1)))
            .unwrap()
            .body
        else {
            panic!("no lease");
        };
        assert_eq!(ttl.as_secs(), 2, "as granted");
        client.call(Request::Revoke(id)).unwrap();
        for request in [Request::KeepAlive(id), Request::Revoke(id)] {
            assert_eq!(client.call(request), Err(StoreError::LeaseExpired));
        }
    });
}

#[test_host::needs(etcd)]
#[test]
fn a_silent_endpoint_is_passed_over_and_all_pages_are_read() {
    with_etcd(|endpoint, _| {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = BlockingClient::new(settings(&format!(
            "{},{endpoint}",
            silent.local_addr().unwrap()
        )))
        .unwrap();
        for first in (0..2100).step_by(100) {
            client.call(puts(first..first + 100, 0, 1)).unwrap();
        }
        assert_eq!(client.load().unwrap().gone.len(), 2100);
        assert!(matches!(client.health()[..], [(_, Err(_)), (_, Ok(_))]));
    });
}

#[test_host::needs(etcd)]
#[test]
fn a_watch_tells_changes_progress_and_compaction() {
    with_etcd(|endpoint, client| {
        let [old, new] = [0..1, 1..3].map(|keys| client.call(puts(keys, 0, 1)).unwrap().revision);
        let args = ["--endpoints", endpoint, "compact", &new.to_string()];
        assert!(
            Command::new("etcdctl")
                .args(args)
                .output()
                .unwrap()
                .status
                .success()
        );
        assert_eq!(
            client.call(Request::Page {
                from: String::new(),
                revision: old
            }),
            Err(StoreError::Compacted)
        );
        let watch = |from| {
            let ((progress, requests), (sender, events)) = (channel(1), channel(1));
            let client = Client::new(settings(endpoint));
            let watching = async move { client.watch(from, requests, sender).await };
            tokio::spawn(tokio::time::timeout(Duration::from_secs(120), watching));
            (progress, events)
        };
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let (_progress, mut events) = watch(old);
            assert_eq!(
                events.recv().await,
                Some(WatchEvent::Ended(StoreError::Compacted))
            );
            let (progress, mut events) = watch(new);
            assert!(
                matches!(events.recv().await, Some(WatchEvent::Changed(both)) if both.len() == 2)
            );
            progress.send(()).await.unwrap();
            assert_eq!(events.recv().await, Some(WatchEvent::Progress(new)));
        });
    });
}
