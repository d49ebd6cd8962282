//! The catalog of a running broker: watches the file, has it judged, stores what was accepted, and says what
//! the cores are to follow. Lives on the control thread.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::etcd::values::Id;
use felix_uring_catalog::guard::{Guard, Identity};
use felix_uring_catalog::{Catalog, CatalogErrors, CatalogFile, CatalogWatch};
use felix_uring_machines::MonoTime;
use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_protocol::wire::internal::Message;
use storage_uring::RecoveredSet;

use super::join::{ANNOUNCEMENT, Answer, Questions, Survey};
use super::membership;
use super::{files, is_overridden, judge, open_guard, refused, tick_retention, warn_lowered};
use crate::admin::SharedState;
use crate::config::{Config, first_replicated};
use crate::lifecycle::ServeError;
use crate::lifecycle::dir_writer::DirWriter;
use crate::lifecycle::serve::{catalog_snapshot, start_error};
use crate::tls::PeerTls;

/// The hold on readiness of a broker that has not joined.
const HOLD: &str = "join";
/// How long silent peers keep a new broker from being ready. It is bounded because a supervisor may start
/// the next broker only when this one is ready.
const SILENCE_HOLD: Duration = Duration::from_secs(3);

pub(in crate::lifecycle) struct CatalogKeeper {
    node: NodeId,
    dir: PathBuf,
    storage: Id,
    writer: DirWriter,
    grace: Duration,
    state: Arc<SharedState>,
    tls: Arc<rustls::ClientConfig>,
    has_peer_certificates: bool,
    dial_from: IpAddr,
    started: Instant,
    watch: CatalogWatch,
    guard: Guard,
    version: u64,
    /// What the identity file holds, and whether the last attempt to replace it failed.
    saved: Option<Identity>,
    is_save_owed: bool,
    seen_override: Option<String>,
    survey: Option<Survey>,
    objections: BTreeMap<NodeId, String>,
    /// Why the file on disk is refused.
    refusal: Option<String>,
    /// Why shards are not served as the accepted file says.
    waiting: Vec<String>,
}

impl CatalogKeeper {
    /// Judges the catalog of a start. `recovered` holds the lock of the directory.
    pub(crate) fn open(
        config: &Config,
        file: CatalogFile,
        recovered: &RecoveredSet,
        tls: &PeerTls,
        state: &Arc<SharedState>,
    ) -> Result<Self, ServeError> {
        let (dir, node) = (&config.data_dir, config.node_id.as_str());
        let (guard, saved) = open_guard(config, recovered, state)?;
        judge(&guard, dir, node, &file.catalog, &|shard| {
            state.accepted(shard)
        })
        .map_err(refused)?;
        // The directory has left etcd, if it was there, and may be imported into another cluster.
        membership::forget(dir)
            .map_err(|error| start_error("cannot remove catalog.json", &error))?;
        *state.peer_directories() = guard.peer_directories();
        let started = Instant::now();
        let mut keeper = Self {
            node: config.node_id.clone(),
            dir: dir.clone(),
            storage: membership::directory_id(dir)?,
            writer: DirWriter::start(dir.clone())?,
            grace: config.core.retention_grace,
            state: Arc::clone(state),
            tls: Arc::clone(tls.client_config()),
            has_peer_certificates: tls.is_authenticated(),
            dial_from: config.internal_listen.ip(),
            started,
            watch: file.watch(started),
            guard,
            version: 1,
            saved,
            is_save_owed: false,
            seen_override: None,
            survey: None,
            objections: BTreeMap::new(),
            refusal: None,
            waiting: Vec::new(),
        };
        keeper.accept(started);
        keeper.save();
        if keeper.saved.is_none() && !keeper.guard.has_joined() {
            // With logs and no identity, the next start would take it for an old member.
            return Err(start_error(
                "cannot write the identity of the data directory",
                &dir.display(),
            ));
        }
        keeper.writer.timeout = config.disk_stall.min(config.core.drain_patience / 2);
        keeper.report_waiting(started);
        Ok(keeper)
    }

    /// The last accepted file.
    pub(crate) fn running(&self) -> &Arc<Catalog> {
        self.watch.running()
    }

    /// What the cores are to follow.
    pub(crate) fn in_force(&self) -> Arc<Catalog> {
        Arc::new(self.guard.in_force(self.running()))
    }

