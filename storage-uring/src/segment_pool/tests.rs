//! Tests of refilling spares, and of segment names that are already taken.

use super::*;
use crate::config::SegmentZeros;
use crate::datadir::{DataDir, SEQUENCE_MAX};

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

#[test]
fn only_a_lasting_bulk_load_or_a_shortage_leaves_spares_without_zeros() {
    let dir = tempfile::tempdir().expect("tempdir");
    let data_dir = Arc::new(DataDir::open(dir.path()).expect("opens"));
    let (mut worker, ..) = Worker::new(config(&data_dir, 1), Box::new(|| {}));
    let mut now = Instant::now();
    // Each row commits one segment's bytes.
    for (commits, pending, is_allocated) in [
        (256, 0, false),
        (256, 0, false),
        (1, 0, false),
        (1, 0, true),
        (256, 0, false),
        (1, 1, true),
    ] {
        worker.gauges.commits.fetch_add(commits, Ordering::Relaxed);
        worker
            .gauges
            .committed_bytes
            .fetch_add(1 << 20, Ordering::Relaxed);
        worker.pending = pending;
        now += Duration::from_secs(1);
        assert_eq!(
            worker.situation(now).step() == fill::FillStep::Allocate,
            is_allocated
        );
    }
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
        [true, true, false, false, false, true, true, true, false, false]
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
