//! Tests of making, reusing and removing files, and of segment names that are already taken.

use std::os::unix::fs::FileExt;

use super::recycling::REMOVAL_STEP_BYTES;
use super::*;
use crate::config::SegmentZeros;
use crate::datadir::{DataDir, SEQUENCE_MAX};
use crate::faults::{FaultEffect, FaultPlan, FaultRule};
use crate::format::is_zero;
use crate::recovery::{ImageSource, Window};
use crate::stats::Shortage;

fn config(data_dir: &Arc<DataDir>, first_seq: u64) -> SegmentPoolConfig {
    SegmentPoolConfig {
        data_dir: Arc::clone(data_dir),
        core: 0,
        core_count: 1,
        segment_bytes: 1 << 20,
        spares: 1,
        refill_below: 1,
        zeros: SegmentZeros::WhileTheyPay,
        reserve_bytes: 0,
        low_space_bytes: 0,
        direct_io: false,
        o_dsync: false,
        first_seq,
        faults: None,
    }
}

/// A `Worker` without its thread, whose core writes over old content and has sealed segment 1.
struct Sealed {
    worker: Worker,
    segment: PathBuf,
    _queues: (Sender<Request>, Receiver<PoolEvent>, Receiver<Fingerprints>),
    _dir: tempfile::TempDir,
}

impl Sealed {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let data_dir = Arc::new(DataDir::open(dir.path()).expect("opens"));
        std::fs::create_dir(data_dir.layout.core(0)).expect("mkdir");
        let (mut worker, requests, events) = Worker::new(config(&data_dir, 2), Box::new(|| {}));
        let (sender, fingerprints) = bounded(QUEUE);
        worker.fingerprints = Some(sender);
        worker.check_free_space();
        worker.replenish();
        let segment = data_dir.layout.segment(0, 1);
        let content = vec![7; 1 << 20];
        std::fs::write(&segment, &content).expect("writes");
        worker.take(Request::Sealed(1, Fingerprints::of_content(&content)));
        Self {
            worker,
            segment,
            _queues: (requests, events, fingerprints),
            _dir: dir,
        }
    }

    fn fingerprints(&self) -> PathBuf {
        self.segment.with_file_name("index-0000000000000001.fxp")
    }

    /// Frees segment 1, and returns the file of the next segment.
    fn free_and_request(&mut self) -> Vec<u8> {
        let worker = &mut self.worker;
        worker.free_segment(&FreeRequest {
            seq: 1,
            record: Vec::new(),
        });
        worker.pending = 1;
        if worker.spares.is_empty() {
            worker.add_spare();
        }
        worker.serve();
        std::fs::read(worker.config.data_dir.layout.segment(0, 2)).expect("reads")
    }
}

#[test]
fn a_freed_file_is_reused_as_it_is_and_no_new_one_is_made_ahead() {
    let mut sealed = Sealed::new();
    let file = sealed.free_and_request();
    assert!(file[4096..1 << 20].iter().all(|byte| *byte == 7));
    let mut window = Window::new(Box::new(ImageSource(file)));
    assert!(is_zero(window.written(4096, 1 << 20)));
    assert!(!sealed.fingerprints().exists());
    assert!(!sealed.worker.has_to_make_spares());
}

/// With two segments ready a core requests no more, and so would never learn that the disk has space again.
#[test]
fn no_second_reserve_segment_is_made_before_the_core_has_received_the_first() {
    let Sealed {
        mut worker,
        _queues: (_requests, events, _fingerprints),
        _dir,
        ..
    } = Sealed::new();
    worker.config.reserve_bytes = u64::MAX;
    worker.pending = 2;
    let gauges = Arc::clone(&worker.gauges);
    let mut segments_after_a_round = || {
        worker.add_spare();
        worker.serve();
        gauges.segments_made.load(Ordering::Relaxed)
    };
    assert_eq!(segments_after_a_round(), 1);
    gauges.needs_reserve.store(true, Ordering::Relaxed);
    assert_eq!(segments_after_a_round(), 1, "not yet received");
    for event in events.try_iter() {
        gauges.note_received(&event);
    }
    assert_eq!(segments_after_a_round(), 1, "the first has met the need");
    gauges.needs_reserve.store(true, Ordering::Relaxed);
    assert_eq!(segments_after_a_round(), 2);
}

#[test]
fn a_file_whose_content_is_in_doubt_is_erased() {
    let doubts: [fn(&mut Sealed) -> io::Result<()>; 4] = [
        |sealed| std::fs::remove_file(sealed.fingerprints()),
        |sealed| {
            File::options()
                .write(true)
                .open(sealed.fingerprints())?
                .write_all_at(b"rot", 999)
        },
        |sealed| File::open(&sealed.segment)?.set_modified(std::time::UNIX_EPOCH),
        |sealed| {
            sealed.worker.fingerprints = None;
            Ok(())
        },
    ];
    for doubt in doubts {
        let mut sealed = Sealed::new();
        doubt(&mut sealed).expect("works");
        assert!(is_zero(&sealed.free_and_request()[4096..]));
    }
}

