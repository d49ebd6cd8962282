//! The result of `cluster verify`: its text with the way out, its JSON and its exit status.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_engine::event_loop::log_kind;
use felix_uring_machines::replication::types::{is_main, log_word, logs_of};
use felix_uring_protocol::exit::Exit;
use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_protocol::wire::internal::ReplicaLog;
use serde_json::{Value, json};

use super::comparison::{Aspect, Comparison, Finding};
use crate::manage::listing;
use crate::remote::cluster::Source;
use crate::remote::size;

const DAMAGE_REMEDY: &str = "Brokers repair damage from other replicas. Run this again once `felix-uring status --check` passes.";

pub(super) struct ShardReport {
    pub shard: ShardId,
    /// `None` if the shard has been removed.
    pub leader: Option<NodeId>,
    /// Empty if there was nothing to compare.
    pub logs: Vec<(ReplicaLog, Comparison)>,
}

pub(super) struct Report {
    pub shards: Vec<ShardReport>,
    pub bytes: u64,
    pub seconds: f64,
}

/// A shard's result. The first that applies counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Different,
    Damaged,
    DifferentTimes,
    NotCompared,
    Removed,
    OneReplica,
    Equal,
}

impl Verdict {
    const ALL: [Self; 7] = [
        Self::Equal,
        Self::Different,
        Self::DifferentTimes,
        Self::Damaged,
        Self::NotCompared,
        Self::OneReplica,
        Self::Removed,
    ];

    fn of(finding: &Finding) -> Self {
        match finding {
            Finding::Differs {
                aspect: Aspect::Content,
                ..
            } => Self::Different,
            Finding::Differs { .. } => Self::DifferentTimes,
            Finding::Damaged { .. } => Self::Damaged,
            Finding::NotCompared { .. } => Self::NotCompared,
        }
    }

    /// In JSON, and in the summary.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Different => ("different", "different"),
            Self::Damaged => ("damaged", "damaged"),
            Self::DifferentTimes => ("different_times", "different in times or publishers"),
            Self::NotCompared => ("not_compared", "not fully compared"),
            Self::Removed => ("removed", "removed meanwhile"),
            Self::OneReplica => ("one_replica", "with one replica and nothing to compare"),
            Self::Equal => ("equal", "equal"),
        }
    }
}

impl ShardReport {
    fn findings(&self) -> impl Iterator<Item = (ReplicaLog, &Finding)> {
        self.logs
            .iter()
            .flat_map(|(log, it)| it.findings.iter().map(|it| (*log, it)))
    }

    fn verdict(&self) -> Verdict {
        let worst = self.findings().map(|(_, it)| Verdict::of(it)).min();
        worst.unwrap_or(match self.leader {
            None => Verdict::Removed,
            Some(_) if self.logs.is_empty() => Verdict::OneReplica,
            Some(_) => Verdict::Equal,
        })
    }

    /// A replica that is sound and in the largest group at each difference; the leader, if it is one. Times decide
    /// only if nothing else differs.
    fn replica_to_keep(&self) -> Option<&NodeId> {
        let verdict = self.verdict();
        let (mut candidates, mut doubtful) = (BTreeSet::new(), BTreeSet::new());
        for (_, finding) in self.findings() {
            match finding {
                Finding::Differs { groups, .. } if Verdict::of(finding) == verdict => {
                    if groups[0].len() == groups[1].len() {
                        return None;
                    }
                    candidates.extend(&groups[0]);
                    doubtful.extend(groups[1..].iter().flatten());
                }
                Finding::Differs { .. } => {}
                Finding::Damaged { node, .. } | Finding::NotCompared { node, .. } => {
                    _ = doubtful.insert(node)
                }
            }
        }
        candidates
            .difference(&doubtful)
            .copied()
            .min_by_key(|it| Some(*it) != self.leader.as_ref())
    }

    /// The steps that make the replicas equal; none if they do not differ.
    fn way_out(&self, source: &Source) -> Vec<String> {
        let differences = || {
            self.findings().filter_map(|(log, it)| match it {
                Finding::Differs {
                    aspect,
                    offset,
                    groups,
                } => Some((*aspect, log, *offset, groups)),
                _ => None,
            })
        };
        let Some((aspect, log, offset, _)) = differences().min_by_key(|it| it.0) else {
            return Vec::new();
        };
        let (shard, keep) = (&self.shard, self.replica_to_keep());
        let (names, number) = (
            format!("{}/{}/{}", shard.tenant, shard.namespace, shard.name),
            shard.shard,
        );
        let mut steps = Vec::new();
        if aspect == Aspect::Origin {
            steps.push(
                "The payloads there are equal. Accept that with --ignore-times, or go on."
                    .to_owned(),
            );
        }
        if differences().count() < self.findings().count() {
            steps.push("Delete nothing until all replicas can be compared.".to_owned());
        }
        let stored = format!("{}/{names}/{number}", log_kind(log).word());
        steps.push(format!("Save each version on its broker: felix-uring log dump DIR --only {stored} --from {offset}"));
        steps.push(match keep {
            Some(node) => format!(
                "Check that the version of {node}, which most replicas have, is the one to keep."
            ),
            None => "No replica is always in the majority. Choose the NODE whose version to keep."
                .to_owned(),
        });
        if keep != self.leader.as_ref() {
            let node = keep.map_or("NODE", NodeId::as_str);
            steps.push(match source {
                Source::Etcd(_) => format!("Let it lead: felix-uring cluster move {shard} --leader {node} --wait"),
                Source::File(_) => format!("Pause the shard's writers, name {node} its leader at the next generation, and wait until it is open."),
            });
        }
        let mut groups = differences()
            .filter(|it| it.0 == aspect)
            .flat_map(|it| it.3);
        let other = keep.and_then(|keep| groups.find(|it| !it.contains(keep))?.first());
        let other = other.map_or("a broker that differs from it", NodeId::as_str);
        let kind = log_word(logs_of(shard.kind)[0]);
        steps.push(format!("Stop {other} and delete its replica: felix-uring log delete DIR --{kind} {names} --shard {number} --yes"));
        steps.push(
            "Start that broker, which is then refilled, and verify again before you stop another."
                .to_owned(),
        );
        steps
    }

