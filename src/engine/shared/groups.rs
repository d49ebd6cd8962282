//! The consumer groups of each stream, over all cores and brokers, and the metrics that name them.
//!
//! Each core takes the lock a few times in a round of housekeeping at most, and when retention has trimmed a stream.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_machines::group::names::{GroupNames, Sighting};
use felix_uring_protocol::ids::{ESCAPED, ShardId};
use felix_uring_protocol::prometheus::{Labels, MetricType, Scrape};
use parking_lot::Mutex;
use percent_encoding::utf8_percent_encode;

use super::SharedState;

/// Between two reports of a core's groups, and between two lists that a broker sends to the others. After a group's first
/// poll, both come in the next round of housekeeping.
pub(crate) const REPORT_PERIOD: Duration = Duration::from_secs(5);
/// How long a sighting counts without a newer one. If a shard changes its leader, the new one reports it within that time.
const SIGHTING_LASTS: Duration = Duration::from_secs(30);
/// The most sightings that a broker keeps. Further groups lag only in the shards that they have polled.
const MAX_SIGHTINGS: usize = 1 << 18;
/// The most groups that a scrape names, and the most bytes of their labels; the same again for streams. Each group has up
/// to three series.
const MAX_NAMED: usize = 1000;
const MAX_LABEL_BYTES: usize = 256 << 10;

/// A group in the shards of one stream that a core or a broker leads.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GroupFigures {
    pub lag: u64,
    /// Of its oldest unfinished record; `None` until that has been read.
    pub age_s: Option<u64>,
    pub dead_letters: u64,
}

