//! The state that all simulated brokers share: time, randomness, the network, the catalog and the
//! checker.

use std::collections::BTreeMap;
use std::time::Duration;

use super::catalog::SimCatalog;
use super::check::Judge;
use super::consumers::Consumers;
use super::core::CoreInput;
use super::faults::DiskCrash;
use super::network::{Network, NetworkEvent};
use super::operator::Replacement;
use super::queue::Queue;
use super::random::{Choices, Random};
use super::subscribers::SubscriberEvent;
use super::trace::Trace;

/// Identifies one core of one process of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CoreAt {
    pub node: usize,
    pub core: usize,
    /// Rises with each start of the process. Events for an earlier incarnation are dropped.
    pub incarnation: u32,
}

/// An event in the simulator's queue.
#[derive(Debug)]
pub(crate) enum Event {
    Network(NetworkEvent),
    Core {
        at: CoreAt,
        input: CoreInput,
    },
    /// A new catalog file arrives on a broker's disk.
    FileArrives {
        node: usize,
        version: usize,
    },
    /// A broker reads its catalog file.
    ReadFile {
        node: usize,
        incarnation: u32,
    },
    /// A client sends its next request.
    Request,
    /// A member of a consumer group sends its next request.
    GroupRequest,
    Subscriber(SubscriberEvent),
    /// The next random fault is injected.
    Strike,
    Restart {
        node: usize,
    },
    Resume {
        node: usize,
    },
    /// A broker's slow network, slow disk or full disk returns to normal.
    Mend {
        node: usize,
    },
    Operator,
    MoveOn {
        shard: usize,
    },
    StopLeader(Replacement),
    /// An invalid catalog file is on a broker's disk for a moment.
    WrongFile {
        node: usize,
    },
    /// The next step of the script that reproduces the leader changes of figure 8 in the Raft paper.
    FigureEight,
    Promote(Replacement),
    /// The operator restarts a broker whose disk has failed.
    RestartFailed {
        node: usize,
        incarnation: u32,
    },
    /// A final write to every log, so that idle followers truncate stale records and catch up.
    LastWords,
    /// Fault injection stops.
    Heal,
    /// Periodic: the simulated operator repairs halted replicas. Then a random shard may suffer a new fault, such as a
    /// lost disk.
    Incident,
    Etcd(super::etcd::EtcdEvent),
}

felix_uring_protocol::named_enum! {
    /// The kinds of fault and operator action that a run counts.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Fault {
        DialFailed = "dial_failed",
        DropConnection = "drop_connection",
        ResetMidFrame = "reset_mid_frame",
        SplitFrame = "split_frame",
        Stall = "stall",
        OneWayCut = "one_way_cut",
        TwoWayCut = "two_way_cut",
        UnknownKind = "unknown_kind",
        DamagedBatch = "damaged_batch",
        LateDuplicate = "late_duplicate",
        Contradiction = "contradiction",
        FalseConflict = "false_conflict",
        FalseRefusal = "false_refusal",
        FalseRedirect = "false_redirect",
        OldFile = "old_file",
        FullLane = "full_lane",
        Shedding = "shedding",
        BadCredential = "bad_credential",
        Crash = "crash",
        CrashAtWrite = "crash_at_write",
        CrashAtSync = "crash_at_sync",
        ShortWrite = "short_write",
        FailedSync = "failed_sync",
        SlowDisk = "slow_disk",
        FullDisk = "full_disk",
        Pause = "pause",
        SlowPeer = "slow_peer",
        ClockStep = "clock_step",
        StaleView = "stale_view",
        ShardMoved = "shard_moved",
        LeaderIsolated = "leader_isolated",
        MoveBegun = "move_begun",
        MoveSwitched = "move_switched",
        LeaderReplaced = "leader_replaced",
        GenerationRaised = "generation_raised",
        RaisedBase = "raised_base",
        FigureEight = "figure_eight",
        /// The scripted leader changes of the Raft paper's figure 8 reached their last promotion.
        FigureEightEnded = "figure_eight_ended",
        DamagedCopy = "damaged_copy",
        WrongFile = "wrong_file",
        DiskLost = "disk_lost",
        DiskRestored = "disk_restored",
        CarelessPromotion = "careless_promotion",
        ClonedLeader = "cloned_leader",
        LateStoreRequest = "late_store_request",
        RepeatedStoreRequest = "repeated_store_request",
        StoreAnswerLost = "store_answer_lost",
        StoreOutage = "store_outage",
        CutFromStore = "cut_from_store",
        StoreFull = "store_full",
        StoreCompacted = "store_compacted",
        SilentWatch = "silent_watch",
        SecondPlanner = "second_planner",
        OrderlyStop = "orderly_stop",
        Drain = "drain",
        ReplicasChanged = "replicas_changed",
    }
    pub const fn name;
}

