//! Publishers for every stream through every broker, and the check that nothing acknowledged is lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use felix_uring::wire::client::{PublishOutcome, ToClient};
use storage_uring::LogKind;
use tokio::runtime::Runtime;
use tokio::time::{sleep, timeout};

use super::harness::STREAMS;
use crate::support::brokers::{Brokers, broker_program};
use crate::support::client::{Way, code_and_class};
use crate::support::command::run;
use crate::support::replica_set::{Log, status_of};
use crate::support::{PATIENCE, eventually};

/// The outcomes of the publishes to one stream.
struct Ledger {
    name: &'static str,
    sent: u64,
    /// The offset and the payload, a serial number, of each acknowledged record.
    acked: Vec<(u64, u64)>,
    last_ack: Instant,
    longest_pause: Duration,
    failures: BTreeMap<String, u64>,
}

pub struct Load {
    pub runtime: Runtime,
    ledgers: Vec<Arc<Mutex<Ledger>>>,
}

impl Load {
    /// Starts the publishers, and returns once every stream has acknowledged records.
    pub fn start(brokers: &Brokers) -> Self {
        Self::paced(brokers, Duration::from_millis(120))
    }

    /// Each publisher rests for `pace` on average between two records.
    pub fn paced(brokers: &Brokers, pace: Duration) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let nodes = brokers.cluster.nodes().len();
        let mut ledgers = Vec::new();
        for name in &STREAMS[..nodes] {
            let ledger = Arc::new(Mutex::new(Ledger {
                name,
                sent: 0,
                acked: Vec::new(),
                last_ack: Instant::now(),
                longest_pause: Duration::ZERO,
                failures: BTreeMap::new(),
            }));
            for node in 0..nodes {
                let (way, ledger) = (Way::to(brokers, node), Arc::clone(&ledger));
                runtime.spawn(async move {
                    loop {
                        publish_until_disconnected(&way, &ledger, pace).await;
                        sleep(Duration::from_millis(100)).await;
                    }
                });
            }
            ledgers.push(ledger);
        }
        let load = Self { runtime, ledgers };
        load.wait_progress();
        load.take_longest_pause();
        load
    }

    pub fn acked(&self, stream: usize) -> usize {
        self.ledgers[stream].lock().unwrap().acked.len()
    }

    /// The offset and the number of each acknowledged record.
    pub fn acked_records(&self, stream: usize) -> Vec<(u64, u64)> {
        self.ledgers[stream].lock().unwrap().acked.clone()
    }

    /// Waits for over ten new acks on every stream, more than the publishes already in flight could produce.
    #[track_caller]
    pub fn wait_progress(&self) {
        let streams = 0..self.ledgers.len();
        let before: Vec<_> = streams.clone().map(|stream| self.acked(stream)).collect();
        for stream in streams {
            eventually(&format!("progress of {}", STREAMS[stream]), || {
                self.acked(stream) > before[stream] + 10
            });
        }
    }

    /// The longest time for which a stream acknowledged nothing, since the last call.
    pub fn take_longest_pause(&self) -> Duration {
        let pauses = self.ledgers.iter().map(|ledger| {
            let mut ledger = ledger.lock().unwrap();
            std::mem::take(&mut ledger.longest_pause).max(ledger.last_ack.elapsed())
        });
        pauses.max().unwrap()
    }

    /// Publishes that were not acknowledged, by their error code.
    pub fn failures(&self) -> BTreeMap<String, u64> {
        let mut all = BTreeMap::new();
        for ledger in &self.ledgers {
            for (code, count) in &ledger.lock().unwrap().failures {
                *all.entry(code.clone()).or_default() += count;
            }
        }
        all
    }

    /// Stops the load and the brokers, all of which must be running. Checks that the replicas are equal and hold each
    /// acknowledged record at its offset, and no record twice. Returns how many were acknowledged.
    pub fn verify(self, brokers: &mut Brokers) -> usize {
        self.wait_progress();
        drop(self.runtime);
        let ledgers: Vec<_> = self.ledgers.iter().map(|it| it.lock().unwrap()).collect();
        let logs = ledgers
            .iter()
            .map(|ledger| Log::of(LogKind::Stream, ledger.name));
        let holders = |log: Log| match brokers.cluster.etcd() {
            Some(_) => brokers.shard(log.name).replicas,
            None => (0..brokers.cluster.nodes().len()).collect(),
        };
        let logs: Vec<_> = logs.map(|log| (log, holders(log))).collect();
        // Wait for a fresh `/status`, whose data can be up to a second old.
        std::thread::sleep(Duration::from_millis(1200));
        for (log, nodes) in &logs {
            eventually(&format!("equal ends of {}", log.name), || {
                // `/status` lists a limited number of logs, so fall back to `/shards` if this log is missing.
                let end = |node| {
                    status_of(brokers, node, *log)["durable_offset"]
                        .as_u64()
                        .unwrap_or_else(|| brokers.durable_offset(node, log.name))
                };
                nodes.iter().all(|node| end(*node) == end(nodes[0]))
            });
        }
        brokers.cluster.kill();
        for (ledger, (log, nodes)) in ledgers.iter().zip(&logs) {
            let copies: Vec<_> = nodes
                .iter()
                .map(|node| dump(brokers, *node, *log))
                .collect();
            assert!(copies.iter().all(|copy| *copy == copies[0]), "{log:?}");
            let mut offsets = BTreeMap::new();
            for line in copies[0].lines() {
                let words: Vec<_> = line.rsplit(' ').collect();
                let [record, offset] =
                    [words[0], words[2]].map(|word| word.parse::<u64>().unwrap());
                assert_eq!(offsets.insert(record, offset), None, "twice: {line}");
            }
            for (offset, record) in &ledger.acked {
                assert_eq!(offsets.get(record), Some(offset), "{record} of {log:?}");
            }
        }
        ledgers.iter().map(|ledger| ledger.acked.len()).sum()
    }
}

