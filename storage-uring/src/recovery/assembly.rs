//! Assembles each log from its chapters in all core directories, and decides whether it is refused.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use super::doubt::Doubt;
use super::events::{Chapters, DamagedExtent, Run, ScanEvent, UnknownLoss};
use crate::format::Place;
use crate::machine::control::{Change, Restated, number_after};
use crate::machine::invariants::violation;
use crate::machine::repair::Findings;
use crate::machine::{Intact, LogSeed, Loss};
use crate::name::{LogId, LogName};
use crate::offsets::{Offsets, outside};
use crate::segment_index::Span;

/// A log while its chapters are replayed in order.
#[derive(Default)]
struct Assembly {
    seed: LogSeed,
    /// Missing offset ranges; harmless if they end at or below the base.
    gaps: Vec<(u64, u64)>,
    suspect: Option<Arc<str>>,
    /// Some loss is not known to have been repaired.
    was_suspected: bool,
    /// The scan has found a loss that may concern this log.
    has_met_loss: bool,
    /// Damaged extents. Each causes the log to be refused, unless a later state extent shows that the log needs none of
    /// its offsets.
    damage: Vec<DamagedExtent>,
    /// The highest generation in the headers of extents that damage has made unusable.
    rescued: u64,
    /// The event numbers have a gap: an event of unknown content is missing.
    lost_change: bool,
    /// A loss since the log's last known extent may have included events.
    may_lack_events: bool,
    /// Records below this offset may have been truncated by an event that was lost.
    doubtful_below: u64,
    /// Those of them that a repair has to replace.
    doubts: Vec<Doubt>,
    /// Two extents claim one offset, and no truncation explains it.
    has_overlap: bool,
}

impl Assembly {
    fn apply(&mut self, event: ScanEvent) {
        match event {
            ScanEvent::Run(run) => self.apply_run(run),
            ScanEvent::Patch(span, place) => self.apply_patch(&span, place),
            ScanEvent::Restated(restated) => self.apply_restated(*restated),
            ScanEvent::Change(change, number) => self.apply_change(&change, number),
            ScanEvent::Suspect(detail) => {
                self.suspect = Some(detail);
                self.may_lack_events = true;
                self.was_suspected = true;
                self.has_met_loss = true;
            }
            ScanEvent::RestatedLoss => {
                self.may_lack_events = true;
                self.has_met_loss = true;
            }
            ScanEvent::Damaged(extent) => self.damage.push(extent),
            ScanEvent::Rescued(generation) => self.rescued = self.rescued.max(generation),
        }
    }

    /// Compares `number`, an extent's count of earlier events, with the events seen so far. Events that went with freed
    /// segments are harmless: a truncate event stays on disk as long as the records that it dropped. But after a loss,
    /// a missing event may have been a truncation, which puts all earlier records in doubt.
    fn check_numbers(&mut self, number: u32) {
        if self.may_lack_events && number != self.seed.control.changes {
            self.doubtful_below = self.doubtful_below.max(self.seed.tail);
            let history = (!self.lost_change).then(|| self.seed.control.history.clone());
            self.doubts.push(Doubt {
                offsets: std::iter::once(0..self.seed.tail).collect(),
                history: history.unwrap_or_default(),
            });
        }
        self.may_lack_events = false;
    }

    fn apply_change(&mut self, change: &Change, number: u32) {
        if number != 0 {
            let follows = number == number_after(self.seed.control.changes);
            self.check_numbers(if follows {
                self.seed.control.changes
            } else {
                number
            });
            self.lost_change |= !follows;
            self.seed.control.changes = number;
        }
        self.seed.control.apply(change);
        match change {
            Change::Truncate(offset) => {
                self.seed.tail = self.seed.tail.min(*offset);
                self.cut(*offset);
            }
            Change::Place(offset) => self.place(*offset),
            Change::Base(offset) => self.seed.base = self.seed.base.max(*offset),
            Change::Accept(_) | Change::Begin(_) => {}
        }
    }

