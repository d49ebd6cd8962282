//! What the admin listener knows: holds on readiness, snapshots, metrics.
//!
//! Small mutexes, taken by control threads and by a core about once a second; a poisoned one is
//! read anyway, because the data behind it is only ever replaced whole.

pub(super) mod catch_up;
pub(super) mod pools;
mod status;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::planner::HeldBack;
use felix_uring_catalog::guard::{PeerDirectories, Progress};
use felix_uring_protocol::ids::{Generation, ShardId};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::backlog::BacklogInquiry;
use super::inquiries::Inquiries;
use super::lag::{CoreSizes, FollowerLag, Inquiry, LagInquiry};
use super::space::ShortDisk;
use super::status::{CatalogStatus, ClientCertificate, DataDir, EtcdStatus};
use super::{CatalogSnapshot, CorePace, CoreSnapshot, MemberSnapshot, ShardFailure};
use crate::metrics::MetricsHub;

/// A core that has published and then stays silent this long makes `/live` answer 503.
pub(crate) const LIVE_SILENCE: Duration = Duration::from_secs(30);

/// Cores publish every second. One that is silent this long is stuck, and its shards time out.
const READY_SILENCE: Duration = Duration::from_secs(3);

/// The hold every process starts with; released by whoever knows that the broker serves.
const START: &str = "start";

/// What does not change while the process runs.
#[derive(Debug, Clone, Default)]
pub struct NodeInfo {
    pub node_id: String,
    pub version: String,
    pub cores: usize,
    pub client_addr: String,
    pub internal_addr: String,
    pub data_dir: String,
    /// The effective configuration, secrets removed.
    pub config: Value,
}

/// Whether the broker takes work, and if not why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// Reasons in the order of their names; never empty.
    NotReady(Vec<String>),
    Draining,
}

#[derive(Debug)]
struct Published {
    at: Instant,
    snapshot: CoreSnapshot,
    followers: Vec<FollowerLag>,
}

/// Where the cores write.
#[derive(Debug)]
pub struct DiskLayout {
    /// Each data directory with its cores.
    pub dirs: Vec<(std::path::PathBuf, Vec<usize>)>,
    /// With less free space no segment is made.
    pub min_free_bytes: u64,
}

