//! A broker on etcd, as the control thread sees it.
//!
//! The `catalog` thread drives the catalog's member and speaks to etcd and the cores. The control thread writes
//! to the data directory for it, so that a slow disk delays no keep-alive.

mod admission;
mod thread;

use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_catalog::Catalog;
use felix_uring_catalog::etcd::remembered::{Listeners, Remembered};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::guard::Identity;
use felix_uring_engine::event_loop::Control;
use felix_uring_protocol::ids::NodeId;
use shard_executor::InboxSender;
use storage_uring::RecoveredSet;
use tokio::sync::watch;

use super::ServeError;
use super::dir_writer::DirWriter;
use super::identity::files;
use super::identity::membership::{
    forget_disowned_shards, read_disowned_shards, read_remembered, remember, storage_id,
};
use super::serve::start_error;
use super::signals::Signals;
use crate::admin::SharedState;
use crate::config::Config;
use crate::etcd;
use admission::Admission;

/// The hold on readiness.
const HOLD: &str = "catalog";
const WAIT_STEP: Duration = Duration::from_millis(5);
/// Until a broker that cannot register starts from its copy of the catalog.
const START_PATIENCE: Duration = Duration::from_secs(2);
const RELEASE_PATIENCE: Duration = Duration::from_secs(1);
const SAVE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Start,
    Serve,
    HandOver,
    Release,
}

/// What the data directory is to hold.
struct Checkpoint {
    view: Arc<View>,
    listeners: Option<Listeners>,
    identity: Option<Identity>,
}

/// From the catalog thread.
#[derive(Clone, Default)]
struct Report {
    catalog: Option<Arc<Catalog>>,
    /// `catalog` was made after the broker had registered.
    has_registered: bool,
    checkpoint: Option<Arc<Checkpoint>>,
    trouble: Option<String>,
    fatal: Option<String>,
    finished: Option<Stage>,
}

pub(super) struct Membership {
    writer: DirWriter,
    state: Arc<SharedState>,
    stage: watch::Sender<Stage>,
    reports: watch::Receiver<Report>,
    /// Replaced only when the nodes change.
    peers: Arc<Catalog>,
    saved: Option<Arc<Checkpoint>>,
    save_failed_at: Option<Instant>,
    /// The directory still lists shards whose logs were deleted by hand.
    has_disowned: bool,
}

impl Membership {
    /// Returns once the cores may start, with their first catalog; `None` after a stop signal.
    pub(super) fn join(
        config: &Config,
        etcd: &etcd::Settings,
        recovered: &RecoveredSet,
        state: &Arc<SharedState>,
        cores: &[InboxSender<Control>],
        signals: &Signals,
    ) -> Result<Option<(Self, Arc<Catalog>)>, ServeError> {
        let dir = &config.data_dir;
        let remembered = read_remembered(dir)?;
        let is_new = remembered.is_none();
        state.note_saved(remembered.as_ref().map_or(0, |it| it.snapshot.revision));
        let admission = Admission::new(config, remembered.as_ref(), recovered, state)?;
        let mut member = thread::member(config, storage_id(dir)?, remembered);
        let disowned = read_disowned_shards(dir)?;
        let has_disowned = !disowned.is_empty();
        member.disown(disowned);
        let (stage, stages) = watch::channel(Stage::Start);
        let reports = thread::spawn(member, etcd, admission, state, cores, stages)
            .map_err(|error| start_error("cannot start the catalog thread", &error))?;
        let started = Instant::now();
        let catalog = loop {
            let report = latest(&reports)?;
            let does_without =
                !is_new && report.trouble.is_some() && started.elapsed() >= START_PATIENCE;
            if let Some(catalog) = report
                .catalog
                .filter(|_| report.has_registered || does_without)
            {
                if !report.has_registered {
                    tracing::warn!(
                        "starting from the stored catalog; this broker leads nothing until it has registered in etcd"
                    );
                }
                break catalog;
            }
            if signals.received() > 0 {
                return Ok(None);
            }
            state.hold(
                HOLD,
                report.trouble.as_deref().unwrap_or("registering in etcd"),
            );
            std::thread::sleep(WAIT_STEP);
        };
        state.release(HOLD);
        tracing::info!(
            took_ms = started.elapsed().as_millis() as u64,
            "catalog read"
        );
        let mut membership = Self {
            writer: DirWriter::start(dir.clone())?,
            state: Arc::clone(state),
            stage,
            reports,
            peers: Arc::clone(&catalog),
            saved: None,
            save_failed_at: None,
            has_disowned,
        };
        if is_new || has_disowned {
            // No record may be stored before the directory knows its cluster.
            let saved = match membership.save() {
                // A directory that knows its cluster must start on a full disk. `poll` tries again.
                Err(error) if !is_new && error.kind() == std::io::ErrorKind::StorageFull => Ok(()),
                saved => saved,
            };
            saved
                .and_then(|()| files::remove_override(dir))
                .map_err(|error| start_error("cannot write to the data directory", &error))?;
        }
        membership.writer.timeout = config.disk_stall.min(config.core.drain_patience / 2);
        Ok(Some((membership, catalog)))
    }