/// Dumps a log as text.
fn dump(brokers: &Brokers, node: usize, log: Log) -> String {
    let mut command = std::process::Command::new(broker_program());
    command.args([
        "log",
        "dump",
        "--payload=text",
        "--only",
        &log.full_name().to_string(),
    ]);
    let ran = run(
        command.arg(brokers.cluster.node(node).data_dir()),
        10 * PATIENCE,
    );
    assert_eq!(ran.code(), 0, "{}", ran.stderr);
    ran.stdout
}

async fn publish_until_disconnected(
    way: &Way,
    ledger: &Mutex<Ledger>,
    pace: Duration,
) -> Option<()> {
    let (_client, mut stream) = timeout(Duration::from_secs(5), way.stream()).await.ok()??;
    loop {
        sleep(pace.mul_f64(rand::random_range(0.0..2.0))).await;
        let (name, record) = {
            let mut ledger = ledger.lock().unwrap();
            ledger.sent += 1;
            (ledger.name, ledger.sent)
        };
        stream.start_publish(name, &[record.to_string()]).await;
        let answer = timeout(Duration::from_secs(30), stream.answers.next()).await;
        let mut ledger = ledger.lock().unwrap();
        let Ok(Ok(ToClient::Ack(ack))) = answer else {
            *ledger.failures.entry("disconnected".into()).or_default() += 1;
            return None;
        };
        match ack.outcome {
            PublishOutcome::Accepted { offset } => {
                ledger.acked.push((offset.expect("an offset"), record));
                ledger.longest_pause = ledger.longest_pause.max(ledger.last_ack.elapsed());
                ledger.last_ack = Instant::now();
            }
            PublishOutcome::Failed(refusal) => {
                *ledger
                    .failures
                    .entry(code_and_class(&refusal).0)
                    .or_default() += 1;
            }
        }
    }
}
