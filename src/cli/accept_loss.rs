//! `cluster accept-loss`: gives up the records of which no replica has a good copy. See `docs/repair.md`.

use std::io::Write;
use std::ops::Range;
use std::time::Duration;

use clap::{ArgGroup, Args};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::{FetchAnswer, FetchForm, ReplicaLog};
use felix_uring_server::config::PeerArgs;

use super::manage::seconds;
use super::remote::cluster::Cluster;
use super::remote::link::LogAt;
use super::remote::selection::Selection;
use super::remote::workers::{Fault, Pool, Worker};

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring cluster accept-loss --config /etc/felix-uring/broker.toml --dry-run\n  \
    felix-uring cluster accept-loss stream/t1/default/orders --config broker.toml --yes\n\n\
    Exit status:\n  \
    0  done, or nothing is lost\n  \
    1  a leader failed\n  \
    2  usage or configuration\n  \
    3  a leader or etcd does not answer\n  \
    4  the certificate was refused\n  \
    5  a leader has damage that is not known to be a loss";

const JOBS: u8 = 4;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("consent").required(true))]
pub(super) struct AcceptLossArgs {
    #[command(flatten)]
    selection: Selection,
    /// Print what would be given up, and change nothing
    #[arg(long, group = "consent")]
    dry_run: bool,
    /// Do it; this cannot be undone
    #[arg(long, group = "consent")]
    yes: bool,
    /// How long to wait for a shard's leader
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = seconds)]
    timeout: u64,
    #[command(flatten)]
    peer: PeerArgs,
}

/// One log of a shard, on its leader.
struct Target<'a> {
    args: &'a AcceptLossArgs,
    cluster: &'a Cluster,
    shard: ShardId,
    log: ReplicaLog,
}

/// Consecutive records of which no replica has a good copy.
struct Lost {
    offsets: Range<u64>,
    /// What they hold of a stream's state, if the leader has read or written them before the damage.
    values: Option<String>,
}

impl Lost {
    /// All that may go with these records. Nobody can read them, so their kinds are unknown.
    fn effects(&self, log: ReplicaLog) -> Vec<String> {
        let effects: &[&str] = match log {
            ReplicaLog::Stream => &[
                "events: readers and groups skip these offsets",
                "commits: a key that they put or deleted has its earlier value again, or none if that was trimmed",
                "idempotent producers: one may be forgotten, or have a resent batch stored twice",
                "a trim: the records that it hid can be read again, unless they were deleted",
            ],
            ReplicaLog::Cache => &[
                "puts and deletes: each key has its earlier value again, or none if that was compacted; a lock may be given out twice",
            ],
            ReplicaLog::Counters => &[
                "additions: each is missing from its sum. A record that compaction wrote holds a counter's whole sum until then",
            ],
            ReplicaLog::GroupCursors => &[
                "positions: each group has its earlier one again, or starts anew if that was compacted",
            ],
            ReplicaLog::GroupDeadLetters => &[
                "dead letters: each is gone for good, or comes back if it was discarded or redriven",
            ],
        };
        let state = (log == ReplicaLog::Stream).then(|| match &self.values {
Some(values) => format!("state: they hold {values}"),
None => "state: if the stream has taken commits, up to the shard's WHOLE STATE. Once retention or a trim has deleted the commits, one record can hold the only copy of all keys and producers".to_owned(),
});
        state
            .into_iter()
            .chain(effects.iter().copied().map(String::from))
            .collect()
    }
}

impl Target<'_> {
    fn ask(
        &self,
        worker: &mut Worker,
        form: FetchForm,
        offsets: Range<u64>,
    ) -> Result<FetchAnswer, CommandError> {
        let Self {
            cluster,
            shard,
            log,
            ..
        } = self;
        worker.retry(cluster, shard, self.args.timeout, |worker| {
            let view = cluster.view();
            let state = view
                .shards
                .get(shard)
                .ok_or_else(|| Fault::transient("it is not in the catalog"))?;
            let at = LogAt {
                shard,
                log: *log,
                generation: state.generation,
            };
            let link = worker.link(cluster, &state.leader.node)?;
            link.send_fetch(at, form, offsets.clone())?;
            link.receive_fetched(ANSWER_TIMEOUT)
        })
    }

    /// Returns the lost ranges, and whether the log has other damage.
    fn find(&self, worker: &mut Worker) -> Result<(Vec<Lost>, bool), CommandError> {
        let mut lost: Vec<Lost> = Vec::new();
        loop {
            let from = lost.last().map_or(0, |last| last.offsets.end);
            let answer = self.ask(worker, FetchForm::NextLoss, from..u64::MAX)?;
            if answer.next <= from {
                return Ok((lost, answer.is_damaged || answer.is_unreadable));
            }
            let values = String::from_utf8_lossy(&answer.data).into_owned();
            lost.push(Lost {
                offsets: answer.base..answer.next,
                values: (!values.is_empty()).then_some(values),
            });
        }
    }

    fn accept(&self, worker: &mut Worker, mut offsets: Range<u64>) -> Result<(), CommandError> {
        while !offsets.is_empty() {
            let next = self
                .ask(worker, FetchForm::AcceptLoss, offsets.clone())?
                .next;
            if next <= offsets.start {
                let shard = &self.shard;
                return Err(CommandError::failed(format!(
                    "{shard}: offsets {offsets:?} no longer count as lost; run the command again"
                )));
            }
            offsets.start = next;
        }
        Ok(())
    }
}

pub(super) fn run(args: &AcceptLossArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let (cluster, mut targets) = (&Cluster::open(&args.peer)?, Vec::new());
    for (name, spec) in &args.selection.served(&cluster.view())?.specs {
        for number in 0..spec.shards {
            let target = |&log| Target {
                args,
                cluster,
                shard: name.shard(number),
                log,
            };
            targets.extend(logs_of(name.kind).iter().map(target));
        }
    }
    let pool = Pool::new(JOBS, 0);
    let found = pool.run("logs asked", &targets, |worker, it| it.find(worker))?;
    // A closed pipe must not pass for success: nothing has been done yet.
    let mut say = |line: &str| {
        writeln!(out, "{line}")
            .and_then(|()| out.flush())
            .map_err(CommandError::failed)
    };
    let (mut losses, mut exit) = (Vec::new(), Exit::Done);
    for (target, (lost, has_other_damage)) in targets.iter().zip(found) {
        let title = format!(
            "{}, {} log",
            target.shard,
            felix_uring_engine::event_loop::log_kind(target.log).word()
        );
        let mut effects = Vec::new();
        for range in lost {
            say(&format!("{title}: give up offsets {:?}", range.offsets))?;
            for effect in range.effects(target.log) {
                if !effects.contains(&effect) {
                    effects.push(effect);
                }
            }
            losses.push((target, range.offsets));
        }
        for effect in effects {
            say(&format!("  {effect}"))?;
        }
        if has_other_damage {
            say(&format!(
                "{title}: it has damage that is not known to be a loss; start all its replicas, and see `felix-uring status` on its leader"
            ))?;
            exit = Exit::Damaged;
        }
    }
    let unconfirmed = format!("nothing was changed; --yes does it in {}", cluster.place());
    say(match (losses.is_empty(), args.yes) {
        (true, _) => "no loss was found",
        (false, false) => &unconfirmed,
        (false, true) => {
            pool.run("ranges given up", &losses, |worker, (target, offsets)| {
                target.accept(worker, offsets.clone())
            })?;
            "done"
        }
    })?;
    Ok(exit)
}
