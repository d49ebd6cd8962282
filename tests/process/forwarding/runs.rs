//! Runs (kind 0x4617), in which the small publishes of one turn travel to their owner together.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring::auth::LEEWAY_S;
use felix_uring::ids::{CorrelationId, Generation};
use felix_uring::wire::client::PublishOutcome;
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::internal::{
    AckMode, Credential, ErrorCode, ForwardPublish, Message, Payloads, ShardRef, Text,
};
use felix_uring_protocol::wire::internal::{
    EntryOutcome, RunEntry, RunSection, RunSender, SharedRun,
};
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Client, blob, call, publish_frame, refusal};
use crate::support::dialler::{PeerClient, PeerStream, frame};
use crate::support::now_s;
use crate::support::owner::ScriptedOwner;

/// A further stream that the first broker leads.
const WIDE: &str = "wide";
const WIDE_SHARDS: u32 = 6;

/// Two brokers of two cores each. The first leads `FIRST` and the even shards of `WIDE`.
fn brokers() -> Brokers {
    Brokers::start_with(2, |spec| {
        spec.cores_per_node = 2;
        spec.streams
            .push(ShardedSpec::new(WIDE, WIDE_SHARDS).led_by(&[0, 1]));
    })
}

/// What an owner has said of a publish, apart from its offset.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Stored,
    Refused(ErrorCode, Text),
    Redirected(Text, Generation),
}

fn random_run(random: &mut StdRng, tokens: &[String]) -> SharedRun {
    let mut ids = 0..;
    let mut sections = Vec::new();
    for _ in 0..random.random_range(1..=4) {
        let mut entries = Vec::new();
        for id in ids.by_ref().take(random.random_range(1..=5)) {
            let records = vec!["record"; random.random_range(1..=3)];
            entries.push(RunEntry {
                id,
                shard: *[0, random.random_range(0..=WIDE_SHARDS)]
                    .choose(random)
                    .unwrap(),
                generation: Generation(*[1, 1, 1, 1, 0, 2].choose(random).unwrap()),
                payloads: Payloads::from_slices(records).unwrap(),
            });
        }
        let stream = [FIRST, WIDE, WIDE, SECOND, "missing", ""].choose(random);
        sections.push(RunSection {
            namespace: Text::shortened(NAMESPACE),
            stream: Text::shortened(stream.unwrap()),
            entries,
        });
    }
    run_of(tokens.choose(random).map(String::as_str), sections)
}

/// A run of one client, under handle 0. Without a `token`, that handle keeps the one that it has.
fn run_of(token: Option<&str>, sections: Vec<RunSection>) -> SharedRun {
    let sender = RunSender {
        first_id: 0,
        handle: 0,
        credential: token.map(|token| Credential::new(token).unwrap()),
    };
    SharedRun {
        correlation: CorrelationId(1),
        tenant: Text::shortened(TENANT),
        has_many_writers: false,
        senders: vec![sender],
        sections,
    }
}

async fn send_run(stream: &mut PeerStream, run: &SharedRun) {
    stream.send(frame(&Message::SharedRun(run.clone()))).await;
}

/// The outcome of each entry by its id.
async fn outcomes_of_run(stream: &mut PeerStream, run: &SharedRun) -> BTreeMap<u8, EntryOutcome> {
    send_run(stream, run).await;
    read_outcomes(stream).await
}

async fn read_outcomes(stream: &mut PeerStream) -> BTreeMap<u8, EntryOutcome> {
    let mut outcomes = BTreeMap::new();
    loop {
        let Message::RunAnswer(answer) = stream.message().await else {
            panic!("a run got another answer");
        };
        for entry in answer.entries {
            assert_eq!(
                outcomes.insert(entry.id, entry.outcome),
                None,
                "answered twice"
            );
        }
        if answer.is_last {
            return outcomes;
        }
    }
}

async fn outcome_alone(
    stream: &mut PeerStream,
    run: &SharedRun,
    section: &RunSection,
    entry: &RunEntry,
) -> EntryOutcome {
    let publish = Message::ForwardPublish(ForwardPublish {
        correlation: CorrelationId(2),
        shard: ShardRef {
            tenant: run.tenant.clone(),
            namespace: section.namespace.clone(),
            stream: section.stream.clone(),
            shard: entry.shard,
            generation: entry.generation,
        },
        ack: AckMode::OnCommit,
        payloads: entry.payloads.clone(),
        credential: run.senders[0].credential.clone(),
    });
    stream.send(frame(&publish)).await;
    match stream.message().await {
        Message::ForwardPublishOk { first_offset, .. } => EntryOutcome::Stored { first_offset },
        Message::ForwardPublishError(refusal) => EntryOutcome::Refused {
            code: refusal.code,
            detail: refusal.detail,
        },
        Message::NotLeader(redirect) => EntryOutcome::Redirected {
            node_id: redirect.node_id,
            generation: redirect.generation,
        },
        other => panic!("{other:?}"),
    }
}