/// The cluster size, workload and fault rates of this run, drawn from the seed.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub nodes: usize,
    pub cores: usize,
    pub requests: usize,
    /// Virtual microseconds between requests, on average.
    pub request_gap_us: u64,
    pub strikes: usize,
    pub strike_gap_us: u64,
    pub moves: usize,
    pub group_requests: usize,
    /// Whether this run directs extra requests and leader changes at the catalog's first cache shard.
    pub prefers_cache: bool,
    pub stall_per_mille: u64,
    pub dial_fails_per_mille: u64,
    pub shed_per_mille: u64,
    pub bad_credential_per_mille: u64,
    pub stale_view_per_mille: u64,
    pub lane_capacity: usize,
    /// Which brokers act as an old release, whose forwards cannot carry the client's token.
    pub legacy_nodes: Vec<bool>,
    pub sync_us: u64,
}

/// The simulator state that all brokers share, and that survives their crashes.
#[derive(Debug)]
pub(crate) struct Env {
    pub now_us: u64,
    pub queue: Queue<Event>,
    pub random: Random,
    pub network: Network,
    pub catalog: SimCatalog,
    pub judge: Judge,
    pub trace: Trace,
    pub consumers: Consumers,
    pub(super) etcd: super::etcd::Etcd,
    pub(super) ageing: super::ageing::Ageing,
    /// `None` in a run without work queues.
    pub(super) work_queues: Option<super::work_queues::WorkQueues>,
    pub(super) guards: super::guards::Guards,
    pub(super) habits: super::habits::Habits,
    pub(super) tenancy: super::tenancy::Tenancy,
    pub(super) wiretap: super::scenarios::Wiretap,
    /// Whether brokers start with limits at which a short stream gets checkpoints.
    pub(super) has_checkpoints: bool,
    /// `Some` if brokers draw settings from the whole range that `serve` accepts.
    pub(super) extreme_settings: Option<Choices>,
    /// The `replica-linger-ms` with which brokers start.
    pub(super) replica_linger: Duration,
    /// `None` if the switches and the remaining settings keep their usual values.
    pub(super) other_settings: Option<Choices>,
    /// `None` if the clients count as few, so that no write waits for another.
    pub(super) shared_commits: Option<Choices>,
    /// Whether another client publishes to every other shard.
    pub(super) has_second_publisher: bool,
    /// Whether housekeeping visits one shard in a turn.
    pub(super) has_small_slices: bool,
    pub plan: Plan,
    pub faults: BTreeMap<Fault, u64>,
    /// The current incarnation of each broker; `None` while it is down.
    pub incarnation: Vec<Option<u32>>,
    /// Factor on each broker's network latency; normally 1.
    pub slow_factor: Vec<u64>,
    pub disk_factor: Vec<u64>,
    pub disk_is_full: Vec<bool>,
    /// The fault with which each broker's next commit group fails, if any.
    pub next_group_fails: Vec<Option<Fault>>,
    /// For each broker, a planned crash: after how many commit groups, and at which point of the
    /// write.
    pub disk_crash: Vec<Option<(u64, DiskCrash)>>,
    /// How often each broker has been started.
    pub lives: Vec<u32>,
    /// Messages in each cross-core queue, by (node, sending core, receiving core).
    pub lane_load: BTreeMap<(usize, usize, usize), usize>,
    /// When the last message in each cross-core queue arrives; keyed like `lane_load`.
    pub lane_ready_us: BTreeMap<(usize, usize, usize), u64>,
    /// The sum of the jumps of each broker's wall clock so far, in microseconds.
    pub wall_offset_us: Vec<i64>,
    /// False once faults have stopped.
    pub may_inject: bool,
    /// The broker to crash once its core has handled the current `CoreInput`, as planned in `disk_crash`.
    pub crash_wanted: Option<usize>,
}

impl Env {
    /// The core of `node` that owns the shard.
    pub(crate) fn core_of(&self, node: usize, shard: usize) -> usize {
        felix_uring_catalog::core_of(&self.catalog.shards[shard].id, self.cores(node) as u16)
            .0
            .into()
    }

    pub(crate) fn cores(&self, node: usize) -> usize {
        self.network.cores[node]
    }

    pub(crate) fn count_fault(&mut self, fault: Fault) {
        *self.faults.entry(fault).or_default() += 1;
    }

    /// Draws whether a fault happens now, and counts it.
    pub(super) fn injects(&mut self, fault: Fault, per_mille: u64) -> bool {
        let happens = self.may_inject && self.random.faults.chance(per_mille);
        if happens {
            self.count_fault(fault);
        }
        happens
    }

    pub(super) fn schedule(&mut self, after_us: u64, event: Event) {
        self.queue.push(self.now_us + after_us, event);
    }

    /// Schedules `input` to reach the core `at` after `after_us` of virtual time.
    pub(crate) fn schedule_input(&mut self, after_us: u64, at: CoreAt, input: CoreInput) {
        self.schedule(after_us, Event::Core { at, input });
    }

    /// A broker's wall clock, microseconds since 1970.
    pub(crate) fn wall_us(&self, node: usize) -> u64 {
        const START_US: u64 = 1_700_000_000_000_000;
        (START_US + self.now_us).saturating_add_signed(self.wall_offset_us[node])
    }

    pub(crate) fn note(&self, line: impl FnOnce() -> String) {
        self.trace.note(self.now_us, line);
    }
}