impl GroupFigures {
    pub(crate) fn add(&mut self, other: Self) {
        self.lag += other.lag;
        self.dead_letters += other.dead_letters;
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
    /// For each stream with a limit, its first shard and how full its fullest shard on this core is.
    pub backlog_percents: Vec<(Arc<ShardId>, u64)>,
}

#[derive(Debug)]
struct Known {
    sighting: Sighting,
    until: Instant,
    /// The shard of this broker that has deleted the group.
    deleted_in: Option<Arc<ShardId>>,
}

#[derive(Debug, Default)]
struct Reports {
    cores: BTreeMap<u16, Arc<CoreGroups>>,
    /// The latest sighting of each group by any core or broker, by the key of its stream.
    known: BTreeMap<u64, BTreeMap<Arc<str>, Known>>,
    known_count: usize,
    /// A shard of this broker has a group of which the other brokers may not have heard.
    has_new_group: bool,
}

impl Reports {
    /// Keeps the later sighting. Returns whether that has added the group, or brought it back after a deletion.
    fn note(&mut self, stream: u64, name: &Arc<str>, new: Known) -> bool {
        let exists = !new.sighting.is_deleted;
        match self
            .known
            .get_mut(&stream)
            .and_then(|groups| groups.get_mut(name))
        {
            Some(known) if known.sighting < new.sighting => {
                let was_deleted = known.sighting.is_deleted;
                *known = new;
                exists && was_deleted
            }
            None if self.known_count < MAX_SIGHTINGS => {
                self.known
                    .entry(stream)
                    .or_default()
                    .insert(Arc::clone(name), new);
                self.known_count += 1;
                exists
            }
            Some(_) | None => false,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct GroupDirectory(Mutex<Reports>);

impl GroupDirectory {
    pub(crate) fn publish(&self, core: u16, groups: CoreGroups, now: Instant) {
        let has_new_group = self.note_names(&groups.names, now);
        let mut reports = self.0.lock();
        reports.has_new_group |= has_new_group;
        let earlier = reports.cores.insert(core, Arc::new(groups));
        // It may be large, so it is freed outside the lock.
        drop(reports);
        drop(earlier);
    }

    /// Whether a core has reported a group since the last call that this broker did not know before.
    pub(crate) fn take_new_group(&self) -> bool {
        std::mem::take(&mut self.0.lock().has_new_group)
    }

    /// Takes the list of a core or of another broker. Returns whether it has brought a new group.
    pub(crate) fn note_names(&self, names: &GroupNames, now: Instant) -> bool {
        let mut has_new_group = false;
        for (stream, groups) in names {
            let mut reports = self.0.lock();
            for (name, &sighting) in groups {
                let known = Known {
                    sighting,
                    until: now + SIGHTING_LASTS,
                    deleted_in: None,
                };
                has_new_group |= reports.note(*stream, name, known);
            }
        }
        has_new_group
    }

    /// Keeps earlier sightings of a deleted group from bringing it back as one that has yet to poll the stream.
    pub(crate) fn note_deletion(
        &self,
        stream: u64,
        (shard, name): &(Arc<ShardId>, Arc<str>),
        at_ms: u64,
        now: Instant,
    ) {
        let known = Known {
            sighting: Sighting {
                at_ms,
                is_deleted: true,
            },
            until: now + SIGHTING_LASTS,
            deleted_in: Some(Arc::clone(shard)),
        };
        self.0.lock().note(stream, name, known);
    }

    /// Call it at least once in a [`REPORT_PERIOD`].
    pub(crate) fn forget_old(&self, now: Instant) {
        let mut reports = self.0.lock();
        reports.known.retain(|_, groups| {
            groups.retain(|_, known| now < known.until);
            !groups.is_empty()
        });
        reports.known_count = reports.known.values().map(BTreeMap::len).sum();
    }

    /// The groups that any shard of the stream with this key has.
    pub(crate) fn names_of(&self, stream: u64) -> BTreeSet<Arc<str>> {
        let reports = self.0.lock();
        let groups = reports.known.get(&stream).into_iter().flatten();
        let existing = groups.filter(|(_, known)| !known.sighting.is_deleted);
        existing.map(|(name, _)| Arc::clone(name)).collect()
    }

    /// The groups that this broker's shards have or have deleted lately, and a shard of each of their streams.
    pub(crate) fn own_names(&self) -> (BTreeSet<Arc<ShardId>>, GroupNames) {
        let mut streams = BTreeSet::new();
        let mut names = GroupNames::new();
        let mut add = |stream: u64, name: &Arc<str>, sighting: Sighting| {
            let groups = names.entry(stream).or_default();
            let latest = groups.entry(Arc::clone(name)).or_insert(sighting);
            *latest = sighting.max(*latest);
        };
        for core in self.cores() {
            streams.extend(core.named_streams.iter().cloned());
            for (stream, groups) in &core.names {
                for (name, sighting) in groups {
                    add(*stream, name, *sighting);
                }
            }
        }
        for (stream, groups) in &self.0.lock().known {
            for (name, known) in groups {
                if let Some(shard) = &known.deleted_in {
                    streams.insert(Arc::clone(shard));
                    add(*stream, name, known.sighting);
                }
            }
        }
        (streams, names)
    }

    fn cores(&self) -> Vec<Arc<CoreGroups>> {
        self.0.lock().cores.values().cloned().collect()
    }

    fn write_metrics(&self, scrape: &mut Scrape) {
        let cores = self.cores();
        let mut sums = BTreeMap::<_, GroupFigures>::new();
        for (stream, groups) in cores.iter().flat_map(|core| &core.figures) {
            for (group, figures) in groups {
                sums.entry((stream, group)).or_default().add(*figures);
            }
        }
        let groups = worst_first(Vec::from_iter(sums));
        let all = groups.len();
        let labelled = groups.into_iter().map(|((stream, group), figures)| {
            let group = utf8_percent_encode(group, ESCAPED);
            (labels(stream).and("group", group), figures)
        });
        let named = Vec::from_iter(within_bounds(labelled));

        let mut write = |name, help, reading: fn(&GroupFigures) -> Option<u64>| {
            let mut metric = scrape.metric(name, MetricType::Gauge, help);
            for (labels, figures) in &named {
                if let Some(value) = reading(figures) {
                    metric.sample(labels, value);
                }
            }
        };
        write("felix_consumer_group_lag_records", LAG_HELP, |figures| {
            Some(figures.lag)
        });
        write(
            "felix_consumer_group_oldest_age_seconds",
            AGE_HELP,
            |figures| figures.age_s.or((figures.lag == 0).then_some(0)),
        );
        write(
            "felix_consumer_group_dead_letters",
            LETTERS_HELP,
            |figures| Some(figures.dead_letters).filter(|letters| *letters > 0),
        );
        write_backlogs(&cores, scrape);
        scrape.gauge(
            "felix_consumer_groups_unnamed",
            UNNAMED_HELP,
            all - named.len(),
        );
    }
}

/// Sorts groups by the highest place that they have in lag, age or dead letters. A group that is stuck at one old
/// record is then named beside a thousand busy ones.
fn worst_first<K>(groups: Vec<(K, GroupFigures)>) -> Vec<(K, GroupFigures)> {
    let measures: [fn(&GroupFigures) -> u64; 3] = [
        |figures| figures.lag,
        |figures| figures.age_s.unwrap_or(0),
        |figures| figures.dead_letters,
    ];
    let mut placed = Vec::from_iter(groups.into_iter().map(|group| (usize::MAX, group)));
    // The sort is stable, so groups that are equal in a measure keep the order of their lags.
    for measure in measures {
        placed.sort_by_key(|(_, (_, figures))| Reverse(measure(figures)));
        for (place, (best, (_, figures))) in placed.iter_mut().enumerate() {
            if measure(figures) > 0 {
                *best = place.min(*best);
            }
        }
    }
    placed.sort_by_key(|(best, _)| *best);
    placed.into_iter().map(|(_, group)| group).collect()
}

fn write_backlogs(cores: &[Arc<CoreGroups>], scrape: &mut Scrape) {
    let mut fullest = BTreeMap::<_, u64>::new();
    for (stream, percent) in cores.iter().flat_map(|core| &core.backlog_percents) {
        let known = fullest.entry(stream).or_default();
        *known = (*known).max(*percent);
    }
    let mut streams = Vec::from_iter(fullest);
    streams.sort_by_key(|(_, percent)| Reverse(*percent));
    let labelled = streams
        .into_iter()
        .map(|(stream, percent)| (labels(stream), percent));
    let mut metric = scrape.metric(
        "felix_stream_backlog_percent",
        MetricType::Gauge,
        BACKLOG_HELP,
    );
    for (labels, percent) in within_bounds(labelled) {
        metric.sample(&labels, percent);
    }
}

/// The first series, as far as a scrape has room for their labels.
fn within_bounds<T>(
    series: impl Iterator<Item = (Labels, T)>,
) -> impl Iterator<Item = (Labels, T)> {
    let mut label_bytes = 0;
    series.take(MAX_NAMED).take_while(move |(labels, _)| {
        label_bytes += labels.text_bytes();
        label_bytes <= MAX_LABEL_BYTES
    })
}

const LAG_HELP: &str =
    "A group's lag, summed over the shards of its stream that this broker leads.";
const AGE_HELP: &str = "The age of the oldest event that counts in that lag.";
const LETTERS_HELP: &str = "A group's dead letters in those shards, if it has any.";
const BACKLOG_HELP: &str =
    "The backlog of a stream's fullest shard led here, as a percentage of its max-backlog-bytes.";
const UNNAMED_HELP: &str =
    "Groups that these metrics leave out, because others are further behind.";

/// The names are percent-encoded as in commands.
fn labels(stream: &ShardId) -> Labels {
    let [tenant, namespace, stream] = stream
        .names()
        .map(|name| utf8_percent_encode(name, ESCAPED));
    Labels::of("tenant", tenant)
        .and("namespace", namespace)
        .and("stream", stream)
}

/// Adds the metrics that name groups and streams.
pub fn write_group_metrics(state: &SharedState, scrape: &mut Scrape) {
    state.groups.write_metrics(scrape);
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
                dead_letters: 0,
            };
            let groups = (1..).zip(names.clone());
            let groups = groups.map(|(lag, name)| (Arc::from(name), figures(lag)));
            let groups = CoreGroups {
                figures: BTreeMap::from([(Arc::clone(&stream), groups.collect())]),
                ..CoreGroups::default()
            };
            directory.publish(core, groups, Instant::now());
        }
        directory
    }