    /// Returns what the cores are to follow, if that has changed.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<Arc<Catalog>> {
        // First, so that readiness follows the cores and never precedes them.
        self.report_waiting(now);
        if self.state.take_catalog_request() {
            self.watch.look_soon(now);
        }
        for shard in self.state.take_restored() {
            if self.guard.on_restored(&shard) {
                self.save();
            }
        }
        let is_due = now >= self.watch.due();
        let is_reloaded = is_due && self.reload(now);
        let mut is_changed = is_reloaded | self.hear_peers(now);
        is_changed |= is_due && self.watch_filling();
        // A refused file may be the attempt to take a lower retention back.
        if is_due && self.refusal.is_none() {
            let now = self.mono(now);
            is_changed |= tick_retention(&mut self.guard, now);
        }
        let has_new_peer = self
            .guard
            .remember_directories(&self.state.peer_directories());
        if is_changed || has_new_peer || (is_due && self.is_save_owed) {
            self.save();
        }
        let changed = is_changed.then(|| self.in_force());
        if is_reloaded {
            self.version += 1;
            self.publish();
            tracing::info!(version = self.version, "catalog reloaded");
            self.state.metrics().control().catalog_reloads.add_shared(1);
        }
        changed
    }

    fn reload(&mut self, now: Instant) -> bool {
        let found = files::read_override(&self.dir);
        if found.is_some() && found != self.seen_override {
            self.watch.forget_seen();
        }
        self.seen_override = found;
        let verdict = self.watch.poll_with(now, &|_, next| {
            if !self.has_peer_certificates {
                refuse_replicas(next)?;
            }
            let accepted = |shard: &_| self.state.accepted(shard);
            judge(&self.guard, &self.dir, self.node.as_str(), next, &accepted)
        });
        match verdict {
            None => false,
            Some(Ok(catalog)) => {
                for warning in catalog.name_warnings() {
                    tracing::warn!("{warning}");
                }
                self.accept(now);
                true
            }
            Some(Err(errors)) => {
                tracing::error!(
                    "the changed catalog is not taken, the running one stays:\n{errors}"
                );
                self.refusal = Some(errors.to_string());
                self.publish();
                self.state
                    .metrics()
                    .control()
                    .catalog_reload_errors
                    .add_shared(1);
                false
            }
        }
    }

    fn accept(&mut self, now: Instant) {
        let catalog = Arc::clone(self.running());
        let is_overridden = is_overridden(&self.guard, &self.dir, self.node.as_str(), &catalog);
        if is_overridden {
            for error in self.guard.judge(&catalog) {
                tracing::warn!("accepted by an operator's override: {}", error.cause);
            }
        }
        warn_lowered(self.guard.accept(&catalog, self.mono(now)), self.grace);
        if is_overridden {
            self.guard.on_override();
            if let Err(error) = self.writer.run(files::remove_override) {
                tracing::warn!(%error, "the used override cannot be removed from the data directory");
            }
        }
        self.refusal = None;
        self.objections.clear();
        self.state.peer_directories().retain_nodes_of(&catalog);
        self.survey = Some(self.start_survey(&catalog));
    }

    /// A failure does not stop the catalog: on a full disk it may be the one that frees space.
    fn save(&mut self) {
        let changed = self
            .guard
            .identity()
            .filter(|now| self.is_save_owed || Some(*now) != self.saved.as_ref());
        let result = changed.cloned().map_or(Ok(()), |identity| {
            self.writer
                .run(move |dir| files::write_identity(dir, &identity))
        });
        match &result {
            Ok(()) => self.saved = self.guard.identity().cloned(),
            Err(_) if self.is_save_owed => {}
            Err(error) => {
                tracing::error!(%error, "the accepted catalog cannot be recorded in the data directory; trying again every second");
            }
        }
        self.is_save_owed = result.is_err();
    }

    fn start_survey(&self, catalog: &Catalog) -> Survey {
        let untold = self.guard.untold(catalog);
        let directory = (!untold.is_empty()).then(|| Message::Directory {
            correlation: ANNOUNCEMENT,
            storage: self.storage.0,
            is_accepted: self.guard.is_accepted(),
        });
        let mut peers = [untold, self.guard.awaited(catalog)].concat();
        peers.sort_by_key(|peer| &peer.node_id);
        peers.dedup();
        let questions = Questions {
            me: self.node.clone(),
            from: self.dial_from,
            tls: Arc::clone(&self.tls),
            directory,
            shards: self.guard.withheld(catalog),
        };
        Survey::start(questions, &peers)
    }

    /// True when the answers, or the end of the wait for them, may have opened or closed shards.
    fn hear_peers(&mut self, now: Instant) -> bool {
        let answers = Vec::from_iter(self.survey.iter().flat_map(Survey::answers));
        let is_wait_over = self.guard.awaits_objections() && now >= self.started + SILENCE_HOLD;
        if answers.is_empty() && !is_wait_over {
            return false;
        }
        let catalog = Arc::clone(self.running());
        let before = self.guard.may_lack_records(&catalog);
        let had_joined = self.guard.has_joined();
        for (peer, answer) in answers {
            match answer {
                Answer::Directory(answer) => {
                    self.guard
                        .on_directory_answer(&catalog, peer.as_str(), answer);
                }
                Answer::Agrees => {
                    self.objections.remove(&peer);
                    self.guard.on_agreed(&catalog, peer.as_str());
                }
                Answer::Objects(why) => drop(self.objections.insert(peer, why)),
                Answer::Silent(why) => tracing::debug!(%peer, why, "no answer about the placement"),
            }
        }
        if is_wait_over {
            self.guard.stop_awaiting_objections();
        }
        if self.guard.has_joined() && !had_joined {
            tracing::info!("every other broker has confirmed the placement");
        }
        self.save();
        self.guard.may_lack_records(&catalog) != before
    }

    /// True when a stream or cache has become `quorum`.
    fn watch_filling(&mut self) -> bool {
        if self.guard.filling().next().is_none() {
            return false;
        }
        let progress = self.state.shard_progress();
        let of_shard = |shard: &ShardId| progress.get(shard).copied();
        let filled = self.guard.on_progress(self.watch.running(), of_shard);
        for title in &filled {
            tracing::info!("{title} has its new replicas, and its writes now wait for a majority");
        }
        !filled.is_empty()
    }

    fn report_waiting(&mut self, now: Instant) {
        let is_early = now < self.started + SILENCE_HOLD;
        let unconfirmed = (!self.guard.has_joined()).then(|| self.why_waiting());
        let is_holding = is_early || !self.objections.is_empty();
        match unconfirmed.as_ref().filter(|_| is_holding) {
            Some(why) => self.state.hold(HOLD, why),
            None if self.guard.awaits_objections() => {
                let why = "this data directory is new, and the other brokers are asked whether it replaces another";
                self.state.hold(HOLD, why);
            }
            None => self.state.release(HOLD),
        }
        let mut reasons = Vec::from_iter(unconfirmed.filter(|_| !is_early));
        reasons.extend(self.guard.refusals(self.running()));
        reasons.extend(self.guard.filling().map(|title| {
            format!("{title} acknowledges writes from its leader's disk until its new replicas have caught up")
        }));
        if reasons != self.waiting {
            for why in reasons.iter().filter(|why| !self.waiting.contains(why)) {
                tracing::warn!("{why}");
            }
            self.waiting = reasons;
            self.publish();
        }
    }

    fn why_waiting(&self) -> String {
        let peers = self.guard.awaited(self.running()).into_iter().map(|peer| {
            let why = self.objections.get(&peer.node_id);
            format!(
                "{} {}",
                peer.node_id,
                why.map_or("has not answered", String::as_str)
            )
        });
        format!(
            "this data directory is new, so the shards that hashing gives it stay closed until every other \
             broker confirms that it leads them: {}; start every broker with the same catalog (after adding a \
             node, run `felix-uring catalog pin` on it), or open them empty with `felix-uring catalog accept`",
            peers.collect::<Vec<_>>().join(", ")
        )
    }

    fn publish(&self) {
        let mut snapshot = catalog_snapshot(self.running(), &self.node, self.version);
        let waiting = (!self.waiting.is_empty()).then(|| self.waiting.join("\n"));
        snapshot.error = self.refusal.clone().or(waiting);
        self.state.publish_catalog(snapshot);
    }

    fn mono(&self, now: Instant) -> MonoTime {
        MonoTime::ZERO + now.saturating_duration_since(self.started)
    }
}

/// Without peer certificates anybody could pose as a replica, and the broker's next start would refuse the catalog.
fn refuse_replicas(catalog: &Catalog) -> Result<(), CatalogErrors> {
    let Some(title) = first_replicated(catalog) else {
        return Ok(());
    };
    let cause = format!("{title} has replicas, and this broker has no peer certificate");
    let remedy = "restart the brokers with internal-tls-cert, internal-tls-key and internal-tls-ca, or use replicas = 1";
    Err(CatalogErrors(vec![catalog.error(
        None,
        cause,
        remedy.into(),
    )]))
}