/// Shared by the cores (rarely), the control threads and the admin listener.
#[derive(Debug)]
pub struct SharedState {
    info: NodeInfo,
    metrics: MetricsHub,
    started: Instant,
    holds: Mutex<BTreeMap<String, String>>,
    draining: AtomicBool,
    pub(crate) stopping_cores: super::stop::StoppingCores,
    pub(crate) catch_up: catch_up::SharedCatchUp,
    pub(crate) client_pools: pools::ClientPools,
    catalog_wanted: AtomicBool,
    lookup_wanted: AtomicBool,
    certificate_expiry: Mutex<Vec<(&'static str, i64)>>,
    client_certificate: Mutex<Option<ClientCertificate>>,
    cores: Vec<Mutex<Option<Published>>>,
    catalog: Mutex<Option<CatalogSnapshot>>,
    member: Mutex<Option<MemberSnapshot>>,
    held_back: Mutex<Vec<HeldBack>>,
    pub notices: super::notices::Notices,
    pub routing: super::routing::Routing,
    inquiries: Mutex<Inquiries>,
    lag: Mutex<LagInquiry>,
    backlog: Mutex<BacklogInquiry>,
    sizes: Mutex<Inquiry<CoreSizes>>,
    logs: Mutex<Inquiry<Vec<(String, Value)>>>,
    pub usage: super::usage::Usage,
    pub(crate) groups: super::groups::GroupDirectory,
    /// The revision of the catalog that each core serves.
    served: Vec<AtomicU64>,
    /// The revision of the copy of etcd's catalog in the data directory; 0 without one.
    saved: AtomicU64,
    /// By core, whether it has no room left for publishes.
    pub(crate) is_full: Vec<AtomicBool>,
    /// By core, why it can create no segment.
    short_disks: Vec<Mutex<Option<Arc<ShortDisk>>>>,
    paces: Vec<CorePace>,
    /// By core, about how many client connections it has.
    pub client_counts: Arc<[AtomicU32]>,
    pub disks: OnceLock<DiskLayout>,
    /// By core, the CPU that it belongs on.
    pub cpus: OnceLock<Vec<usize>>,
    pub agreement: Arc<super::SharedAgreement>,
    accepted: Mutex<HashMap<ShardId, Generation>>,
    peer_directories: Mutex<PeerDirectories>,
    restored: Mutex<BTreeSet<ShardId>>,
}

impl SharedState {
    /// Not ready until [`SharedState::release_start`].
    pub fn new(info: NodeInfo, metrics: MetricsHub) -> Arc<Self> {
        let cores = (0..info.cores).map(|_| Mutex::new(None)).collect();
        let holds = BTreeMap::from([(START.to_string(), "the broker is starting".to_string())]);
        Arc::new(Self {
            sizes: Mutex::default(),
            logs: Mutex::default(),
            usage: Default::default(),
            groups: Default::default(),
            saved: AtomicU64::new(0),
            served: (0..info.cores).map(|_| AtomicU64::new(0)).collect(),
            is_full: (0..info.cores).map(|_| AtomicBool::new(false)).collect(),
            short_disks: (0..info.cores).map(|_| Mutex::default()).collect(),
            client_counts: (0..info.cores).map(|_| AtomicU32::new(0)).collect(),
            paces: (0..info.cores).map(|_| CorePace::default()).collect(),
            info,
            metrics,
            started: Instant::now(),
            holds: Mutex::new(holds),
            draining: AtomicBool::new(false),
            stopping_cores: Default::default(),
            catch_up: Default::default(),
            client_pools: Default::default(),
            catalog_wanted: AtomicBool::new(false),
            lookup_wanted: AtomicBool::new(false),
            certificate_expiry: Mutex::default(),
            client_certificate: Mutex::default(),
            cores,
            catalog: Mutex::new(None),
            member: Mutex::new(None),
            held_back: Mutex::default(),
            notices: Default::default(),
            routing: Default::default(),
            inquiries: Mutex::default(),
            lag: Mutex::default(),
            backlog: Mutex::default(),
            disks: OnceLock::new(),
            cpus: OnceLock::new(),
            agreement: Arc::default(),
            accepted: Mutex::new(HashMap::new()),
            peer_directories: Mutex::default(),
            restored: Mutex::default(),
        })
    }

    pub fn info(&self) -> &NodeInfo {
        &self.info
    }

    pub fn metrics(&self) -> &MetricsHub {
        &self.metrics
    }

    /// Keeps `/ready` at 503 with `why` until [`SharedState::release`] of the same name.
    pub fn hold(&self, name: &str, why: &str) {
        self.holds.lock().insert(name.to_string(), why.to_string());
    }

    pub fn release(&self, name: &str) {
        self.holds.lock().remove(name);
    }

    /// Ends the hold every process starts with.
    pub fn release_start(&self) {
        self.release(START);
    }

    /// From here on `/ready` answers 503; there is no way back.
    pub fn start_draining(&self) {
        self.draining.store(true, Ordering::Release);
    }

    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// A core found another broker than the catalog says at some address: the catalog is to be read
    /// again, without waiting for the next look at it.
    pub(crate) fn ask_for_catalog(&self) {
        self.catalog_wanted.store(true, Ordering::Release);
    }

    /// Whether `SharedState::ask_for_catalog` was called since the last time.
    pub fn take_catalog_request(&self) -> bool {
        self.catalog_wanted.swap(false, Ordering::AcqRel)
    }

