//! What the cores tell each other about damaged segments. A segment may hold logs of every core, since logs change
//! cores between runs, so its damage is over only when all cores say so.
//!
//! The lock is never held during I/O. Only reads that fail, and a core's periodic tick, take it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::datadir::DataDir;
use crate::recovery::{FileSource, Window};
use crate::survey::{SegmentId, Survey};

const SURVEYS_AT_ONCE: usize = 4;
/// The surveys that are kept hold about this many extents, 28 MiB, besides the newest.
const KEPT_EXTENTS: usize = 1 << 19;
/// A survey is dropped once it has not been used for this long.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// Set by the thread that reads the segment.
pub(crate) type PendingSurvey = Arc<OnceLock<Survey>>;

struct KeptSurvey {
    survey: PendingSurvey,
    /// The position up to which the segment is read.
    end: u64,
    used_at: Instant,
}

/// One verification of a segment by all cores. Damage that is found after its end starts another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Round {
    pub segment: SegmentId,
    number: u64,
}

#[derive(Default)]
struct DamagedSegment {
    round: u64,
    /// The cores that have yet to verify or repair their records in the segment.
    awaited: BTreeSet<u16>,
    has_failed_read: bool,
    has_failed_scrub: bool,
}

#[derive(Default)]
struct State {
    segments: BTreeMap<SegmentId, DamagedSegment>,
    surveys: BTreeMap<SegmentId, KeptSurvey>,
    whole_cores: BTreeSet<u16>,
}

impl State {
    /// Returns false if a round is in progress.
    fn begin_round(&mut self, segment: SegmentId, cores: u16) -> bool {
        let known = self.segments.entry(segment).or_default();
        let is_idle = known.awaited.is_empty();
        if is_idle {
            known.round += 1;
            known.awaited.extend(0..cores);
        }
        is_idle
    }

    fn evict_surveys(&mut self) {
        let mut by_use = Vec::from_iter(self.surveys.iter().filter_map(|(segment, kept)| {
            Some((kept.used_at, *segment, kept.survey.get()?.extent_count()))
        }));
        by_use.sort_unstable();
        let mut kept_extents = 0;
        for (used_at, segment, extents) in by_use.into_iter().rev() {
            if kept_extents > KEPT_EXTENTS || used_at.elapsed() > KEPT_FOR {
                self.surveys.remove(&segment);
            }
            kept_extents += extents;
        }
    }
}

#[derive(Default)]
pub(crate) struct KnownDamage(Mutex<State>);

impl KnownDamage {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(crate) fn on_failed_read(&self, segment: SegmentId) {
        self.state()
            .segments
            .entry(segment)
            .or_default()
            .has_failed_read = true;
    }

    /// Has every core verify its records in the segment.
    pub(crate) fn begin_round(&self, segment: SegmentId, cores: u16) {
        self.state().begin_round(segment, cores);
    }

    /// Call it for as long as the scrub lists the segment. Returns true once its damage is over.
    pub(crate) fn on_failed_scrub(&self, segment: SegmentId, cores: u16) -> bool {
        let mut state = self.state();
        let known = state.segments.entry(segment).or_default();
        if std::mem::replace(&mut known.has_failed_scrub, true) {
            // If no read has met the damage, it may be in a header that the next recovery needs.
            return known.awaited.is_empty() && known.has_failed_read;
        }
        if state.begin_round(segment, cores) {
            state.surveys.remove(&segment);
        }
        false
    }

    /// The rounds that wait for `core`.
    pub(crate) fn rounds_of(&self, core: u16) -> Vec<Round> {
        let state = self.state();
        let open = state
            .segments
            .iter()
            .filter(|(_, known)| known.awaited.contains(&core));
        open.map(|(segment, known)| Round {
            segment: *segment,
            number: known.round,
        })
        .collect()
    }

    /// `core` needs no damaged record of the segment.
    pub(crate) fn end_round(&self, segment: SegmentId, core: u16) {
        let mut state = self.state();
        let known = state.segments.entry(segment).or_default();
        if known.awaited.remove(&core) && known.awaited.is_empty() {
            state.surveys.remove(&segment);
        }
    }

    /// The newest segment in the directory of `core` that had a round, and the number of rounds in that directory.
    pub(crate) fn rounds_in(&self, core: u16) -> (u64, u64) {
        let state = self.state();
        let known = state.segments.range((core, 0)..=(core, u64::MAX));
        known.fold((0, 0), |(_, rounds), ((_, seq), known)| {
            (*seq, rounds + known.round)
        })
    }

    /// All logs of `core` are whole, and those with data in other directories have been restated in this run.
    pub(crate) fn on_whole(&self, core: u16) {
        self.state().whole_cores.insert(core);
    }

    /// Whether every core has called [`Self::on_whole`].
    pub(crate) fn were_whole(&self, cores: u16) -> bool {
        self.state().whole_cores.range(..cores).count() == usize::from(cores)
    }

    pub(crate) fn on_tick(&self) {
        self.state().evict_surveys();
    }

    /// A survey that covers the segment up to position `needed`. If none is kept, a thread reads the segment up to
    /// `written_end`. `None` while too many threads do that.
    pub(crate) fn survey(
        &self,
        dir: &DataDir,
        segment: SegmentId,
        needed: u64,
        written_end: u64,
    ) -> Option<PendingSurvey> {
        let mut state = self.state();
        let used_at = Instant::now();
        let kept = state.surveys.get_mut(&segment);
        if let Some(kept) = kept.filter(|kept| kept.end >= needed.min(written_end)) {
            kept.used_at = used_at;
            return Some(Arc::clone(&kept.survey));
        }
        let running = state
            .surveys
            .values()
            .filter(|kept| kept.survey.get().is_none());
        if running.count() >= SURVEYS_AT_ONCE {
            return None;
        }
        let survey = start_survey(dir, segment, written_end);
        let kept = KeptSurvey {
            survey: Arc::clone(&survey),
            end: written_end,
            used_at,
        };
        state.surveys.insert(segment, kept);
        Some(survey)
    }
}

/// The survey of a file that cannot be read is empty, so that all records in it stay under suspicion.
fn start_survey(dir: &DataDir, segment: SegmentId, end: u64) -> PendingSurvey {
    let path = dir.layout.segment(segment.0, segment.1);
    let uuid = dir.meta.uuid;
    let pending = PendingSurvey::default();
    let result = Arc::clone(&pending);
    let thread = crate::thread::spawn("felix-survey", move || {
        result.get_or_init(|| match FileSource::new(&path) {
            Ok(file) => Survey::read(&uuid, segment, end, &mut Window::new(Box::new(file))),
            Err(_) => Survey::default(),
        });
    });
    if thread.is_err() {
        pending.get_or_init(Survey::default);
    }
    pending
}