    /// Applies a state extent. It replaces all state but the records, so missing earlier events no longer matter.
    fn apply_restated(&mut self, restated: Restated) {
        self.check_numbers(restated.control.changes);
        self.cut_damage(restated.tail);
        self.damage
            .retain(|it| !it.offsets.is_empty() && it.offsets.end > restated.base);
        for doubt in &mut self.doubts {
            doubt.narrow(restated.base, &restated.control.history);
        }
        if restated.tail < self.seed.tail {
            self.cut(restated.tail);
        } else if restated.tail > self.seed.tail {
            self.gaps.push((self.seed.tail, restated.tail));
        }
        let seed = &mut self.seed;
        seed.tail = restated.tail;
        seed.base = restated.base;
        seed.generation = seed.generation.max(restated.generation);
        seed.control = restated.control;
        self.lost_change = false;
        // Stop suspecting the log: its tail and event count are known again, and lost records show up in `gaps`.
        self.suspect = None;
    }

    /// Restarts the log, empty, at `offset`. Records that were missing before no longer matter.
    fn place(&mut self, offset: u64) {
        let seed = LogSeed {
            base: offset,
            tail: offset,
            generation: self.seed.generation,
            control: std::mem::take(&mut self.seed.control),
            ..LogSeed::default()
        };
        *self = Self {
            seed,
            lost_change: self.lost_change,
            rescued: self.rescued,
            ..Self::default()
        };
    }

    /// Truncates the log to `offset`, and forgets gaps and damage above it.
    fn cut(&mut self, offset: u64) {
        self.seed.index.on_truncate(offset);
        cut_gaps(&mut self.gaps, offset);
        self.cut_damage(offset);
        self.doubtful_below = self.doubtful_below.min(offset);
        self.forget_faults(&(offset..u64::MAX));
    }

    fn apply_patch(&mut self, span: &Span, place: Place) {
        self.check_numbers(span.changes);
        self.lost_change |= span.changes != self.seed.control.changes;
        self.seed.control.changes = span.changes;
        let offsets = span.first_offset..span.end_offset();
        self.gaps.push((self.seed.tail, offsets.end));
        self.seed.tail = self.seed.tail.max(offsets.end);
        let gaps = self
            .gaps
            .iter()
            .flat_map(|it| outside(it.0..it.1, &offsets));
        self.gaps = gaps.map(|it| (it.start, it.end)).collect();
        self.forget_faults(&offsets);
        self.seed.index.overlay(offsets, place);
    }

    /// The records at `offsets` were dropped or patched.
    fn forget_faults(&mut self, offsets: &Range<u64>) {
        let corrupt = self.damage.iter_mut().flat_map(|it| &mut it.corrupt);
        let doubted = self.doubts.iter_mut().map(|it| &mut it.offsets);
        for faulty in corrupt.chain(doubted) {
            faulty.remove(offsets);
        }
        self.damage
            .retain(|it| !it.corrupt.as_ref().is_some_and(Offsets::is_empty));
    }

    fn apply_run(&mut self, run: Run) {
        self.check_numbers(run.changes);
        self.cut_damage(run.first);
        // Check that no event is missing before these records, since it could have been a truncation.
        let no_change_lost = run.changes == self.seed.control.changes && !self.lost_change;
        self.lost_change |= !no_change_lost;
        if no_change_lost {
            // Stop suspecting the log: it lost no event, and lost records show up in `gaps`.
            self.suspect = None;
        }
        // Whether an unseen truncation may precede these records. It always may if `run.changes` is 0: format version 1
        // did not number events, so a truncation can vanish unnoticed with a freed segment.
        let may_be_cut = !no_change_lost || run.changes == 0;
        if run.first > self.seed.tail || (run.first < self.seed.tail && !may_be_cut) {
            let (from, to) = (self.seed.tail.min(run.first), self.seed.tail.max(run.first));
            self.gaps.push((from, to));
            self.has_overlap |= run.first < self.seed.tail;
        } else if run.first < self.seed.tail {
            // These records start below the tail, so a truncation is missing. The log is refused unless a state extent
            // follows.
            self.lost_change = true;
            self.cut(run.first);
        }
        // Continue from this event count. A later state extent supplies the effect of any missing events.
        self.seed.control.changes = run.changes;
        self.seed.tail = run.end;
        self.seed.generation = self.seed.generation.max(run.generation);
        self.seed.index.append(run.index);
    }

