//! What recovery's scan of the segments learns about each log.
//!
//! A log's records may lie in several core directories, because the number of cores may change between runs. Within one
//! boot epoch a log lives on one core, so its parts (*chapters*) are ordered by that epoch. A *loss* is missing or
//! unreadable data whose logs are unknown.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use super::repair::corrupt_records;
use crate::format::Place;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::index::LogIndex;
use crate::machine::control::{Change, Restated};
use crate::name::{LogId, LogName};
use crate::offsets::Offsets;
use crate::segment_index::Span;

/// Records of one log with consecutive offsets and no event between them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Run {
    pub first: u64,
    pub end: u64,
    pub generation: u64,
    /// Number of events that the log had before these records.
    pub changes: u32,
    pub index: LogIndex,
}

/// An extent with a readable header and a damaged body.
#[derive(Debug, Clone)]
pub(crate) struct DamagedExtent {
    /// The offsets that the extent concerns.
    pub offsets: Range<u64>,
    /// Those of its records that cannot be read and have no patch; `None` if the extent is not in the log's index.
    pub corrupt: Option<Offsets>,
    pub detail: Arc<str>,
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
    /// As `Suspect`, but a log that had data there has a later state extent, so the log's end is not in doubt.
    RestatedLoss,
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
            | ScanEvent::RestatedLoss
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
    /// A running broker has freed or rewritten segments since they were listed; see [`super::running`].
    pub is_overtaken: bool,
    /// The newest loss that cannot be attributed to a log: its epoch, and the event for logs of that epoch.
    unknown_loss: Option<(u64, ScanEvent)>,
}

impl Chapters {
    pub(super) fn events(&mut self, log: LogId, epoch: u64) -> &mut Vec<ScanEvent> {
        let chapters = self.logs.entry(log).or_default();
        if chapters.last().is_none_or(|chapter| chapter.epoch != epoch) {
            // Suspect the log if the scan has already found a loss in this epoch: the lost data may include earlier
            // extents of this log.
            let lost = self.unknown_loss.as_ref().filter(|(at, _)| *at == epoch);
            let events = lost.map(|(_, event)| event.clone());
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
    pub(crate) fn on_unknown_loss(&mut self, loss: &UnknownLoss) {
        let epoch = loss.epoch;
        self.unknown_loss = Some((epoch, loss.event()));
        for chapters in self.logs.values_mut() {
            if let Some(last) = chapters.last_mut().filter(|chapter| chapter.epoch == epoch) {
                last.events.push(loss.event());
            }
        }
    }
}

fn on_records(events: &mut Vec<ScanEvent>, span: &Span, place: Place) {
    if span.prev == Place::PATCH {
        return events.push(ScanEvent::Patch(*span, place));
    }
    if let Some(ScanEvent::Run(run)) = events.last_mut()
        && run.end == span.first_offset
        && run.changes == span.changes
    {
        run.index.on_span(span, place);
        run.end = span.end_offset();
        run.generation = run.generation.max(span.generation);
        return;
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

/// Lost data that cannot be attributed to a log, with the core directory and epoch that wrote it.
pub(crate) struct UnknownLoss {
    pub core: u16,
    pub epoch: u64,
    /// See [`super::restated`].
    pub is_restated: bool,
    pub detail: Arc<str>,
}

impl UnknownLoss {
    pub(super) fn event(&self) -> ScanEvent {
        if self.is_restated {
            ScanEvent::RestatedLoss
        } else {
            ScanEvent::Suspect(Arc::clone(&self.detail))
        }
    }
}