    /// A catalog with the current nodes.
    pub(super) fn peers(&self) -> &Arc<Catalog> {
        &self.peers
    }

    /// The cores run.
    pub(super) fn serve(&self) {
        self.stage.send_replace(Stage::Serve);
    }

    /// An error ends the broker.
    pub(super) fn poll(&mut self, now: Instant) -> Result<(), ServeError> {
        let catalog = latest(&self.reports)?.catalog;
        if let Some(catalog) = catalog.filter(|next| next.nodes() != self.peers.nodes()) {
            self.peers = catalog;
        }
        if self.save_failed_at.is_none_or(|at| now >= at + SAVE_PERIOD) {
            self.save_or_log(now);
        }
        Ok(())
    }

    fn save(&mut self) -> std::io::Result<()> {
        if self.has_disowned && self.reports.borrow().has_registered {
            self.writer.run(forget_disowned_shards)?;
            self.has_disowned = false;
        }
        let (next, saved) = (
            self.reports.borrow().checkpoint.clone(),
            self.saved.as_ref(),
        );
        let Some(next) = next.filter(|next| saved.is_none_or(|saved| !Arc::ptr_eq(saved, next)))
        else {
            return Ok(());
        };
        let is_changed = saved.is_none_or(|saved| saved.identity != next.identity);
        // After a failure it is unknown what the files hold.
        self.saved = None;
        if let Some(identity) = next.identity.clone().filter(|_| is_changed) {
            self.writer
                .run(move |dir| files::write_identity(dir, &identity))?;
        }
        let remembered = Remembered {
            listeners: next.listeners,
            snapshot: next.view.snapshot(),
        };
        self.writer.run(move |dir| remember(dir, &remembered))?;
        self.state.note_saved(next.view.revision);
        self.saved = Some(next);
        Ok(())
    }

    fn save_or_log(&mut self, now: Instant) {
        let result = self.save();
        if let (Err(error), None) = (&result, self.save_failed_at) {
            tracing::error!(%error, "the catalog cannot be stored in the data directory; trying again every second");
        }
        self.save_failed_at = result.is_err().then_some(now);
    }

    /// Waits until the other brokers have taken over what they can.
    pub(super) fn hand_over(&self, patience: Duration, signals: &Signals) {
        self.state.hold(HOLD, "handing over before a stop");
        if !self.finish(Stage::HandOver, patience, || signals.received() > 1) {
            let catalog = self.reports.borrow().catalog.clone();
            let view = catalog.as_deref().and_then(Catalog::view);
            let waits = view.map(|view| view.waits().join("; "));
            tracing::warn!(
                waits,
                "not every shard was handed over in time; the rest fails over"
            );
        }
    }

    /// Whether a broker other than `me` runs and is not stopping.
    pub(super) fn is_another_staying(&self, me: &NodeId) -> bool {
        let report = self.reports.borrow();
        let view = report.catalog.as_deref().and_then(Catalog::view);
        let mut registered = view.into_iter().flat_map(|view| &view.live);
        registered.any(|(node, live)| node != me && !live.stopping)
    }

    /// After the cores have stopped. A registration that cannot be ended expires.
    pub(super) fn release(&mut self) {
        self.finish(Stage::Release, RELEASE_PATIENCE, || false);
        self.save_or_log(Instant::now());
    }

    fn finish(&self, stage: Stage, patience: Duration, hurry: impl Fn() -> bool) -> bool {
        self.stage.send_replace(stage);
        let deadline = Instant::now() + patience;
        while self.reports.borrow().finished != Some(stage) {
            if Instant::now() >= deadline || hurry() || self.stage.is_closed() {
                return false;
            }
            std::thread::sleep(WAIT_STEP);
        }
        true
    }
}

fn latest(reports: &watch::Receiver<Report>) -> Result<Report, ServeError> {
    let has_ended = reports.has_changed().is_err();
    let report = reports.borrow().clone();
    match report.fatal {
        Some(why) => Err(ServeError::CatalogTooOld(why)),
        None if has_ended => Err(ServeError::Start("the catalog thread has ended".into())),
        None => Ok(report),
    }
}