    /// A dial has failed: the names of peers are to be resolved again soon.
    pub(crate) fn request_lookup(&self) {
        self.lookup_wanted.store(true, Ordering::Release);
    }

    pub fn take_lookup_request(&self) -> bool {
        self.lookup_wanted.swap(false, Ordering::AcqRel)
    }

    /// Seconds left, by the use of the certificate.
    pub fn publish_certificate_expiry(&self, remaining_s: Vec<(&'static str, i64)>) {
        *self.certificate_expiry.lock() = remaining_s;
    }

    pub fn certificate_expiry(&self) -> Vec<(&'static str, i64)> {
        self.certificate_expiry.lock().clone()
    }

    /// Describes the certificate that clients are shown, for `/status`.
    pub fn publish_client_certificate(&self, description: ClientCertificate) {
        *self.client_certificate.lock() = Some(description);
    }

    pub fn client_certificate(&self) -> Option<ClientCertificate> {
        self.client_certificate.lock().clone()
    }

    /// Replaces what is known of core `index`; a core that does not exist is a bug of the caller
    /// and is ignored here, where nothing could be done about it.
    pub fn publish_core(&self, index: usize, snapshot: CoreSnapshot) {
        self.publish_with_followers(index, Instant::now(), snapshot, Vec::new());
    }

    /// `at` is when the oldest part of the snapshot was taken.
    pub(crate) fn publish_with_followers(
        &self,
        index: usize,
        at: Instant,
        snapshot: CoreSnapshot,
        followers: Vec<FollowerLag>,
    ) {
        if let Some(slot) = self.cores.get(index) {
            *slot.lock() = Some(Published {
                at,
                snapshot,
                followers,
            });
        }
    }

    /// What the cores have last reported in [`ReplicationSnapshot::progress`](super::ReplicationSnapshot::progress).
    pub fn shard_progress(&self) -> HashMap<Arc<ShardId>, Progress> {
        let mut all = HashMap::new();
        for core in &self.cores {
            if let Some(published) = &*core.lock() {
                all.extend(published.snapshot.replication.progress.iter().cloned());
            }
        }
        all
    }

    /// The cores add what peers announce, and the control thread stores it.
    pub fn peer_directories(&self) -> MutexGuard<'_, PeerDirectories> {
        self.peer_directories.lock()
    }

    /// With a catalog file: a restore has begun to write a shard that had no records here.
    pub(crate) fn note_restored(&self, shard: &ShardId) {
        self.restored.lock().insert(shard.clone());
    }

    pub fn take_restored(&self) -> BTreeSet<ShardId> {
        std::mem::take(&mut self.restored.lock())
    }

    pub fn publish_catalog(&self, snapshot: CatalogSnapshot) {
        self.metrics.control().catalog_version.set(snapshot.version);
        *self.catalog.lock() = Some(snapshot);
    }

    /// A log of `shard` has accepted `generation`: no catalog may go below it any more.
    pub fn note_accepted(&self, shard: &ShardId, generation: Generation) {
        let mut accepted = self.accepted.lock();
        match accepted.get_mut(shard) {
            Some(known) => *known = generation.max(*known),
            None => drop(accepted.insert(shard.clone(), generation)),
        }
    }

    /// The highest generation any log of `shard` has accepted, as far as this process knows.
    pub fn accepted(&self, shard: &ShardId) -> Option<Generation> {
        self.accepted.lock().get(shard).copied()
    }

    /// The shard was removed for good.
    pub(crate) fn forget_accepted(&self, shard: &ShardId) {
        self.accepted.lock().remove(shard);
    }

    pub fn all_accepted(&self) -> HashMap<ShardId, Generation> {
        self.accepted.lock().clone()
    }

    pub fn publish_member(&self, snapshot: MemberSnapshot) {
        *self.member.lock() = Some(snapshot);
    }

    /// On the planner: the brokers that wait to lead their shards again.
    pub fn publish_held_back(&self, brokers: &[HeldBack]) {
        brokers.clone_into(&mut self.held_back.lock());
    }

