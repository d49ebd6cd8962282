//! What recovery's scan of the segments learns about each log, and how the parts from several core directories are
//! assembled into one log.
//!
//! A log's records may lie in several core directories, because the number of cores may change between runs. Within one
//! boot epoch a log lives on one core, so its parts (*chapters*) are ordered by that epoch. A *loss* is missing or
//! unreadable data whose logs are unknown.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use super::doubt::Doubt;
use super::repair::corrupt_records;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::Place;
use crate::index::LogIndex;
use crate::machine::control::{number_after, Change, Restated};
use crate::machine::invariants::violation;
use crate::machine::repair::Findings;
use crate::machine::{Intact, LogSeed, Loss};
use crate::name::{LogId, LogName};
use crate::offsets::{outside, Offsets};
use crate::segment_index::Span;

/// Records of one log with consecutive offsets and no event between them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Run {
    first: u64,
    end: u64,
    generation: u64,
    /// Number of events that the log had before these records.
    changes: u32,
    index: LogIndex,
}

/// An extent with a readable header and a damaged body.
#[derive(Debug, Clone)]
pub(crate) struct DamagedExtent {
    /// The offsets that the extent concerns.
    offsets: Range<u64>,
    /// Those of its records that cannot be read and have no patch; `None` if the extent is not in the log's index.
    corrupt: Option<Offsets>,
    detail: Arc<str>,
}

#[derive(Debug, Clone)]
pub(crate) enum ScanEvent {
    Run(Run),
    /// A copy of records that were damaged.
    Patch(Span, Place),
    /// A log event (such as a truncation), with its number in the log's events; 0 if format version 1 wrote it.
    Change(Change, u32),
    /// A state extent.
    Restated(Box<Restated>),
    /// Data of unknown logs was lost at this point of the scan. This log is *suspected* until its later extents show
    /// whether it was affected.
    Suspect(Arc<str>),
    /// An extent of this log is damaged at this point of the scan.
    Damaged(DamagedExtent),
    /// The generation in the header of an unusable extent. A damaged log's accepted generation is raised to it.
    Rescued(u64),
}

/// What one core directory holds of one log from one boot epoch.
#[derive(Debug, Clone)]
pub(crate) struct Chapter {
    pub epoch: u64,
    pub events: Vec<ScanEvent>,
}

impl Chapter {
    /// The lowest tail that the log had during this chapter. Records of earlier chapters at or above it were
    /// truncated.
    pub(crate) fn lowest(&self) -> u64 {
        let tails = self.events.iter().filter_map(|event| match event {
            ScanEvent::Run(run) => Some(run.first),
            ScanEvent::Change(change, _) => change.cuts_from(),
            ScanEvent::Restated(restated) => Some(restated.tail),
            ScanEvent::Patch(..)
            | ScanEvent::Suspect(_)
            | ScanEvent::Damaged(..)
            | ScanEvent::Rescued(_) => None,
        });
        tails.min().unwrap_or(u64::MAX)
    }
}

/// What one core directory holds of each log.
#[derive(Debug, Default)]
pub(crate) struct Chapters {
    pub logs: HashMap<LogId, Vec<Chapter>>,
    pub names: HashMap<LogId, LogName>,
    /// The newest loss that cannot be attributed to a log: its epoch and description.
    unknown_loss: Option<(u64, Arc<str>)>,
}

impl Chapters {
    fn events(&mut self, log: LogId, epoch: u64) -> &mut Vec<ScanEvent> {
        let chapters = self.logs.entry(log).or_default();
        if chapters.last().is_none_or(|chapter| chapter.epoch != epoch) {
            // Suspect the log if the scan has already found a loss in this epoch: the lost data may include earlier
            // extents of this log.
            let lost = self.unknown_loss.as_ref().filter(|(at, _)| *at == epoch);
            let events = lost.map(|(_, detail)| ScanEvent::Suspect(Arc::clone(detail)));
            chapters.push(Chapter {
                epoch,
                events: events.into_iter().collect(),
            });
        }
        let last = chapters.len() - 1;
        &mut chapters[last].events
    }