    fn scraped(directory: &GroupDirectory) -> String {
        let mut scrape = Scrape::default();
        directory.write_metrics(&mut scrape);
        scrape.into_text()
    }

    #[test]
    fn a_scrape_sums_the_cores_and_names_the_groups_that_lag_most() {
        let text = scraped(&directory(3, (1..=1200).map(|number| format!("g{number}"))));
        assert!(text.contains("group=\"g1200\"} 3600\n"));
        assert!(text.contains("group=\"g1200\"} 2\n"));
        assert!(!text.contains("group=\"g200\""));
        assert!(text.ends_with("felix_consumer_groups_unnamed 200\n"));
    }

    #[test]
    fn a_group_with_one_old_record_or_dead_letter_ranks_with_those_that_lag_most() {
        let figures = |lag, age_s, dead_letters| GroupFigures {
            lag,
            age_s: Some(age_s),
            dead_letters,
        };
        let mut groups = vec![("busy", figures(500, 1, 0)); 2 * MAX_NAMED];
        groups.extend([("stuck", figures(1, 9000, 0)), ("failed", figures(0, 0, 1))]);
        let first = Vec::from_iter(
            worst_first(groups)
                .into_iter()
                .take(3)
                .map(|(name, _)| name),
        );
        assert!(first.contains(&"stuck") && first.contains(&"failed"));
    }

