//! The consumer groups of each stream, over all cores and brokers, and the metrics that name them.
//!
//! Each core takes the lock a few times in a [`REPORT_PERIOD`], and when retention has trimmed a stream.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use felix_uring_protocol::ids::{ShardId, ESCAPED};
use felix_uring_protocol::machines::group::names::GroupNames;
use percent_encoding::utf8_percent_encode;

use super::state::lock;
use super::SharedState;

/// Between two reports of a core's groups, and between two lists that a broker sends to the others.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_secs(5);
/// How long the list of a broker that has fallen silent counts. By then its shards have new leaders.
const PEER_NAMES_LAST: Duration = Duration::from_secs(30);
/// The most groups that a scrape names, and the most bytes of their labels. Each group has two series.
const MAX_NAMED_GROUPS: usize = 1000;
const MAX_LABEL_BYTES: usize = 256 << 10;

/// A group in the shards of one stream that a core or a broker leads.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GroupFigures {
    pub lag: u64,
    /// Of its oldest unfinished record; `None` until that has been read.
    pub age_s: Option<u64>,
}

impl GroupFigures {
    pub(crate) fn add(&mut self, other: Self) {
        self.lag += other.lag;
        self.age_s = self.age_s.max(other.age_s);
    }
}

#[derive(Debug, Default)]
pub(crate) struct CoreGroups {
    /// By the first shard of their stream.
    pub figures: BTreeMap<Arc<ShardId>, BTreeMap<Arc<str>, GroupFigures>>,
    /// The groups that the core's shards have, in streams of several shards, and the first shards of those streams.
    pub names: GroupNames,
    pub named_streams: Vec<Arc<ShardId>>,
}

#[derive(Debug, Default)]
struct Reports {
    cores: BTreeMap<u16, Arc<CoreGroups>>,
    peers: BTreeMap<Arc<str>, (Instant, GroupNames)>,
}

impl Reports {
    /// The groups of a stream, as each core and each other broker has reported them.
    fn lists(&self, stream: u64, now: Instant) -> impl Iterator<Item = &BTreeSet<Arc<str>>> {
        let own = self.cores.values().map(|core| &core.names);
        let peers = self.peers.values().filter(move |(until, _)| now < *until);
        let lists = own.chain(peers.map(|(_, names)| names));
        lists.filter_map(move |names| names.get(&stream))
    }
}

#[derive(Debug, Default)]
pub(crate) struct GroupDirectory(Mutex<Reports>);

impl GroupDirectory {
    pub(crate) fn publish(&self, core: u16, groups: CoreGroups) {
        let earlier = lock(&self.0).cores.insert(core, Arc::new(groups));
        // It may be large, so it is freed outside the lock.
        drop(earlier);
    }

    pub(crate) fn on_peer_names(&self, peer: Arc<str>, names: GroupNames, now: Instant) {
        let peers = &mut lock(&self.0).peers;
        peers.retain(|_, (until, _)| now < *until);
        peers.insert(peer, (now + PEER_NAMES_LAST, names));
    }

    /// The groups that any shard of the stream with this key has.
    pub(crate) fn names_of(&self, stream: u64, now: Instant) -> BTreeSet<Arc<str>> {
        let reports = lock(&self.0);
        reports.lists(stream, now).flatten().cloned().collect()
    }

    /// The groups of this broker's shards, and the first shards of their streams.
    pub(crate) fn own_names(&self) -> (BTreeSet<Arc<ShardId>>, GroupNames) {
        let mut streams = BTreeSet::new();
        let mut names = GroupNames::new();
        for core in self.cores() {
            streams.extend(core.named_streams.iter().cloned());
            for (stream, groups) in &core.names {
                let all = names.entry(*stream).or_default();
                all.extend(groups.iter().cloned());
            }
        }
        (streams, names)
    }

    fn cores(&self) -> Vec<Arc<CoreGroups>> {
        lock(&self.0).cores.values().cloned().collect()
    }