    /// Drops the offsets from `tail` on from the damaged ranges: a later extent shows that they were truncated.
    fn cut_damage(&mut self, tail: u64) {
        for DamagedExtent { offsets, .. } in &mut self.damage {
            offsets.end = offsets.end.min(tail);
        }
    }

    /// The intact offsets at each end of the log: those below, and those above, all missing, damaged or doubtful
    /// records.
    fn intact(&self) -> Intact {
        let (base, tail) = (self.seed.base, self.seed.tail.max(self.seed.base));
        let damaged = self
            .damage
            .iter()
            .map(|it| (it.offsets.start, it.offsets.end));
        let holes = damaged
            .chain(self.gaps.iter().copied())
            .chain([(0, self.doubtful_below)]);
        let (first, last) = holes
            .filter(|(from, to)| from < to && *to > base)
            .fold((tail, base), |(first, last), (from, to)| {
                (first.min(from), last.max(to))
            });
        Intact {
            oldest: base..first.max(base),
            newest: last..tail.max(last),
        }
    }

    /// What a repair has to replace; `None` if the log has records and its state is unknown.
    fn findings(&self) -> Option<Findings> {
        if self.has_overlap || (self.lost_change && self.seed.tail > 0) {
            return None;
        }
        let has_end = self.suspect.is_none()
            && !self.lost_change
            && self.damage.iter().all(|it| it.corrupt.is_some());
        let gaps = self.gaps.iter().map(|it| it.0..it.1);
        let doubted = self.doubts.iter().flat_map(|it| it.offsets.iter());
        let corrupt = self.damage.iter().flat_map(|it| &it.corrupt);
        Some(Findings {
            loss: if has_end { Loss::Records } else { Loss::End },
            missing: gaps.chain(doubted).collect(),
            corrupt: corrupt.flat_map(Offsets::iter).collect(),
        })
    }

    /// After an overtaken scan, takes missing records and events for trimmed, unless damage may explain them.
    fn assume_trimmed(&mut self) {
        if self.has_met_loss || self.has_overlap || !self.damage.is_empty() {
            return;
        }
        let gaps = self.gaps.iter().filter(|(from, to)| from < to);
        self.seed.base = gaps.map(|(_, to)| *to).fold(self.seed.base, u64::max);
        self.gaps.clear();
        self.lost_change = false;
    }

    fn finish(mut self) -> LogSeed {
        self.forget_faults(&(0..self.seed.base));
        if !self.was_suspected && self.doubts.iter().all(|doubt| doubt.offsets.is_empty()) {
            self.doubtful_below = 0;
        }
        let findings = self.findings();
        self.seed.index.on_base(self.seed.base);
        self.seed.index.shrink_to_fit();
        let base = self.seed.base;
        let gap = self.gaps.iter().find(|(_, end)| *end > base);
        self.seed.intact = self.intact();
        let damage = self.damage.pop().map(|it| it.detail);
        self.seed.damage = match (damage, gap, self.suspect) {
            (Some(detail), _, _) => Some(detail),
            (None, Some((from, to)), suspect) => {
                let why = suspect
                    .map(|detail| format!(" ({detail})"))
                    .unwrap_or_default();
                Some(format!("records {from}..{to} are missing{why}").into())
            }
            (None, None, Some(detail)) => {
                Some(format!("records may be missing at the end: {detail}").into())
            }
            (None, None, None) if self.lost_change => {
                Some("a change of the log's state is missing".into())
            }
            (None, None, None) if self.doubtful_below > base => {
                let end = self.doubtful_below;
                let why = format!(
                    "records below {end} may have been truncated by an event that was lost"
                );
                Some(why.into())
            }
            (None, None, None) => None,
        };
        if self.seed.damage.is_some() {
            // The newest *accept* event may be lost, so raise the accepted generation to the highest one on any extent.
            let named = self.seed.generation.max(self.rescued);
            self.seed.control.accepted = self.seed.control.accepted.max(named);
            self.seed.index.findings = findings.map(Box::new);
        }
        if self.seed.tail < base {
            self.seed.tail = base;
        }
        let mut seed = self.seed;
        if seed.damage.is_none() {
            seed.damage = violation(base, seed.tail, &seed.control, &seed.index).map(Arc::from);
        }
        seed
    }
}

