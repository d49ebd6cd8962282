//! Tests the retry rules of forwarding over real sockets, by combining every operation with every answer of a scripted
//! owner. The number of attempts and the client's answer follow from whether the owner may have applied the request.
//! Each combination has its own owner, so that all run at once against one broker.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use felix_uring::cluster::ShardedSpec;
use felix_uring::wire::client::{PublishOutcome, RetryClass};
use felix_uring::wire::internal::ErrorCode;
use tokio::task::block_in_place;

use crate::support::brokers::Brokers;
use crate::support::cache_client::CacheClient;
use crate::support::client::{code_and_class, Client};
use crate::support::owner::{Asked, ScriptedOwner};
use crate::support::SOON;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Op {
    Publish,
    Put,
    Get,
    Delete,
    Add,
    Sum,
}

impl Op {
    const ALL: [Self; 6] = [
        Self::Publish,
        Self::Put,
        Self::Get,
        Self::Delete,
        Self::Add,
        Self::Sum,
    ];

    /// Whether applying the operation twice equals applying it once.
    fn is_resendable(self) -> bool {
        matches!(self, Self::Get | Self::Delete | Self::Sum)
    }

    fn is_write(self) -> bool {
        !matches!(self, Self::Get | Self::Sum)
    }
}

/// What happens to a forward's first attempt; the `To..` variants are redirects. Further attempts succeed, except with
/// `UnknownKindTwice`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Row {
    Done,
    ToAnother,
    ToAnotherNewer,
    ToItselfNewer,
    ToItself,
    ToOlder,
    ToStranger,
    Refuses(ErrorCode),
    UnknownKindTwice,
    Dropped,
    Silent,
    Unreadable,
    /// The attempt is *shed*: refused unsent, because the link is at its limit of requests in flight.
    Shed,
    /// The owner starts only after the first dial has failed, so retries must wait out the reconnect backoff.
    Unreachable,
}

impl Row {
    fn all() -> Vec<Self> {
        use ErrorCode::*;
        let codes = [
            StaleRoute,
            Unavailable,
            Unauthorized,
            Overload,
            ProtocolVersion,
            Malformed,
            StorageFailed,
            LogGap,
            LogConflict,
            FencedEpoch,
            UnsupportedKind,
        ];
        let others = [
            Self::Done,
            Self::ToAnother,
            Self::ToAnotherNewer,
            Self::ToItselfNewer,
            Self::ToItself,
            Self::ToOlder,
            Self::ToStranger,
            Self::UnknownKindTwice,
            Self::Dropped,
            Self::Silent,
            Self::Unreadable,
            Self::Shed,
            Self::Unreachable,
        ];
        codes.map(Self::Refuses).into_iter().chain(others).collect()
    }

    /// How many times the request is sent, and the retry class of the refusal that the client gets, if any.
    fn expected(self, op: Op) -> (usize, Option<RetryClass>) {
        use ErrorCode::*;
        // Only a write can have an unknown outcome; a read is always safe to retry.
        let told = match op.is_write() {
            true => RetryClass::OutcomeUnknown,
            false => RetryClass::Retry,
        };
        let lost = match op.is_resendable() {
            true => (2, None),
            false => (1, Some(told)),
        };
        match self {
            // Attempts that were shed or could not connect sent nothing, so the owner sees one request.
            Self::Done | Self::Shed | Self::Unreachable => (1, None),
            Self::ToAnother | Self::ToAnotherNewer | Self::ToItselfNewer | Self::ToOlder => {
                (2, None)
            }
            Self::ToItself | Self::ToStranger => (1, Some(RetryClass::Retry)),
            // These codes prove that the owner wrote nothing, so the ingress tries again.
            Self::Refuses(StaleRoute | Unavailable | Overload | UnsupportedKind) => (2, None),
            Self::Refuses(Unauthorized | Malformed | ProtocolVersion) => {
                (1, Some(RetryClass::Fatal))
            }
            // The owner may have applied the request, so it is never resent.
            Self::Refuses(StorageFailed | LogGap | LogConflict | FencedEpoch) => (1, Some(told)),
            Self::UnknownKindTwice => (2, Some(RetryClass::Fatal)),
            Self::Dropped | Self::Silent | Self::Unreadable => lost,
        }
    }
}

/// The forwards that owners received, by stream or cache name: the shard generation that each named, and whether it
/// carried the client's token.
type Log = Arc<Mutex<HashMap<String, Vec<(u64, bool)>>>>;

fn note(log: &Log, asked: &Asked) -> usize {
    let shard = asked.shard();
    let mut log = log.lock().expect("no panic");
    let of = log.entry(shard.stream.as_str().to_string()).or_default();
    of.push((shard.generation.0, asked.has_credential()));
    of.len()
}