    fn catalog_status(&self) -> Option<CatalogStatus> {
        let in_use = self.catalog.lock().clone();
        let member = self.member.lock().clone();
        let etcd = member.map(|member| EtcdStatus {
            member,
            held_back: self.held_back.lock().clone(),
            attention: None,
            attention_total: None,
        });
        (in_use.is_some() || etcd.is_some()).then_some(CatalogStatus { in_use, etcd })
    }

    /// The object `/catalog` answers with: what a recovery needs of this broker.
    pub fn catalog_copy(&self) -> Option<Value> {
        let member = self.member.lock().clone()?;
        let accepted = self
            .all_accepted()
            .into_iter()
            .map(|(shard, generation)| (Key::Shard(shard).to_string(), generation));
        Some(json!({
            "node": self.info.node_id,
            "storage": member.storage,
            "snapshot": member.view?.snapshot(),
            "accepted": accepted.collect::<BTreeMap<_, _>>(),
        }))
    }

    pub fn inquiries(&self) -> MutexGuard<'_, Inquiries> {
        self.inquiries.lock()
    }

    pub fn lag(&self) -> MutexGuard<'_, LagInquiry> {
        self.lag.lock()
    }

    pub fn backlog(&self) -> MutexGuard<'_, BacklogInquiry> {
        self.backlog.lock()
    }

    pub fn sizes(&self) -> MutexGuard<'_, Inquiry<CoreSizes>> {
        self.sizes.lock()
    }

    /// The offsets and size of every shard that has a log on this broker, by the shard's name.
    pub fn logs(&self) -> MutexGuard<'_, Inquiry<Vec<(String, Value)>>> {
        self.logs.lock()
    }

    /// The data directory has a durable copy of the catalog of that revision.
    pub fn note_saved(&self, revision: u64) {
        self.saved.store(revision, Ordering::Release);
    }

    pub fn saved_revision(&self) -> u64 {
        self.saved.load(Ordering::Acquire)
    }

    pub(crate) fn note_served(&self, core: usize, revision: u64) {
        if let Some(served) = self.served.get(core) {
            served.store(revision, Ordering::Release);
        }
    }

    /// Whether every core serves the catalog of that revision.
    pub fn is_served(&self, revision: u64) -> bool {
        self.served
            .iter()
            .all(|it| it.load(Ordering::Acquire) == revision)
    }

    /// What needs attention in the cluster, by this broker's copy of the catalog. `None` with a catalog file.
    pub fn attention(&self) -> Option<Vec<felix_uring_catalog::etcd::health::Attention>> {
        let view = self.member.lock().as_ref()?.view.clone()?;
        // The copy on disk has no registrations.
        Some(match view.live.is_empty() {
            true => Vec::new(),
            false => view.attention(),
        })
    }

    /// What all data directories have left before publishes are refused.
    pub fn headroom_bytes(&self) -> u64 {
        let free = |core: &usize| Some(self.storage_of(*core)?.free_bytes);
        let dirs = self.disks.get().into_iter().flat_map(|disks| &disks.dirs);
        let free = dirs.filter_map(|(_, cores)| cores.iter().filter_map(free).max());
        free.map(|bytes| self.headroom(bytes)).sum()
    }

    /// What a core may still fill of `free_bytes`.
    pub(crate) fn headroom(&self, free_bytes: u64) -> u64 {
        free_bytes.saturating_sub(self.disks.get().map_or(0, |disks| disks.min_free_bytes))
    }

    /// By core, how fast its disk completes writes.
    pub fn paces(&self) -> &[CorePace] {
        &self.paces
    }

    /// What an operator does about a stalled disk.
    pub fn stall_remedy(&self) -> &'static str {
        match self.member.lock().is_some() {
            true => {
                "check the device; in-sync replicas on working disks take over its shards, and it gets none until it writes again"
            }
            false => {
                "check the device; with a catalog file its shards wait until it writes again, or until you stop this broker and name other leaders"
            }
        }
    }

    /// The cores do not report their own stalls, because a stalled disk may block them.
    fn stall_of(&self, core: usize) -> Option<ShardFailure> {
        self.paces[core].is_stalled().then(|| ShardFailure {
            shard: format!("all shards of core {core}"),
            error: format!(
                "the disk of core {core} is stalled: a write has taken longer than disk-stall-ms"
            ),
            remedy: self.stall_remedy().to_owned(),
        })
    }

    fn storage_of(&self, core: usize) -> Option<super::StorageSnapshot> {
        Some(self.cores[core].lock().as_ref()?.snapshot.storage.clone())
    }

    pub(crate) fn short_disk(&self, core: usize) -> Option<Arc<ShortDisk>> {
        self.short_disks.get(core)?.lock().clone()
    }

    pub(crate) fn set_short_disk(&self, core: usize, disk: Option<ShortDisk>) {
        *self.short_disks[core].lock() = disk.map(Arc::new);
    }

    fn data_dirs(&self) -> Vec<DataDir> {
        let dirs = self.disks.get().into_iter().flat_map(|disks| &disks.dirs);
        let is_full = |core: &usize| self.is_full[*core].load(Ordering::Relaxed);
        dirs.map(|(path, cores)| {
            let logs: Vec<_> = cores.iter().filter_map(|it| self.storage_of(*it)).collect();
            let free_bytes = logs.iter().map(|log| log.free_bytes).max();
            let state = match free_bytes {
                None => "unused",
                Some(_) if logs.iter().any(|log| log.failure.is_some()) => "failed",
                Some(_) if cores.iter().any(|it| self.paces[*it].is_stalled()) => "stalled",
                Some(_) if cores.iter().any(is_full) => "full",
                Some(_) => "ok",
            };
            let short = Vec::from_iter(cores.iter().filter_map(|core| self.short_disk(*core)));
            DataDir {
                path: path.to_string_lossy().into_owned(),
                cores: cores.clone(),
                free_bytes,
                state: state.to_owned(),
                shortage: ShortDisk::describe(&short),
            }
        })
        .collect()
    }

    pub fn readiness(&self) -> Readiness {
        if self.is_draining() {
            return Readiness::Draining;
        }
        let mut reasons: Vec<String> = self.holds.lock().values().cloned().collect();
        for (core, silence) in self.cores_silent_for(READY_SILENCE, Instant::now()) {
            let seconds = silence.as_secs();
            reasons.push(format!(
                "core {core} has been stuck for {seconds} s; its shards do not answer"
            ));
        }
        let failures = self.log_failures();
        // While one core's log takes writes, so do its shards.
        if !failures.is_empty() && failures.len() == self.cores.len() {
            reasons.extend(failures);
        }
        match reasons.is_empty() {
            true => Readiness::Ready,
            false => Readiness::NotReady(reasons),
        }
    }

    /// A line for every core whose log has failed or whose disk is stalled.
    pub fn log_failures(&self) -> Vec<String> {
        let failure = |index| {
            let why = self.storage_of(index)?.failure?;
            Some(format!(
                "the log of core {index} has failed and takes no writes until a restart: {why}"
            ))
        };
        let line = |index| failure(index).or_else(|| Some(self.stall_of(index)?.error));
        (0..self.cores.len()).filter_map(line).collect()
    }

    fn is_starting(&self) -> bool {
        self.holds.lock().contains_key(START)
    }

    /// Cores that have published once and then fell silent for `LIVE_SILENCE`.
    pub fn silent_cores(&self, now: Instant) -> Vec<(usize, Duration)> {
        self.cores_silent_for(LIVE_SILENCE, now)
    }

    fn cores_silent_for(&self, limit: Duration, now: Instant) -> Vec<(usize, Duration)> {
        self.cores
            .iter()
            .enumerate()
            .filter_map(|(index, slot)| {
                let silence = now.saturating_duration_since(slot.lock().as_ref()?.at);
                (silence >= limit).then_some((index, silence))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::PeerSnapshot;
    use super::*;
    use crate::shared::BrokerStatus;

    fn state() -> Arc<SharedState> {
        let info = NodeInfo {
            node_id: "n1".into(),
            cores: 2,
            ..NodeInfo::default()
        };
        SharedState::new(info, MetricsHub::with_cores(2))
    }

    #[test]
    fn ready_only_when_every_hold_is_released_and_never_after_draining() {
        let state = state();
        state.hold("catalog", "the catalog has not been read");
        state.release_start();
        assert_eq!(
            state.readiness(),
            Readiness::NotReady(vec!["the catalog has not been read".into()])
        );
        state.release("catalog");
        assert_eq!(state.readiness(), Readiness::Ready);
        state.start_draining();
        state.release("anything");
        assert_eq!(state.readiness(), Readiness::Draining);
    }

    #[test]
    fn a_broker_is_ready_while_one_cores_log_takes_writes() {
        let state = state();
        state.release_start();
        let fail = |index: usize| {
            let mut snapshot = CoreSnapshot::default();
            snapshot.storage.failure = Some("a flush failed".into());
            state.publish_core(index, snapshot);
        };
        fail(1);
        assert_eq!(state.readiness(), Readiness::Ready);
        let line =
            "the log of core 1 has failed and takes no writes until a restart: a flush failed";
        assert_eq!(state.log_failures(), [line]);
        assert_eq!(state.status().log_failures[0], line);
        fail(0);
        let Readiness::NotReady(reasons) = state.readiness() else {
            panic!("no core takes writes");
        };
        assert_eq!(reasons.len(), 2);
        assert!(
            reasons[0].contains("core 0") && reasons[1] == line,
            "{reasons:?}"
        );
        assert_eq!(state.status().state, "not_ready");
    }

    #[test]
    fn a_silent_core_is_named_but_one_that_never_spoke_is_not() {
        let state = state();
        state.publish_core(1, CoreSnapshot::default());
        let now = Instant::now();
        assert!(state.silent_cores(now).is_empty());
        let later = now + LIVE_SILENCE + Duration::from_secs(1);
        let silent: Vec<usize> = state.silent_cores(later).iter().map(|(i, _)| *i).collect();
        assert_eq!(silent, [1]);
    }

    #[test]
    fn status_gathers_peers_and_failures_of_all_cores() {
        let state = state();
        let snapshot = CoreSnapshot {
            phase: "serving".into(),
            peers: vec![PeerSnapshot {
                node_id: "n2".into(),
                ..PeerSnapshot::default()
            }],
            failures: vec![ShardFailure {
                shard: "stream:t/n/s#0".into(),
                ..ShardFailure::default()
            }],
            ..CoreSnapshot::default()
        };
        state.publish_core(1, snapshot);
        let core = state.metrics().core(0).unwrap();
        core.storage_commits.add(4);
        core.storage_group_records_sum.add(10);
        let status = json!(state.status());
        assert_eq!(status["cores"][0]["phase"], "starting");
        assert_eq!(status["cores"][1]["phase"], "serving");
        assert_eq!(status["peers"][0]["node_id"], "n2");
        assert_eq!(status["peers"][0]["core"], 1);
        assert_eq!(status["failures"][0]["shard"], "stream:t/n/s#0");
        assert_eq!(status["storage"]["commit_group_records_mean"], 2.5);
        assert_eq!(status["state"], "starting");
        let read: BrokerStatus = serde_json::from_value(status.clone()).unwrap();
        assert_eq!(json!(read), status);
        assert!(status["process"]["max_rss_bytes"].as_u64().unwrap() > 0);
    }
}