/// Forgets the gaps above a truncation to `tail`.
fn cut_gaps(gaps: &mut Vec<(u64, u64)>, tail: u64) {
    gaps.retain(|(from, _)| *from < tail);
    for (_, to) in gaps {
        *to = (*to).min(tail);
    }
}

/// The chapters of one log: epoch, core directory, events.
type Pieces = Vec<(u64, u16, Vec<ScanEvent>)>;

/// Assembles the logs from the chapters of all core directories. `core_counts` gives the number of cores per epoch.
pub(crate) fn assemble(
    cores: Vec<(u16, Chapters)>,
    losses: &[UnknownLoss],
    core_counts: &HashMap<u64, u16>,
) -> HashMap<LogId, (Option<LogName>, LogSeed)> {
    let mut by_log: HashMap<LogId, Pieces> = HashMap::new();
    let mut names = HashMap::new();
    // A log may have segments in several core directories.
    let is_overtaken = cores.iter().any(|(_, chapters)| chapters.is_overtaken);
    for (core, chapters) in cores {
        names.extend(chapters.names);
        for (log, chapters) in chapters.logs {
            let all = by_log.entry(log).or_default();
            all.extend(
                chapters
                    .into_iter()
                    .map(|chapter| (chapter.epoch, core, chapter.events)),
            );
        }
    }
    by_log
        .into_iter()
        .map(|(log, mut pieces)| {
            pieces.sort_by_key(|(epoch, core, _)| (*epoch, *core));
            let newest = pieces.last().map(|(epoch, core, _)| (*epoch, *core));
            let suspicions: Pieces = losses
                .iter()
                .filter(|loss| may_have_lost(&pieces, loss, core_counts))
                .map(|loss| (loss.epoch, loss.core, vec![loss.event()]))
                .collect();
            pieces.extend(suspicions);
            pieces.sort_by_key(|(epoch, core, _)| (*epoch, *core));
            let mut assembly = Assembly::default();
            for event in pieces.into_iter().flat_map(|(_, _, events)| events) {
                assembly.apply(event);
            }
            if is_overtaken {
                assembly.assume_trimmed();
            }
            let mut seed = assembly.finish();
            if let Some((epoch, core)) = newest {
                let count = core_counts.get(&epoch).copied();
                seed.home = Some((core, count.unwrap_or(0)));
            }
            (log, (names.remove(&log), seed))
        })
        .collect()
}

/// Whether the log with these chapters may have had data in `loss`, although the scan did not suspect it.
///
/// A log with a chapter in the epoch of the loss is either suspected already or lived on another core. Any other log
/// lived on the core of its last chapter before that epoch (or else of its first chapter), unless the number of cores
/// changed in between or is unknown.
fn may_have_lost(pieces: &Pieces, loss: &UnknownLoss, core_counts: &HashMap<u64, u16>) -> bool {
    if pieces.iter().any(|(epoch, _, _)| *epoch == loss.epoch) {
        return false;
    }
    let Some((epoch, core, _)) = pieces
        .iter()
        .rev()
        .find(|(epoch, _, _)| *epoch < loss.epoch)
        .or(pieces.first())
    else {
        return false;
    };
    let (before, then) = (core_counts.get(epoch), core_counts.get(&loss.epoch));
    *core == loss.core || before.is_none() || before != then
}

#[cfg(test)]
mod tests;