/// An operation, the fate of its first attempt, the node that plays its owner, and its stream's or cache's name.
struct Case {
    op: Op,
    row: Row,
    node: usize,
    name: &'static str,
}

/// Answers forwards as the scripted owner of one case, in the way that `row` prescribes.
async fn own(mut owner: ScriptedOwner, row: Row, brokers: Arc<Brokers>, node: usize, log: Log) {
    let addr = |index: usize| brokers.cluster.node(index).internal_addr();
    let (own_name, another) = (format!("node-{}", node + 1), 1);
    let mut held = Vec::new();
    loop {
        let Some(asked) = owner.next_or_end().await else {
            return;
        };
        let nth = note(&log, &asked);
        match (row, nth) {
            (Row::UnknownKindTwice, 2) => asked.refuse(ErrorCode::UnsupportedKind).await,
            // The first request only fills the link's single in-flight slot. Delay its answer until the request under
            // test has been shed.
            (Row::Shed, 1) => {
                until_shed(&brokers).await;
                asked.done().await;
            }
            (_, 2..) | (Row::Done | Row::Shed | Row::Unreachable, _) => asked.done().await,
            (Row::ToAnother, _) => asked.redirect("node-2", addr(another), 1).await,
            (Row::ToAnotherNewer, _) => asked.redirect("node-2", addr(another), 2).await,
            (Row::ToItselfNewer, _) => asked.redirect(&own_name, addr(node), 2).await,
            (Row::ToItself, _) => asked.redirect(&own_name, addr(node), 1).await,
            (Row::ToOlder, _) => asked.redirect("node-2", addr(another), 0).await,
            (Row::ToStranger, _) => asked.redirect("node-9999", addr(another), 2).await,
            (Row::Refuses(code), _) => asked.refuse(code).await,
            (Row::UnknownKindTwice, _) => asked.refuse(ErrorCode::UnsupportedKind).await,
            (Row::Dropped, _) => owner.close_connections(),
            (Row::Silent, _) => held.push(asked),
            (Row::Unreadable, _) => asked.write([0xFF; 32]).await,
        }
    }
}

/// Sends one request. Returns the retry class of its refusal, if any.
async fn ask(brokers: &Brokers, token: &str, case: &Case) -> Option<RetryClass> {
    if case.op == Op::Publish {
        let client = Client::connect(brokers, 0).await;
        let mut stream = client.stream(token).await;
        return match stream.publish(case.name, b"record").await {
            PublishOutcome::Accepted { .. } => None,
            PublishOutcome::Failed(refusal) => Some(code_and_class(&refusal).1),
        };
    }
    let mut client = CacheClient::connect_with(brokers, 0, token).await;
    client.cache = case.name;
    let refused = match case.op {
        Op::Put => client.put_for("k", b"v", None).await.err(),
        Op::Get => client.try_get("k").await.err(),
        Op::Delete => client.try_delete("k").await.err(),
        Op::Add => client.try_add("k", 1).await.err(),
        Op::Sum | Op::Publish => client.try_sum("k").await.err(),
    };
    refused.map(|(_, class)| class)
}