#[test]
fn a_hard_link_to_a_freed_segment_keeps_its_content() {
    let mut sealed = Sealed::new();
    let copy = sealed.segment.with_file_name("copy");
    std::fs::hard_link(&sealed.segment, &copy).expect("links");
    sealed.free_and_request();
    assert!(std::fs::read(copy).expect("reads") == vec![7; 1 << 20]);
}

#[test]
fn a_quota_is_named_until_a_segment_can_be_created_and_leaves_the_kept_spare() {
    let mut sealed = Sealed::new();
    let worker = &mut sealed.worker;
    std::fs::rename(&sealed.segment, worker.kept_spare()).expect("renames");
    worker.kept_spare_bytes = 1 << 20;
    let rules = vec![FaultRule {
        op: FaultOp::SyncSpare,
        nth: 1,
        count: 1,
        effect: FaultEffect::Error(libc::EDQUOT),
    }];
    worker.faults = Some(FaultState::new(FaultPlan { rules }));
    for expected in [Some(Shortage::Quota), None] {
        worker.add_spare();
        worker.check_free_space();
        assert_eq!(worker.gauges.shortage(), expected);
        assert_eq!(worker.kept_spare().exists(), expected.is_some());
    }
}

#[test]
fn freed_segments_replace_the_held_files_that_were_used() {
    let mut sealed = Sealed::new();
    let worker = &mut sealed.worker;
    let layout = worker.config.data_dir.layout.clone();
    let mut used = Vec::from_iter(layout.reserve_files(0).take(3));
    used.insert(0, layout.spare_list(0));
    for path in &used {
        std::fs::remove_file(path).expect("removes");
    }
    for (seq, path) in (1..).zip(&used) {
        std::fs::write(layout.segment(0, seq), vec![7; 1 << 20]).expect("writes");
        let record = Vec::new();
        worker.free_segment(&FreeRequest { seq, record });
        assert!(own_bytes(path) >= 64 << 10, "{path:?}");
        assert!(is_zero(&std::fs::read(path).expect("reads")));
    }
}

#[test]
fn a_file_is_removed_in_steps_unless_somebody_else_has_it() {
    for (is_open, is_linked, steps) in [(false, false, 3), (true, false, 0), (false, true, 0)] {
        let mut sealed = Sealed::new();
        let file = File::create(&sealed.segment).expect("creates");
        file.set_len(4 * REMOVAL_STEP_BYTES).expect("grows");
        let _reader = is_open.then_some(file);
        if is_linked {
            std::fs::hard_link(&sealed.segment, sealed.segment.with_file_name("copy"))
                .expect("links");
        }
        sealed
            .worker
            .remove_in_steps(&sealed.segment)
            .expect("removes");
        assert!(!sealed.segment.exists());
        let cost = sealed.worker.gauges.upkeep_cost.load(Ordering::Relaxed);
        assert_eq!(cost, steps * REMOVAL_STEP_BYTES);
    }
}

#[test]
fn a_burst_of_large_commits_leaves_no_spare_without_zeros() {
    let mut sealed = Sealed::new();
    let worker = &mut sealed.worker;
    assert!(worker.has_to_make_spares());
    worker.gauges.commits.store(1, Ordering::Relaxed);
    worker
        .gauges
        .committed_bytes
        .store(1 << 20, Ordering::Relaxed);
    let later = Instant::now() + Duration::from_secs(3600);
    worker.meter.commit_bytes(later, &worker.gauges);
    assert!(!worker.has_to_make_spares());
    worker.meter.commit_bytes(later + TICK, &worker.gauges);
    assert!(worker.has_to_make_spares());
}

#[test]
fn refilling_starts_below_the_threshold_and_stops_when_full() {
    let mut refill = Refill::new(2, 4);
    let seen: Vec<bool> = [0, 3, 4, 3, 2, 1, 2, 3, 4, 3]
        .into_iter()
        .map(|have| refill.wants(have))
        .collect();
    assert_eq!(
        seen,
        [
            true, true, false, false, false, true, true, true, false, false
        ]
    );
    let mut one = Refill::new(0, 1);
    assert!(one.wants(0) && !one.wants(1) && one.wants(0));
}

#[test]
fn an_existing_file_with_a_segments_name_fails_the_core_log_and_is_kept() {
    for first_seq in [1, SEQUENCE_MAX + 1] {
        let dir = tempfile::tempdir().expect("tempdir");
        let data_dir = Arc::new(DataDir::open(dir.path()).expect("opens"));
        let taken = data_dir.layout.segment(0, 1);
        std::fs::create_dir(data_dir.layout.core(0)).expect("mkdir");
        std::fs::write(&taken, b"records").expect("writes");
        let config = config(&data_dir, first_seq);
        let (mut worker, _, events) = Worker::new(config, Box::new(|| {}));
        worker.add_spare();
        worker.pending = 1;
        worker.hand_over();
        assert!(matches!(events.try_recv(), Ok(PoolEvent::Failed(_))));
        assert!(worker.stopped);
        assert_eq!(std::fs::read(&taken).expect("reads"), b"records");
        let left = std::fs::read_dir(data_dir.layout.core(0)).expect("lists");
        assert_eq!(left.count(), 1);
    }
}
