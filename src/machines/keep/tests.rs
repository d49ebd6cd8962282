use super::*;

const LIMIT: u64 = 1 << 20;
const SAFE: GroupLogEnds = [0, 0];

fn settings(groups: &[&str]) -> QueueSettings {
    QueueSettings {
        keep_for: names(groups),
        max_backlog_bytes: Some(LIMIT),
        ..QueueSettings::default()
    }
}

fn names(groups: &[&str]) -> BTreeSet<String> {
    groups.iter().map(|group| group.to_string()).collect()
}

fn at(group: &str, offset: u64) -> Unfinished {
    Unfinished {
        group: group.into(),
        offset,
        cause: Cause::NotAcked,
    }
}

/// A keeper for the group `a`, and a log that lies in one segment.
struct Rig {
    keeper: Keeper,
    sizes: Vec<usize>,
    reads: u32,
}

impl Rig {
    fn inheriting(sizes: Vec<usize>) -> Self {
        let mut rig = Self {
            keeper: Keeper::default(),
            sizes,
            reads: 0,
        };
        rig.configure(1, &["a"], &[]);
        rig
    }

    fn configure(&mut self, generation: u64, groups: &[&str], removed: &[&str]) {
        let (generation, tail) = (Generation(generation), self.sizes.len() as u64);
        self.keeper
            .configure(generation, &settings(groups), &names(removed), tail);
    }

    fn place(&mut self, groups: &[Unfinished]) {
        self.keeper.on_positions(groups, SAFE, SAFE);
    }

    fn append(&mut self, sizes: &[usize]) {
        let first_offset = self.sizes.len() as u64;
        self.keeper.on_appended(first_offset, sizes.iter().copied());
        self.sizes.extend(sizes);
    }

    fn exact_from(&self, offset: u64) -> u64 {
        let sizes = self.sizes[offset as usize..].iter();
        sizes.map(|size| *size as u64 + RECORD_OVERHEAD_BYTES).sum()
    }

    fn stored(&self) -> impl Fn(u64) -> u64 + use<> {
        let whole = self.exact_from(0);
        move |_| whole
    }

    fn finish_read(&mut self, from: u64, records: usize) {
        let sizes = self.sizes[from as usize..].iter().take(records);
        self.keeper.on_read(Some((from, sizes.copied())));
        self.reads += 1;
    }

    fn measure(&mut self) {
        while let Some(from) = self.keeper.poll_read(self.stored()) {
            self.finish_read(from, 100);
        }
    }

    fn admit(&self) -> Admission<'_> {
        self.keeper.admit(self.stored())
    }

    fn is_full(&self) -> bool {
        matches!(self.admit(), Admission::Refuse(_))
    }
}

#[test]
fn the_hold_rises_only_once_the_positions_behind_it_are_acknowledged() {
    let mut keeper = Rig::inheriting(Vec::new()).keeper;
    keeper.on_positions(&[at("a", 10)], [5, 2], [5, 1]);
    assert_eq!(keeper.hold(), 0);
    keeper.on_positions(&[at("a", 20)], [9, 2], [5, 2]);
    assert_eq!(keeper.hold(), 10);
    keeper.on_positions(&[at("a", 15)], [10, 2], [9, 2]);
    assert_eq!(keeper.hold(), 15);
}

#[test]
fn a_rewind_a_new_group_and_a_new_generation_hold_everything_at_once() {
    let changes: [fn(&mut Rig); 3] = [
        |rig| rig.keeper.hold_everything(),
        |rig| rig.configure(1, &["a", "b"], &[]),
        |rig| rig.configure(3, &["a"], &[]),
    ];
    for change in changes {
        let mut rig = Rig::inheriting(Vec::new());
        rig.place(&[at("a", 10)]);
        rig.keeper.on_positions(&[at("a", 20)], [1, 0], SAFE);
        rig.configure(1, &["a"], &[]);
        assert_eq!(rig.keeper.hold(), 10);
        change(&mut rig);
        assert_eq!((rig.keeper.hold(), rig.keeper.highest_hold()), (0, 10));
        assert_eq!(rig.keeper.on_follower_start(5), None);
        rig.keeper.on_positions(&[at("a", 30)], [2, 0], [1, 0]);
        assert_eq!(rig.keeper.hold(), 0, "the release of before is forgotten");
        rig.keeper.on_settled();
        assert_eq!(rig.keeper.highest_hold(), 0);
    }
}

#[test]
fn a_follower_may_lack_only_finished_records_which_the_leader_then_hides() {
    let mut rig = Rig::inheriting(Vec::new());
    let new = Unfinished {
        cause: Cause::NeverPolled,
        ..at("b", 0)
    };
    rig.place(&[at("a", 200), new]);
    assert_eq!(rig.keeper.on_follower_start(201), Some(false));
    assert_eq!(rig.keeper.start(), 0);
    assert_eq!(rig.keeper.on_follower_start(200), Some(true));
    assert_eq!(rig.keeper.on_follower_start(100), Some(true));
    assert_eq!(rig.keeper.start(), 200);
    rig.configure(3, &["a"], &[]);
    assert_eq!(rig.keeper.start(), 0);
}