    #[test]
    fn long_and_odd_names_leave_a_scrape_small_and_valid() {
        let names = (0..1000).map(|number| format!("{number:\"<500}\n"));
        let text = scraped(&directory(1, names));
        assert!(text.len() < 600 << 10, "{} bytes", text.len());
        let mut series = text.lines().filter(|line| line.contains('{'));
        assert!(series.all(|line| line.matches('"').count() == 8));
    }

    fn seen(at_ms: u64) -> GroupNames {
        let sighting = Sighting {
            at_ms,
            is_deleted: false,
        };
        GroupNames::from([(7, BTreeMap::from([("billing".into(), sighting)]))])
    }

    #[test]
    fn a_group_that_no_list_names_any_more_is_forgotten_only_after_a_while() {
        let (directory, now) = (GroupDirectory::default(), Instant::now());
        directory.note_names(&seen(1), now);
        directory.note_names(&GroupNames::new(), now);
        directory.forget_old(now + REPORT_PERIOD * 4);
        assert_eq!(directory.names_of(7).len(), 1);
        directory.forget_old(now + SIGHTING_LASTS);
        assert!(directory.names_of(7).is_empty());
    }

    #[test]
    fn a_group_is_new_once_and_never_while_the_directory_has_no_room_for_it() {
        let (directory, now) = (GroupDirectory::default(), Instant::now());
        let brings_new_group = |names| {
            let groups = CoreGroups {
                names,
                ..CoreGroups::default()
            };
            directory.publish(0, groups, now);
            directory.take_new_group()
        };
        directory.0.lock().known_count = MAX_SIGHTINGS;
        assert!(!brings_new_group(seen(1)));
        directory.forget_old(now);
        assert!(brings_new_group(seen(2)));
        assert!(!brings_new_group(seen(3)));

        let shard = Arc::new(crate::event_loop::shard_of(&storage_uring::sim::name(0)).unwrap());
        directory.note_deletion(7, &(shard, "billing".into()), 4, now);
        assert!(!brings_new_group(seen(3)));
        assert!(brings_new_group(seen(5)));
    }

    #[test]
    fn a_deletion_reaches_the_others_and_yields_only_to_a_later_sighting() {
        let ([here, there], now) = (<[GroupDirectory; 2]>::default(), Instant::now());
        let shard = Arc::new(crate::event_loop::shard_of(&storage_uring::sim::name(0)).unwrap());
        here.note_deletion(7, &(shard, "billing".into()), 20, now);
        there.note_names(&seen(10), now);
        there.note_names(&here.own_names().1, now);
        assert!(there.own_names().1.is_empty());
        for directory in [here, there] {
            directory.note_names(&seen(20), now);
            assert!(directory.names_of(7).is_empty());
            directory.note_names(&seen(21), now);
            assert_eq!(directory.names_of(7).len(), 1);
        }
    }
}