async fn run(brokers: Arc<Brokers>, token: Arc<str>, case: Case, log: Log) {
    let start = |brokers: &Arc<Brokers>| {
        let owner = ScriptedOwner::start(brokers, case.node);
        let (brokers, log) = (brokers.clone(), log.clone());
        tokio::spawn(own(owner, case.row, brokers, case.node, log));
    };
    let mut sends_besides = 0;
    let told = match case.row {
        Row::Unreachable => {
            let asking = ask(&brokers, &token, &case);
            let starting = async {
                until_dial_failed(&brokers, case.node).await;
                start(&brokers);
            };
            tokio::join!(asking, starting).0
        }
        Row::Shed => {
            start(&brokers);
            sends_besides = 1;
            let op = match case.op {
                Op::Publish => Op::Publish,
                _ => Op::Get,
            };
            let first = Case { op, ..case };
            let taking = ask(&brokers, &token, &first);
            let following = async {
                let deadline = Instant::now() + SOON;
                while !log.lock().expect("no panic").contains_key(case.name) {
                    assert!(Instant::now() < deadline, "the first did not come");
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                ask(&brokers, &token, &case).await
            };
            let (first, told) = tokio::join!(taking, following);
            assert_eq!(first, None, "{:?} {:?}", case.op, case.row);
            told
        }
        _ => {
            start(&brokers);
            ask(&brokers, &token, &case).await
        }
    };
    let (sends, class) = case.row.expected(case.op);
    let what = format!("{:?} meets {:?}", case.op, case.row);
    assert_eq!(told, class, "{what}");
    let asked = log.lock().expect("no panic").get(case.name).cloned();
    let asked = asked.unwrap_or_default();
    assert_eq!(asked.len(), sends + sends_besides, "{what}: {asked:?}");
    // Every forward carries the client's token, except the retry after `UnsupportedKind`, which uses an older message
    // type without one.
    for (nth, (generation, has_credential)) in asked.iter().enumerate() {
        let is_legacy = nth == 1
            && matches!(
                case.row,
                Row::UnknownKindTwice | Row::Refuses(ErrorCode::UnsupportedKind)
            );
        assert_eq!(*has_credential, !is_legacy, "{what}: {asked:?}");
        let is_newer = nth == 1 && matches!(case.row, Row::ToAnotherNewer | Row::ToItselfNewer);
        assert_eq!(*generation, 1 + u64::from(is_newer), "{what}: {asked:?}");
    }
}

/// Waits until one more request has been shed.
async fn until_shed(brokers: &Brokers) {
    let shed = || block_in_place(|| brokers.metric(0, "felix_forwards_shed_total"));
    let (before, deadline) = (shed(), Instant::now() + SOON);
    while shed() == before {
        assert!(Instant::now() < deadline, "nothing was shed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until the broker has failed to connect to a node.
async fn until_dial_failed(brokers: &Brokers, node: usize) {
    let name = format!("node-{}", node + 1);
    let deadline = Instant::now() + SOON;
    loop {
        // Fetching `/status` blocks, and must not stall the scripted owners on this thread.
        let status = block_in_place(|| brokers.cluster.node(0).status());
        let status = status.unwrap_or_else(|e| panic!("{e}"));
        let peers = status["peers"].as_array().cloned().unwrap_or_default();
        let failed = peers.iter().any(|peer| {
            peer["node_id"] == name.as_str() && peer["failures_in_a_row"].as_u64() >= Some(1)
        });
        if failed {
            return;
        }
        assert!(Instant::now() < deadline, "{name} was not dialled");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_meets_every_row_of_the_table() {
    let rows = Row::all();
    let combinations = Op::ALL
        .iter()
        .flat_map(|op| rows.iter().map(move |row| (*op, *row)));
    // Node 0 is the real broker. Node 1 is the scripted owner that redirects point to. Each case gets a further node.
    let cases: Vec<Case> = combinations
        .enumerate()
        .map(|(nth, (op, row))| Case {
            op,
            row,
            node: nth + 2,
            name: format!("of-{nth}").leak(),
        })
        .collect();
    let mut brokers = Brokers::prepare_with(cases.len() + 2, |spec| {
        spec.extra_args.extend(
            [
                // Long enough that only `Row::Silent` owners time out, not those that are merely slow.
                "--peer-request-timeout-ms=2000",
                "--peer-connect-timeout-ms=1000",
                // Long enough, on a busy machine, for an `Unreachable` owner to start or a `Shed` request to be
                // retried.
                "--forward-budget-ms=7000",
                "--forward-attempts=20",
                "--peer-in-flight=1",
            ]
            .map(String::from),
        );
        for case in &cases {
            let sharded = ShardedSpec::new(case.name, 1).led_by(&[case.node]);
            match case.op {
                Op::Publish => spec.streams.push(sharded),
                _ => spec.caches.push(sharded),
            }
        }
    });
    brokers.start_node(0);
    let token: Arc<str> = brokers.token().into();
    let brokers = Arc::new(brokers);
    let log = Log::default();
    let another = ScriptedOwner::start(&brokers, 1);
    tokio::spawn(own_all(another, log.clone()));
    let mut running = tokio::task::JoinSet::new();
    // The metric of shed requests covers the whole broker, so run the `Row::Shed` cases one by one, after all others.
    let (shed, cases): (Vec<_>, Vec<_>) = cases.into_iter().partition(|c| c.row == Row::Shed);
    for case in cases {
        if running.len() >= 12 {
            running
                .join_next()
                .await
                .expect("some run")
                .expect("one ends well");
        }
        running.spawn(run(brokers.clone(), token.clone(), case, log.clone()));
    }
    while let Some(ended) = running.join_next().await {
        ended.expect("one ends well");
    }
    for case in shed {
        run(brokers.clone(), token.clone(), case, log.clone()).await;
    }
}

/// Plays the owner to which the other owners redirect. It accepts every request.
async fn own_all(mut owner: ScriptedOwner, log: Log) {
    while let Some(asked) = owner.next_or_end().await {
        note(&log, &asked);
        asked.done().await;
    }
}