    fn render(&self) -> String {
        let cores = self.cores();
        let mut sums = BTreeMap::<_, GroupFigures>::new();
        for (stream, groups) in cores.iter().flat_map(|core| &core.figures) {
            for (group, figures) in groups {
                sums.entry((stream, group)).or_default().add(*figures);
            }
        }
        let mut groups = Vec::from_iter(sums);
        groups.sort_by_key(|(_, figures)| Reverse(figures.lag));

        let mut lags = head("felix_consumer_group_lag_records", LAG_HELP);
        let mut ages = head("felix_consumer_group_oldest_age_seconds", AGE_HELP);
        let mut unnamed = groups.len();
        let mut label_bytes = 0;
        for ((stream, group), figures) in groups.into_iter().take(MAX_NAMED_GROUPS) {
            let labels = labels(stream, group);
            label_bytes += labels.len();
            if label_bytes > MAX_LABEL_BYTES {
                break;
            }
            unnamed -= 1;
            let lag = figures.lag;
            // Writing to a String cannot fail.
            let _ = writeln!(lags, "felix_consumer_group_lag_records{{{labels}}} {lag}");
            if let Some(age_s) = figures.age_s.or((lag == 0).then_some(0)) {
                let _ = writeln!(
                    ages,
                    "felix_consumer_group_oldest_age_seconds{{{labels}}} {age_s}"
                );
            }
        }
        let unnamed_head = head("felix_consumer_groups_unnamed", UNNAMED_HELP);
        format!("{lags}{ages}{unnamed_head}felix_consumer_groups_unnamed {unnamed}\n")
    }
}

const LAG_HELP: &str =
    "A group's lag, summed over the shards of its stream that this broker leads.";
const AGE_HELP: &str = "The age of the oldest record that counts in that lag.";
const UNNAMED_HELP: &str = "Groups that these two metrics leave out, because others lag more.";

fn head(name: &str, help: &str) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} gauge\n")
}

/// The names are percent-encoded as in commands, which makes them valid label values.
fn labels(stream: &ShardId, group: &str) -> String {
    let escaped = |name| utf8_percent_encode(name, ESCAPED);
    let [tenant, namespace, stream] = stream.names().map(escaped);
    let group = escaped(group);
    format!("tenant=\"{tenant}\",namespace=\"{namespace}\",stream=\"{stream}\",group=\"{group}\"")
}

/// The metrics of each group, as Prometheus text.
pub fn render_groups(state: &SharedState) -> String {
    state.groups.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(cores: u16, names: impl Iterator<Item = String> + Clone) -> GroupDirectory {
        let stream = Arc::new(crate::event_loop::shard_of(&storage_uring::sim::name(0)).unwrap());
        let directory = GroupDirectory::default();
        for core in 0..cores {
            let figures = |lag| GroupFigures {
                lag,
                age_s: Some(core.into()),
            };
            let groups = (1..).zip(names.clone());
            let groups = groups.map(|(lag, name)| (Arc::from(name), figures(lag)));
            let groups = CoreGroups {
                figures: BTreeMap::from([(Arc::clone(&stream), groups.collect())]),
                ..CoreGroups::default()
            };
            directory.publish(core, groups);
        }
        directory
    }

    #[test]
    fn a_scrape_sums_the_cores_and_names_the_groups_that_lag_most() {
        let text = directory(3, (1..=1200).map(|number| format!("g{number}"))).render();
        assert!(text.contains("group=\"g1200\"} 3600\n"));
        assert!(text.contains("group=\"g1200\"} 2\n"));
        assert!(!text.contains("group=\"g200\""));
        assert!(text.ends_with("felix_consumer_groups_unnamed 200\n"));
    }

    #[test]
    fn long_and_odd_names_leave_a_scrape_small_and_valid() {
        let names = (0..1000).map(|number| format!("{number:\"<500}\n"));
        let text = directory(1, names).render();
        assert!(text.len() < 600 << 10, "{} bytes", text.len());
        let mut series = text.lines().filter(|line| line.contains('{'));
        assert!(series.all(|line| line.matches('"').count() == 8));
    }

    #[test]
    fn the_groups_of_a_silent_broker_are_forgotten() {
        let (directory, now) = (GroupDirectory::default(), Instant::now());
        let names = GroupNames::from([(7, BTreeSet::from(["billing".into()]))]);
        directory.on_peer_names("b".into(), names, now);
        assert_eq!(directory.names_of(7, now + REPORT_PERIOD).len(), 1);
        assert!(directory.names_of(7, now + PEER_NAMES_LAST).is_empty());
    }
}