/// Follows the log ends, so that a stored publish can be held against the offset that it must have.
#[derive(Default)]
struct LogEnds(BTreeMap<(String, u32), u64>);

impl LogEnds {
    fn verdict(
        &mut self,
        section: &RunSection,
        entry: &RunEntry,
        outcome: EntryOutcome,
    ) -> Verdict {
        match outcome {
            EntryOutcome::Stored { first_offset } => {
                let end = self
                    .0
                    .entry((section.stream.as_str().into(), entry.shard))
                    .or_default();
                assert_eq!(first_offset.0, *end, "{entry:?} of {:?}", section.stream);
                *end += entry.payloads.len() as u64;
                Verdict::Stored
            }
            EntryOutcome::Refused { code, detail } => Verdict::Refused(code, detail),
            EntryOutcome::Redirected {
                node_id,
                generation,
            } => Verdict::Redirected(node_id, generation),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_admits_exactly_what_lone_publishes_do() {
    let brokers = brokers();
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut lone = peer.greeted("node-2").await;
    let mut runs = peer.open().await;
    let only = |permission: String| brokers.token_of(|claims| claims.perms = vec![permission]);
    let tokens = [
        brokers.token(),
        only(format!(
            "stream.publish:stream:{TENANT}/{NAMESPACE}/{FIRST}"
        )),
        only(format!("stream.publish:stream:{TENANT}/{NAMESPACE}/{WIDE}")),
        only(format!("stream.subscribe:stream:{TENANT}/*")),
        brokers.token_of(|claims| claims.exp = 1),
    ];
    let mut random = StdRng::seed_from_u64(1);
    let mut ends = LogEnds::default();
    let mut kinds = Vec::new();
    for _ in 0..150 {
        let run = random_run(&mut random, &tokens);
        let entries = || {
            let sections = run.sections.iter();
            sections.flat_map(|section| section.entries.iter().map(move |entry| (section, entry)))
        };
        let mut outcomes = outcomes_of_run(&mut runs, &run).await;
        let mut in_run = Vec::new();
        for (section, entry) in entries() {
            let outcome = outcomes.remove(&entry.id).expect("each entry is answered");
            in_run.push(ends.verdict(section, entry, outcome));
        }
        let mut alone = Vec::new();
        for (section, entry) in entries() {
            let outcome = outcome_alone(&mut lone, &run, section, entry).await;
            alone.push(ends.verdict(section, entry, outcome));
        }
        assert_eq!(in_run, alone, "{run:?}");
        for verdict in alone {
            if !kinds.contains(&verdict) {
                kinds.push(verdict);
            }
        }
    }
    // Stored; redirected to either broker; unknown shard, newer generation, empty name; invalid token, no permission.
    assert_eq!(kinds.len(), 8, "{kinds:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_cannot_be_read_closes_its_connection_and_stores_nothing() {
    let brokers = brokers();
    let whole = random_run(&mut StdRng::seed_from_u64(2), &[brokers.token()]);
    let unknown_handle = run_of(None, whole.sections.clone());
    let mut repeated_id = whole;
    repeated_id.sections.extend_from_within(..);
    for run in [unknown_handle, repeated_id] {
        let peer = PeerClient::connect(&brokers, 1, 0).await;
        let mut stream = peer.greeted("node-2").await;
        send_run(&mut stream, &run).await;
        assert!(stream.next().await.is_err(), "the connection is closed");
    }
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    assert_eq!(stream.must_publish(FIRST, "next").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_entries_of_a_shared_run_share_an_append_and_keep_their_own_tokens() {
    let brokers = brokers();
    let token_of = |name: &str| {
        brokers.token_of(|claims| {
            claims.sub = name.into();
            match name {
                "expired" => claims.exp = 1,
                "reader" => claims.perms = vec![format!("stream.subscribe:stream:{TENANT}/*")],
                _ => {}
            }
        })
    };
    let names = ["ann", "ann", "expired", "bob", "reader", "ann", "cy"];
    let entry = |(id, name): (u8, &str)| RunEntry {
        id,
        shard: 0,
        generation: Generation(1),
        payloads: Payloads::from_slices([name, name]).unwrap(),
    };
    let section = RunSection {
        namespace: Text::shortened(NAMESPACE),
        stream: Text::shortened(FIRST),
        entries: (0..).zip(names).map(entry).collect(),
    };
    let mut run = run_of(None, vec![section]);
    run.senders = vec![run.senders[0].clone(); names.len()];
    for (id, sender) in (0..).zip(&mut run.senders) {
        sender.first_id = id;
        sender.handle = id.into();
        sender.credential = Credential::new(&token_of(names[usize::from(id)])).ok();
    }
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = peer.greeted("node-2").await;
    send_run(&mut stream, &run).await;

    let offset_of = |outcome| match outcome {
        EntryOutcome::Stored { first_offset } => Some(first_offset.0),
        EntryOutcome::Refused { .. } | EntryOutcome::Redirected { .. } => None,
    };
    let offsets = Vec::from_iter(
        read_outcomes(&mut stream)
            .await
            .into_values()
            .map(offset_of),
    );
    assert_eq!(
        offsets,
        [Some(0), Some(2), None, Some(4), None, Some(6), Some(8)]
    );
    assert_eq!(brokers.metric(0, "felix_appends_shared_total"), 4.0);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    let read = json!({"type": "stream_read", "shard": 0, "from": 0, "end": 10});
    let read = call(&mut stream, FIRST, read).await;
    let stored = ["ann", "ann", "bob", "ann", "cy"];
    for offset in 0..10 {
        let record = &read["records"][offset];
        assert_eq!(record["publisher"], stored[offset / 2], "{read}");
        assert_eq!(record["payload"], blob(stored[offset / 2]));
    }
}

fn one_record(name: &str, token: Option<&str>) -> SharedRun {
    let entry = RunEntry {
        id: 0,
        shard: 0,
        generation: Generation(1),
        payloads: Payloads::from_slices(["record"]).unwrap(),
    };
    let section = RunSection {
        namespace: Text::shortened(NAMESPACE),
        stream: Text::shortened(name),
        entries: vec![entry],
    };
    run_of(token, vec![section])
}

/// Publishes under handle 0, and returns whether that was stored. `token` is sent only the first time.
async fn is_stored(stream: &mut PeerStream, name: &str, token: Option<&str>) -> bool {
    let outcomes = outcomes_of_run(stream, &one_record(name, token)).await;
    matches!(outcomes[&0], EntryOutcome::Stored { .. })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_token_has_permitted_holds_for_no_other_stream_or_token_and_ends_with_it() {
    const LIFE_S: u64 = 8;
    let brokers = brokers();
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = peer.greeted("node-2").await;
    let only = |name: &str| {
        let permission = format!("stream.publish:stream:{TENANT}/{NAMESPACE}/{name}");
        brokers.token_of(|claims| claims.perms = vec![permission])
    };
    assert!(is_stored(&mut stream, FIRST, Some(&only(FIRST))).await);
    assert!(!is_stored(&mut stream, WIDE, None).await);
    assert!(is_stored(&mut stream, FIRST, None).await);
    assert!(!is_stored(&mut stream, FIRST, Some(&only(WIDE))).await);

    let thief = brokers.token_of(|claims| claims.sub = "thief".into());
    assert!(is_stored(&mut stream, FIRST, Some(&thief)).await);
    let issued_before = now_s() as i64 + 1;
    brokers.edit_catalog(|catalog| {
        let revoked = vec![toml::toml! { sub = "thief" issued_before = issued_before }];
        let tenant = catalog["tenant"][0].as_table_mut().unwrap();
        tenant.insert("revoked".into(), revoked.into());
    });
    brokers.wait_log(0, "tokens of \"thief\" issued before");
    brokers.wait_fresh_status(0).await;
    assert!(!is_stored(&mut stream, FIRST, None).await);

    let expiring = brokers.token_of(|claims| claims.exp = now_s() + LIFE_S - LEEWAY_S);
    assert!(is_stored(&mut stream, FIRST, Some(&expiring)).await);
    tokio::time::sleep(Duration::from_secs(LIFE_S + 2)).await;
    assert!(!is_stored(&mut stream, FIRST, None).await);

    // The handles of one stream mean nothing on another.
    let mut other = peer.open().await;
    send_run(&mut other, &one_record(FIRST, None)).await;
    assert!(other.next().await.is_err(), "the connection is closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_may_publish_to_one_stream_may_not_to_the_next() {
    let brokers = brokers();
    let permission = format!("stream.publish:stream:{TENANT}/{NAMESPACE}/{FIRST}");
    let token = brokers.token_of(|claims| claims.perms = vec![permission]);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for name in [WIDE, WIDE, "missing"] {
        stream.must_publish(FIRST, "allowed").await;
        let (code, _) = refusal(stream.publish(name, "not allowed").await);
        assert_eq!(code, "forbidden", "{name}");
    }
}

/// Large publishes travel alone, on other streams of the link than small ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_stays_behind_a_lone_publish_to_the_same_shard() {
    const ROUNDS: u64 = 30;
    let brokers = Brokers::start(2);
    let client = Client::connect(&brokers, 0).await;
    // With such a token the ingress asks for runs at once.
    let token = brokers.token_of(|claims| claims.perms.extend(vec![claims.perms[0].clone(); 100]));
    let mut stream = client.stream(&token).await;
    let first = stream.must_publish(SECOND, "first").await + 1;
    // The first of these takes many reads, and the second mostly shares one with its neighbours.
    let large = [900_000, 40_000].map(|bytes| "x".repeat(bytes));
    let records = [&large[0], "small", "small", &large[1], "small"];
    let mut ids = 0..;
    for _ in 0..ROUNDS {
        let frames = records.map(|record| publish_frame(ids.next().unwrap(), SECOND, &[record]));
        stream.send(frames.concat()).await;
        for _ in frames {
            let ack = stream.answers.ack().await;
            let offset = Some(first + ack.request_id);
            assert_eq!(ack.outcome, PublishOutcome::Accepted { offset });
        }
    }
    brokers.wait_metric(0, "felix_forward_runs_total", ROUNDS as f64);
}

/// Each client QUIC stream keeps its order, although tokens differ and some publishes are too large to join a run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_keep_their_order() {
    const STREAMS: usize = 12;
    const EACH: usize = 40;
    let brokers = Brokers::start(2);
    let client = Client::connect(&brokers, 0).await;
    let mut streams = Vec::new();
    for nth in 0..STREAMS {
        let token = brokers.token_of(|claims| claims.sub = format!("client-{}", nth / 4));
        streams.push(client.stream(&token).await);
    }
    for round in 0..EACH {
        // The ingress sends runs only after the owner has confirmed that it supports them. Pause, so that this
        // confirmation arrives while most publishes are still to be sent.
        tokio::time::sleep(Duration::from_millis(10)).await;
        for (nth, stream) in streams.iter_mut().enumerate() {
            let width = if round % 5 == 4 { 40_000 } else { 1 };
            let record = format!("{nth} {round:<width$}");
            stream.start_publish(SECOND, &[record]).await;
        }
    }
    for stream in &mut streams {
        for _ in 0..EACH {
            let outcome = stream.answers.ack().await.outcome;
            assert!(
                matches!(outcome, PublishOutcome::Accepted { .. }),
                "{outcome:?}"
            );
        }
    }
    let owner = Client::connect(&brokers, 1).await;
    let token = brokers.token();
    let mut events = owner.subscribe(&token, SECOND, StartAt::Earliest).await;
    let mut next = [0; STREAMS];
    for (_, record) in events.take(STREAMS * EACH).await {
        let text = std::str::from_utf8(&record).expect("text");
        let mut numbers = text
            .split_whitespace()
            .map(|it| it.parse().expect("a number"));
        let nth: usize = numbers.next().expect("a stream");
        assert_eq!(numbers.next(), Some(next[nth]), "stream {nth}");
        next[nth] += 1;
    }
    brokers.wait_metric(0, "felix_forwards_shared_total", 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_refuses_the_kind_gets_each_publish_with_its_credential() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    // Leave the forwards unanswered: once eight are in flight, the ingress asks whether the owner supports runs.
    let mut requests = Vec::new();
    for nth in 0..30 {
        stream.start_publish(SECOND, &[format!("{nth}")]).await;
        requests.push(owner.next().await);
    }
    for (offset, request) in (0..).zip(requests) {
        assert!(request.publish.credential.is_some());
        request.stored_at(offset).await;
        let offset = Some(offset);
        let outcome = stream.answers.ack().await.outcome;
        assert_eq!(outcome, PublishOutcome::Accepted { offset });
    }
}