    /// Notes an extent whose checksums match. `bytes` starts at its header. Returns false, and marks the log damaged,
    /// if the extent still cannot be decoded.
    #[must_use]
    pub(crate) fn on_extent(
        &mut self,
        epoch: u64,
        header: &ExtentHeader,
        place: Place,
        bytes: &[u8],
    ) -> bool {
        let events = self.events(header.log, epoch);
        if header.kind == ExtentKind::Records {
            on_records(events, &Span::of(header, place.position), place);
        } else if let Some(restated) = Restated::decode(header, bytes) {
            events.push(ScanEvent::Restated(Box::new(restated)));
        } else if let Some(change) = Change::decode(header, bytes) {
            events.push(ScanEvent::Change(change, header.changes));
        } else {
            // The checksums match, so the event was written in a form that this build does not understand.
            let detail = format!("an event at {place:?} cannot be read");
            self.on_damaged(header, None, epoch, &detail.into());
            return false;
        }
        true
    }

    /// Notes a `Span`: consecutive record extents of one log, as a segment index summarises them, starting at `place`.
    pub(crate) fn on_span(&mut self, epoch: u64, span: &Span, place: Place) {
        on_records(self.events(span.log, epoch), span, place);
    }

    /// Notes a damaged extent whose header, and so whose log, is known. Given its location and bytes in `found`, its
    /// intact records stay readable.
    pub(crate) fn on_damaged(
        &mut self,
        extent: &ExtentHeader,
        found: Option<(Place, &[u8])>,
        epoch: u64,
        detail: &Arc<str>,
    ) {
        let offsets = match extent.kind {
            ExtentKind::Records => extent.first_offset..extent.end_offset(),
            ExtentKind::Truncate | ExtentKind::Place => 0..extent.first_offset,
            ExtentKind::Base | ExtentKind::Accept | ExtentKind::Begin | ExtentKind::State => 0..0,
        };
        self.on_rescued(extent, epoch);
        let (events, mut corrupt) = (self.events(extent.log, epoch), None);
        if let Some((place, bytes)) = found.filter(|_| extent.kind == ExtentKind::Records) {
            on_records(events, &Span::of(extent, place.position), place);
            corrupt = Some(corrupt_records(bytes, extent)).filter(|it| !it.is_empty());
        }
        let detail = Arc::clone(detail);
        events.push(ScanEvent::Damaged(DamagedExtent {
            offsets,
            corrupt,
            detail,
        }));
    }

    /// Notes the generation in a damaged extent's header, as a lower bound for its log's accepted generation.
    pub(crate) fn on_rescued(&mut self, extent: &ExtentHeader, epoch: u64) {
        self.events(extent.log, epoch)
            .push(ScanEvent::Rescued(extent.generation));
    }

    /// Notes that any log of this epoch may have lost records or events.
    pub(crate) fn on_unknown_loss(&mut self, epoch: u64, detail: &Arc<str>) {
        self.unknown_loss = Some((epoch, Arc::clone(detail)));
        for chapters in self.logs.values_mut() {
            if let Some(last) = chapters.last_mut().filter(|chapter| chapter.epoch == epoch) {
                last.events.push(ScanEvent::Suspect(Arc::clone(detail)));
            }
        }
    }
}

fn on_records(events: &mut Vec<ScanEvent>, span: &Span, place: Place) {
    if span.prev == Place::PATCH {
        return events.push(ScanEvent::Patch(*span, place));
    }
    if let Some(ScanEvent::Run(run)) = events.last_mut() {
        if run.end == span.first_offset && run.changes == span.changes {
            run.index.on_span(span, place);
            run.end = span.end_offset();
            run.generation = run.generation.max(span.generation);
            return;
        }
    }
    let mut run = Run {
        first: span.first_offset,
        end: span.end_offset(),
        generation: span.generation,
        changes: span.changes,
        index: LogIndex::default(),
    };
    run.index.on_span(span, place);
    events.push(ScanEvent::Run(run));
}

