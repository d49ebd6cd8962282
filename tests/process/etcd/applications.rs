//! Runs the simulator's client programs (`Applications`) against real brokers and checks the history that they observe.
//! Each round kills or stops a leader, or moves its shard; `FELIX_HISTORY_ROUNDS` sets the number of rounds.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use felix_uring::wire::client::messages::StreamRecord;
use felix_uring::wire::client::{Answer, ToClient};
use felix_uring_server::local_cluster::{NAMESPACE, TENANT};
use felix_uring_sim::applications::{Applications, Next};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::harness::{sleep_s, start};
use crate::manage::Operator;
use crate::support::brokers::default_timeouts;
use crate::support::client::{Answers, Way, json_request};
use crate::support::eventually;
use crate::support::replica_set::replicated;

const NAME: &str = "s0";
const NODES: usize = 4;

async fn next(answers: &mut Answers) -> Option<Answer> {
    match timeout(Duration::from_secs(6), answers.next()).await {
        Ok(Ok(ToClient::Answer(answer))) => Some(answer),
        Ok(Ok(other)) => panic!("{other:?}"),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Runs client program `number` on one connection. Returns the broker that it was redirected to, if any.
async fn converse(way: &Way, programs: &Mutex<Applications>, number: usize) -> Option<String> {
    let (client, mut stream) = timeout(Duration::from_secs(1), way.stream()).await.ok()??;
    loop {
        sleep(Duration::from_millis(rand::random_range(0..12))).await;
        let requests = programs.lock().unwrap().requests(number);
        let frames: Vec<_> = requests
            .into_iter()
            .flat_map(|it| json_request(NAME, it))
            .collect();
        stream.send.write_all(&frames).await.ok()?;
        while !frames.is_empty() {
            let answer = next(&mut stream.answers).await?;
            let has_events = matches!(answer, Answer::CacheWatchStarted(_));
            match programs.lock().unwrap().on_answer(number, answer) {
                Next::Wait => {}
                Next::Ask => break,
                Next::Leave(leader) => return leader,
            }
            if has_events {
                let events = timeout(Duration::from_secs(2), client.conn.accept_uni()).await;
                stream.answers = Answers::new(events.ok()?.ok()?);
            }
        }
    }
}

async fn read_stream(way: &Way) -> Option<Vec<StreamRecord>> {
    let (mut log, (_client, mut stream)) = (Vec::new(), way.stream().await?);
    loop {
        let read = json!({"type": "stream_read", "shard": 0, "from": log.len(), "request_id": 0});
        stream.send(json_request(NAME, read)).await;
        match next(&mut stream.answers).await? {
            Answer::StreamRecords(it) if it.records.is_empty() => return Some(log),
            Answer::StreamRecords(it) => log.extend(it.records),
            _ => return None,
        }
    }
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn histories_hold_over_kills_moves_and_failovers() {
    let mut brokers = start(NODES, |spec| {
        default_timeouts(spec);
        spec.streams = vec![replicated(NAME, 3, "quorum").led_by(&[0])];
        spec.caches.clone_from(&spec.streams);
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let programs = Arc::new(Mutex::new(Applications::new(8000)));
    let ways: Arc<[Way]> = (0..NODES).map(|node| Way::to(&brokers, node)).collect();
    for number in 0..Applications::PROGRAMS {
        let (ways, programs) = (Arc::clone(&ways), Arc::clone(&programs));
        runtime.spawn(async move {
            let mut node = number % NODES;
            loop {
                let leader = converse(&ways[node], &programs, number).await;
                programs.lock().unwrap().on_lost(number);
                let named = (0..NODES).find(|it| leader == Some(format!("node-{}", it + 1)));
                node = named.unwrap_or_else(|| rand::random_range(0..NODES));
                sleep(Duration::from_millis(30)).await;
            }
        });
    }

    let operator = Operator::of(&brokers);
    let rounds = std::env::var("FELIX_HISTORY_ROUNDS").map_or(5, |it| it.parse().unwrap());
    for round in 0..rounds {
        // After a leader change, allow time for the old leader's lease to end and for the new leader to serve clients.
        sleep_s(if round == 0 { 3 } else { 11 });
        let kind = ["stream", "cache"][round % 2];
        let shard = brokers.wait_replaceable(kind, NAME);
        match round % 5 {
            0 | 1 => brokers.kill(shard.leader),
            2 | 3 => {
                let free = (0..NODES).find(|it| !shard.replicas.contains(it)).unwrap();
                let (from, to) = (shard.leader + 1, free + 1);
                operator.change(&format!(
                    "move {kind}/{TENANT}/{NAMESPACE}/{NAME}/0 --from node-{from} --to node-{to}"
                ));
            }
            _ => drop(brokers.stop(shard.leader)),
        }
        eventually("another leader", || {
            brokers.shard_of(kind, NAME).leader != shard.leader
        });
        brokers.start_all();
    }
    sleep_s(3);
    programs.lock().unwrap().end();
    eventually("every batch and change", || {
        programs.lock().unwrap().is_settled()
    });
    let mut log = None;
    eventually("the stream's records", || {
        log = runtime.block_on(read_stream(&ways[brokers.shard(NAME).leader]));
        log.is_some()
    });
    drop(runtime);
    let counts = programs.lock().unwrap().check(&log.unwrap(), true).unwrap();
    eprintln!("{counts:?}");
    let [(_, stored), (_, unmet), ..] = counts;
    assert!(stored > 200 && unmet > 20, "{counts:?}");
}