#[test]
fn a_removed_group_holds_records_but_refuses_no_publish() {
    let mut rig = Rig::inheriting(Vec::new());
    rig.append(&[1000; 2000]);
    let groups = [at("a", 1990), at("b", 0)];
    rig.configure(1, &["a", "b"], &[]);
    rig.place(&groups);
    assert_eq!(rig.admit(), Admission::Refuse(&groups[1]));
    rig.configure(1, &["a", "b"], &["b"]);
    rig.place(&groups);
    assert!(rig.keeper.has_room());
    assert_eq!(rig.keeper.hold(), 0);
}

#[test]
fn an_inherited_backlog_is_read_before_anything_is_refused() {
    for (first, is_full) in [(5980, false), (5000, false), (4950, true), (0, true)] {
        let mut rig = Rig::inheriting(vec![1000; 6000]);
        assert_eq!(rig.admit(), Admission::Wait);
        rig.place(&[at("a", first)]);
        assert_eq!(rig.keeper.poll_read(rig.stored()), Some(first));
        assert_eq!(rig.admit(), Admission::Wait);
        rig.finish_read(first, 100);
        rig.measure();
        assert_eq!(rig.is_full(), is_full, "from {first}");
        assert!(rig.reads <= 11, "the limit bounds the reads");
        if !is_full {
            let backlog = rig.keeper.backlog_bytes(rig.stored());
            assert_eq!(backlog, Some(rig.exact_from(first)));
        }
    }
}

#[test]
fn publishes_wait_neither_for_a_long_measurement_nor_for_a_failed_one() {
    let mut rig = Rig::inheriting(vec![1000; 6000]);
    rig.place(&[at("a", 0)]);
    for _ in 0..AWAITED_BYTES / LEAST_READ_BYTES {
        let from = rig.keeper.poll_read(rig.stored()).unwrap();
        assert_eq!(rig.admit(), Admission::Wait);
        rig.finish_read(from, 1);
    }
    assert!(rig.keeper.poll_read(rig.stored()).is_some());
    assert_eq!(rig.admit(), Admission::Take);
    rig.keeper.on_read(None::<(u64, std::iter::Empty<usize>)>);
    assert_eq!(rig.keeper.poll_read(rig.stored()), None);
    rig.keeper.on_tick();
    rig.measure();
    assert!(rig.is_full());

    rig.place(&[at("a", 3000)]);
    assert!(rig.keeper.poll_read(rig.stored()).is_some());
    assert_eq!(rig.admit(), Admission::Wait, "this is a new measurement");
}

#[test]
fn a_backlog_far_below_its_limit_is_not_read_to_its_end() {
    let mut rig = Rig::inheriting(vec![10; 10_000]);
    rig.place(&[at("a", 0)]);
    rig.measure();
    assert_eq!((rig.reads, rig.admit()), (32, Admission::Take));
}

#[test]
fn a_change_of_the_limit_reads_again_only_if_it_needs_finer_points() {
    for (limit, reads_again) in [(2 * LIMIT, false), (LIMIT / 2, false), (LIMIT / 4, true)] {
        let mut rig = Rig::inheriting(Vec::new());
        rig.append(&[1000; 2100]);
        rig.place(&[at("a", 0)]);
        let mut settings = settings(&["a"]);
        settings.max_backlog_bytes = Some(limit);
        rig.keeper
            .configure(Generation(1), &settings, &names(&[]), 2100);
        rig.measure();
        assert_eq!((rig.reads > 0, rig.is_full()), (reads_again, true));
    }
}

#[test]
fn a_few_records_between_two_points_are_reported() {
    let mut rig = Rig::inheriting(Vec::new());
    rig.append(&[10; 20]);
    rig.place(&[at("a", 11)]);
    assert_eq!(rig.keeper.backlog_bytes(rig.stored()), Some(9 * 26));
}

#[test]
fn records_that_were_taken_back_do_not_count() {
    let mut rig = Rig::inheriting(Vec::new());
    rig.append(&[10, 2 << 20]);
    rig.place(&[at("a", 0)]);
    assert!(rig.is_full());
    rig.sizes.pop();
    rig.keeper.on_tail(1);
    rig.measure();
    assert!(rig.keeper.has_room());
}

#[test]
fn every_history_is_refused_within_a_hundredth_of_the_limit() {
    for seed in 0..40 {
        let mut random = storage_uring::sim::Rng(seed);
        let mut rig = Rig::inheriting(Vec::new());
        let mut first = 0;
        for _ in 0..300 {
            let tail = rig.sizes.len() as u64;
            match random.below(20) {
                0 => rig = Rig::inheriting(rig.sizes),
                1 => first = random.below(tail + 1),
                2..8 => first += random.below(tail - first + 1),
                _ => {
                    let most = [10, 2_000, 100_000][random.below(3) as usize];
                    let sizes = (0..random.below(40)).map(|_| 0);
                    let sizes = Vec::from_iter(sizes.map(|_| random.below(most) as usize));
                    rig.append(&sizes);
                }
            }
            rig.place(&[at("a", first)]);
            let exact = rig.exact_from(first);
            assert!(!rig.is_full() || exact >= LIMIT, "seed {seed}: unread");
            rig.measure();
            assert!(!rig.is_full() || exact >= LIMIT, "seed {seed}");
            assert!(rig.is_full() || exact < LIMIT + LIMIT / 100, "seed {seed}");
            assert!(rig.keeper.limit.as_ref().unwrap().meter.points() < 1100);
        }
    }
}