/// A log while its chapters are replayed in order.
#[derive(Default)]
struct Assembly {
    seed: LogSeed,
    /// Missing offset ranges; harmless if they end at or below the base.
    gaps: Vec<(u64, u64)>,
    suspect: Option<Arc<str>>,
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
        corrupt.chain(doubted).for_each(|it| it.remove(offsets));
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

    fn finish(mut self) -> LogSeed {
        self.forget_faults(&(0..self.seed.base));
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

/// Lost data that cannot be attributed to a log, with the core directory and epoch that wrote it.
pub(crate) struct UnknownLoss {
    pub core: u16,
    pub epoch: u64,
    pub detail: Arc<str>,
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
                .map(|loss| {
                    let event = ScanEvent::Suspect(Arc::clone(&loss.detail));
                    (loss.epoch, loss.core, vec![event])
                })
                .collect();
            pieces.extend(suspicions);
            pieces.sort_by_key(|(epoch, core, _)| (*epoch, *core));
            let mut assembly = Assembly::default();
            for event in pieces.into_iter().flat_map(|(_, _, events)| events) {
                assembly.apply(event);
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
mod tests {
    use super::*;
    use crate::machine::Control;
    use crate::name::LogKind;

    #[test]
    fn the_first_number_follows_the_last() {
        let after_the_last = |number| {
            let mut assembly = Assembly::default();
            let control = Control {
                changes: u32::MAX,
                ..Control::default()
            };
            assembly.apply(ScanEvent::Restated(Box::new(Restated {
                base: 0,
                tail: 0,
                generation: 0,
                control,
            })));
            assembly.apply(ScanEvent::Change(Change::Accept(7), number));
            assembly.finish()
        };
        let seed = after_the_last(1);
        assert_eq!((seed.damage, seed.control.accepted), (None, 7));
        assert_eq!(seed.control.changes, 1);
        for number in [2, u32::MAX] {
            assert!(after_the_last(number).damage.is_some(), "{number}");
        }
    }

    fn run(first: u64, end: u64, changes: u32) -> ScanEvent {
        let mut index = LogIndex::default();
        index.on_extent(first, Place::new(0, 1, 4096), Place::NONE, 0);
        ScanEvent::Run(Run {
            index,
            first,
            end,
            changes,
            ..Run::default()
        })
    }

    fn restated(base: u64, tail: u64, changes: u32) -> ScanEvent {
        ScanEvent::Restated(Box::new(Restated {
            base,
            tail,
            generation: 0,
            control: Control {
                changes,
                ..Control::default()
            },
        }))
    }

    fn damage(events: impl IntoIterator<Item = ScanEvent>) -> Option<Arc<str>> {
        let mut assembly = Assembly::default();
        events.into_iter().for_each(|event| assembly.apply(event));
        assembly.finish().damage
    }

    #[test]
    fn a_possibly_lost_truncation_puts_earlier_records_in_doubt() {
        let suspect = || ScanEvent::Suspect("a lost group".into());
        let cut = |offset, number| ScanEvent::Change(Change::Truncate(offset), number);
        // Event numbers jump after a loss. The log is refused whether a state extent, records or an event shows the
        // jump.
        assert!(damage([run(0, 100, 1), suspect(), restated(0, 100, 3)]).is_some());
        let records_between = [
            run(0, 100, 1),
            suspect(),
            run(100, 110, 3),
            restated(0, 110, 3),
        ];
        assert!(damage(records_between).is_some());
        let event_between = [
            run(0, 100, 1),
            suspect(),
            ScanEvent::Change(Change::Accept(9), 4),
            restated(0, 100, 4),
        ];
        assert!(damage(event_between).is_some());
        // Without a loss the jump is harmless: the events were freed with their segments.
        assert_eq!(damage([run(0, 100, 1), restated(0, 100, 3)]), None);
        // The event numbers continue across the loss, so a later jump is harmless.
        let proven = [
            run(0, 100, 1),
            suspect(),
            run(100, 110, 1),
            restated(0, 110, 5),
        ];
        assert_eq!(damage(proven), None);
        let proven = [
            run(0, 100, 1),
            suspect(),
            ScanEvent::Change(Change::Accept(9), 2),
            restated(0, 100, 5),
        ];
        assert_eq!(damage(proven), None);
        // The log is usable again once the records that a lost event may have truncated are trimmed, truncated or
        // dropped by a *place* event.
        assert_eq!(
            damage([run(0, 100, 1), suspect(), restated(100, 100, 3)]),
            None
        );
        let cut_later = [run(0, 100, 1), suspect(), restated(40, 100, 3), cut(40, 4)];
        assert_eq!(damage(cut_later), None);
        let cut_too_little = [run(0, 100, 1), suspect(), restated(40, 100, 3), cut(41, 4)];
        assert!(damage(cut_too_little).is_some());
        let placed = [
            run(0, 100, 1),
            suspect(),
            restated(0, 100, 3),
            ScanEvent::Change(Change::Place(7), 4),
        ];
        assert_eq!(damage(placed), None);
    }

    #[test]
    fn a_log_is_suspected_of_what_was_lost_before_its_first_extent_of_an_epoch() {
        let log = LogId(7);
        let header = |first_offset, changes| ExtentHeader {
            kind: ExtentKind::Records,
            log_kind: LogKind::Stream,
            log,
            first_offset,
            generation: 1,
            time_us: 1,
            prev: Place::NONE,
            record_count: 10,
            records_len: 260,
            changes,
            name_len: 0,
        };
        let damage = |is_lost_in: u64| {
            let mut chapters = Chapters::default();
            let place = |position| Place {
                segment: 1,
                position,
                core: 0,
            };
            assert!(chapters.on_extent(1, &header(0, 0), place(4096), &[]));
            chapters.on_unknown_loss(is_lost_in, &"a lost group".into());
            assert!(chapters.on_extent(2, &header(10, 2), place(8192), &[]));
            let events = chapters.events(log, 2);
            events.push(restated(0, 20, 2));
            let logs = assemble(vec![(0, chapters)], &[], &HashMap::new());
            logs[&log].1.damage.clone()
        };
        assert!(damage(2).is_some());
        assert!(damage(1).is_some());
        assert_eq!(damage(3), None);
    }

    #[test]
    fn only_a_state_extent_explains_a_missing_truncation_of_version_1() {
        let restated = || restated(0, 25, 0);
        // Records begin below the tail with no truncation before them: it was lost, or freed with its segment.
        let overlap = || vec![run(0, 20, 0), run(15, 25, 0)];
        assert!(damage(overlap()).is_some());
        let mut closed = overlap();
        closed.push(restated());
        assert_eq!(damage(closed), None);
        // A gap in the offsets stays damage even if a state extent follows.
        assert!(damage(vec![run(0, 20, 0), run(22, 25, 0), restated()]).is_some());
    }

    #[test]
    fn a_log_of_another_core_is_cleared_by_known_numbers_of_cores_alone() {
        let is_cleared = |counts: &[(u64, u16)]| {
            let mut chapters = Chapters::default();
            let log = LogId(7);
            chapters.events(log, 1).push(run(0, 2, 0));
            let loss = UnknownLoss {
                core: 1,
                epoch: 2,
                detail: "a loss".into(),
            };
            let counts = counts.iter().copied().collect();
            let logs = assemble(vec![(0, chapters)], &[loss], &counts);
            logs[&log].1.damage.is_none()
        };
        assert!(is_cleared(&[(1, 2), (2, 2)]));
        // If the number of cores changed or is unknown, the log may have moved to the core with the loss.
        for counts in [&[(1, 2), (2, 3)][..], &[(1, 2)], &[(2, 2)], &[]] {
            assert!(!is_cleared(counts), "{counts:?}");
        }
    }
}