    fn json(&self, source: &Source) -> Value {
        let findings = self.findings().map(|(log, finding)| {
            let mut object = match finding {
                Finding::Differs { offset, groups, .. } => {
                    json!({"offset": offset, "groups": groups})
                }
                Finding::Damaged { node, offset } => json!({"node": node, "offset": offset}),
                Finding::NotCompared { node, reason, .. } => {
                    json!({"node": node, "reason": reason})
                }
            };
            object["type"] = Verdict::of(finding).words().0.into();
            object["log"] = log_word(log).into();
            object
        });
        json!({
            "shard": self.shard.to_string(),
            "leader": self.leader,
            "findings": Value::from_iter(findings),
            "way_out": self.way_out(source),
        })
    }
}

impl Report {
    /// The highest status that any finding calls for.
    pub(super) fn exit(&self) -> Exit {
        let exits = self
            .shards
            .iter()
            .flat_map(ShardReport::findings)
            .map(|(_, it)| match it {
                Finding::NotCompared { exit, .. } => *exit,
                Finding::Differs { .. } | Finding::Damaged { .. } => Exit::Damaged,
            });
        exits.max_by_key(|it| it.code()).unwrap_or(Exit::Done)
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.shards
            .iter()
            .filter(|it| it.verdict() == verdict)
            .count()
    }

    fn sum(&self, of: fn(&Comparison) -> u64) -> u64 {
        self.shards
            .iter()
            .flat_map(|it| &it.logs)
            .map(|(_, it)| of(it))
            .sum()
    }

    pub(super) fn json(&self, source: &Source) -> Value {
        let attention = self
            .shards
            .iter()
            .filter(|it| it.findings().next().is_some());
        json!({
            "ok": self.exit() == Exit::Done,
            "shards": Value::from_iter(Verdict::ALL.map(|it| (it.words().0, self.count(it)))),
            "attention": Value::from_iter(attention.map(|it| it.json(source))),
            "records": self.sum(|it| it.records),
            "trimmed_records": self.sum(|it| it.trimmed),
            "read_bytes": self.bytes,
            "seconds": self.seconds,
        })
    }

    pub(super) fn text(&self, source: &Source) -> String {
        let (mut lines, mut not_compared) = (Vec::new(), BTreeMap::<_, BTreeSet<_>>::new());
        for it in &self.shards {
            for (log, finding) in it.findings() {
                let text = match finding {
                    Finding::Differs {
                        aspect,
                        offset,
                        groups,
                    } => {
                        let what = match aspect {
                            Aspect::Content => "records",
                            Aspect::Origin => "times or publishers",
                        };
                        let groups = Vec::from_iter(groups.iter().map(list)).join(" against ");
                        format!("{what} first differ at offset {offset}: {groups}")
                    }
                    Finding::Damaged { node, offset } => {
                        let place =
                            offset.map_or("its log".to_owned(), |it| format!("offset {it}"));
                        format!("{node} cannot read {place}\n  {DAMAGE_REMEDY}")
                    }
                    Finding::NotCompared { reason, .. } => {
                        not_compared
                            .entry(reason)
                            .or_default()
                            .insert(it.shard.to_string());
                        continue;
                    }
                };
                lines.push(match is_main(log) {
                    true => format!("{}: {text}", it.shard),
                    false => format!("{} ({}): {text}", it.shard, log_word(log)),
                });
            }
            lines.extend(
                (1..)
                    .zip(it.way_out(source))
                    .map(|(n, step)| format!("  {n}. {step}")),
            );
        }
        for (reason, shards) in not_compared {
            lines.push(listing(
                &format!("not compared: {reason}"),
                &Vec::from_iter(shards),
            ));
        }
        lines.push(self.summary());
        lines.join("\n")
    }

    fn summary(&self) -> String {
        let counts = Verdict::ALL.map(|it| (self.count(it), it.words().1));
        let counts = counts
            .iter()
            .filter(|it| it.0 > 0)
            .map(|(count, words)| format!("{count} {words}"));
        let counts = counts
            .reduce(|a, b| format!("{a}, {b}"))
            .unwrap_or("none".into());
        let trimmed = match self.sum(|it| it.trimmed) {
            0 => String::new(),
            count => format!("; {count} more were already trimmed on a replica"),
        };
        let (records, bytes, seconds) = (self.sum(|it| it.records), size(self.bytes), self.seconds);
        format!(
            "compared {records} records ({bytes} read) in {seconds:.1} s{trimmed}\nshards: {counts}"
        )
    }
}

fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    Vec::from_iter(nodes.into_iter().map(NodeId::as_str)).join(", ")
}
