use super::*;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::index::LogIndex;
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
        chapters.on_unknown_loss(&UnknownLoss {
            core: 0,
            epoch: is_lost_in,
            is_restated: false,
            detail: "a lost group".into(),
        });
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
            is_restated: false,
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
