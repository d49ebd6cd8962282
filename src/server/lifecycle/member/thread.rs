//! The `catalog` thread: carries out what the member decides.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::Catalog;
use felix_uring_catalog::etcd::member::{Member, MemberConfig, Output, Task};
use felix_uring_catalog::etcd::remembered::Remembered;
use felix_uring_catalog::etcd::store::{Request, Response, Revision, StoreError, WatchEvent};
use felix_uring_catalog::etcd::values::{Id, Node};
use felix_uring_catalog::etcd::view::View;
use felix_uring_engine::event_loop::Control;
use felix_uring_machines::MonoTime;
use shard_executor::InboxSender;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};

use super::admission::Admission;
use super::{Report, SAVE_PERIOD, Stage};
use crate::admin::{MemberSnapshot, SharedState};
use crate::config::Config;
use crate::etcd::{Client, OpenEtcd, Settings};
use crate::host::catalog_outbox::Outbox;
use crate::host::wall_s;
use crate::lifecycle::serve::catalog_snapshot;

/// Timers stand still while the host is suspended, and the member's clock does not.
const LONGEST_SLEEP: Duration = Duration::from_millis(250);
const SERVED_POLL: Duration = Duration::from_millis(10);
const INBOX_RETRY: Duration = Duration::from_millis(2);
/// Beyond it the watch is not read.
const WAITING_EVENTS: usize = 16;

fn boot_time() -> MonoTime {
    MonoTime::ZERO + crate::host::read_clock(libc::CLOCK_BOOTTIME)
}

/// Its addresses follow once the catalog has been read.
pub(super) fn member(config: &Config, storage: Id, remembered: Option<Remembered>) -> Member {
    let config = MemberConfig {
        me: config.node_id.clone(),
        storage,
        process: Id(rand::random()),
        node: Node::default(),
        started_s: wall_s(),
        lease: config.member.lease,
        confirm_after: config.core.suspect_after / 2,
        source: config.catalog.clone(),
    };
    Member::new(
        config,
        remembered.as_ref().map(|it| &it.snapshot),
        boot_time(),
    )
}

/// The thread ends after a fatal report, or with the sender of `stages`.
pub(super) fn spawn(
    member: Member,
    etcd: &Settings,
    admission: Admission,
    state: &Arc<SharedState>,
    cores: &[InboxSender<Control>],
    stages: watch::Receiver<Stage>,
) -> std::io::Result<watch::Receiver<Report>> {
    let (reports, receiver) = watch::channel(Report::default());
    let mut driver = Driver {
        member,
        unprobed: (!admission.config.trusts_network).then(|| etcd.clone()),
        admission,
        client: Arc::new(Client::new(etcd.clone())),
        calls: JoinSet::new(),
        watch: None,
        cores: cores.iter().cloned().map(Outbox::new).collect(),
        state: Arc::clone(state),
        stage: Stage::Start,
        report: Report::default(),
        view: None,
        served_revision: 0,
        distributed_at: MonoTime::ZERO,
        version: 0,
        checkpoint_version: 0,
        checkpoint_from: MonoTime::ZERO,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .thread_name("catalog-lookup")
        .max_blocking_threads(etcd.url.endpoints.len())
        .enable_all()
        .build()?;
    std::thread::Builder::new()
        .name("catalog".into())
        .spawn(move || {
            let fatal = runtime.block_on(driver.run(stages, &reports)).err();
            reports.send_modify(|report| report.fatal = fatal);
        })?;
    Ok(receiver)
}

struct Watch {
    id: u64,
    progress: mpsc::Sender<()>,
    events: mpsc::Receiver<WatchEvent>,
    task: JoinHandle<()>,
}

impl Watch {
    fn start(client: Arc<Client>, id: u64, from: Revision) -> Self {
        let (progress, requests) = mpsc::channel(1);
        let (sender, events) = mpsc::channel(WAITING_EVENTS);
        let task = tokio::spawn(async move { client.watch(from, requests, sender).await });
        Self {
            id,
            progress,
            events,
            task,
        }
    }

    async fn next(watch: &mut Option<Self>) -> Option<(u64, WatchEvent)> {
        let watch = watch.as_mut()?;
        Some((watch.id, watch.events.recv().await?))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Driver {
    member: Member,
    admission: Admission,
    client: Arc<Client>,
    /// The etcd, until it has been probed for needing credentials.
    unprobed: Option<Settings>,
    calls: JoinSet<(Task, Result<Response, StoreError>)>,
    watch: Option<Watch>,
    cores: Vec<Outbox>,
    state: Arc<SharedState>,
    stage: Stage,
    report: Report,
    /// For `/catalog`: the view of the last catalog or checkpoint, whichever is newer.
    view: Option<Arc<View>>,
    /// The cores serve by every change up to here.
    served_revision: Revision,
    distributed_at: MonoTime,
    /// Counts the catalogs given to the cores.
    version: u64,
    checkpoint_version: u64,
    checkpoint_from: MonoTime,
}

impl Driver {
    async fn run(
        &mut self,
        mut stages: watch::Receiver<Stage>,
        reports: &watch::Sender<Report>,
    ) -> Result<(), String> {
        loop {
            let sleep = self.turn()?;
            reports.send_replace(self.report.clone());
            tokio::select! {
                Some(joined) = self.calls.join_next() => {
                    let (task, result) = joined.map_err(|error| error.to_string())?;
                    let metrics = self.state.metrics().control();
                    metrics.etcd_errors.add_shared(result.is_err().into());
                    if result.is_ok() {
                        self.refuse_open_etcd().await?;
                    }
                    self.member.handle_response(task, result, boot_time());
                }
                Some((id, event)) = Watch::next(&mut self.watch) => {
                    self.member.handle_watch(id, event, boot_time());
                }
                notices = poll_fn(|cx| self.state.notices.poll_take(cx)) => {
                    let now = boot_time();
                    notices.for_each(|notice| self.member.handle_notice(notice, now));
                }
                changed = stages.changed() => match changed {
                    Ok(()) => self.enter(*stages.borrow_and_update()),
                    Err(_) => return Ok(()),
                },
                () = tokio::time::sleep(sleep) => {}
            }
        }
    }

    /// Acts at etcd's first answer only. The broker has then used nothing from etcd, and has no lease to keep alive.
    async fn refuse_open_etcd(&mut self) -> Result<(), String> {
        let Some(etcd) = self.unprobed.take() else {
            return Ok(());
        };
        let open = OpenEtcd::by_probe(&etcd).await;
        open.map_or(Ok(()), |open| Err(open.to_string()))
    }

    fn enter(&mut self, stage: Stage) {
        self.stage = stage;
        match stage {
            Stage::Start | Stage::Serve => {}
            Stage::HandOver => self.member.stop(),
            Stage::Release => self.member.release(),
        }
    }

    /// Returns how long the thread may sleep.
    fn turn(&mut self) -> Result<Duration, String> {
        let now = boot_time();
        let paces = self.state.paces().iter().map(|core| core.pace());
        self.member.set_paces(paces.collect());
        let has_wrong_clock = self.state.agreement.has_wrong_clock();
        self.member.set_wrong_clock(has_wrong_clock);
        while let Some(output) = self.member.poll(now) {
            self.carry_out(output, now)?;
        }
        let needs_catalog = match self.member.trouble() {
            Some(_) => self.version == 0 && self.member.view().cluster.is_some(),
            // While etcd is away, nobody could take a lower retention back.
            None => self.admission.tick(now),
        };
        if needs_catalog {
            self.distribute(&self.member.catalog(), now);
        }
        self.checkpoint(now);
        // Before the cores get the catalog: `cluster recover` must find the leader of every accepted generation.
        self.publish_status(now);
        // Commands wait for the served revision.
        let is_recent = now < self.distributed_at + LONGEST_SLEEP;
        let mut sleep = match is_recent && self.served_revision < self.member.view().revision {
            true => SERVED_POLL,
            false => LONGEST_SLEEP,
        };
        for core in &mut self.cores {
            // An earlier catalog must not follow the one that the cores start with.
            if self.stage != Stage::Start && core.flush() {
                sleep = INBOX_RETRY;
            }
        }
        Ok(sleep.min(self.member.wake_at().since(boot_time())))
    }

    fn carry_out(&mut self, output: Output, now: MonoTime) -> Result<(), String> {
        match output {
            Output::Request(task, request) => {
                if matches!(request, Request::Write { .. }) {
                    self.state.metrics().control().etcd_writes.add_shared(1);
                }
                let client = Arc::clone(&self.client);
                self.calls
                    .spawn(async move { (task, client.call(&request).await) });
            }
            Output::Watch { id, from } => {
                // The first watch follows the first read, and precedes every write.
                if self.watch.is_none() {
                    let node = self.admission.admit(&self.member)?;
                    self.member.advertise(node);
                }
                self.watch = Some(Watch::start(Arc::clone(&self.client), id, from));
            }
            Output::Progress => {
                if let Some(watch) = &self.watch {
                    // Refused only if a request waits already, or the watch has ended.
                    let _ = watch.progress.try_send(());
                }
            }
            Output::Catalog(catalog) => self.distribute(&catalog, now),
            Output::Stored(id) => {
                if let Some(core) = self.state.routing.pins.get(&id.shard) {
                    self.cores[usize::from(core)].confirm(id);
                }
            }
            Output::Fatal(why) => return Err(why),
        }
        Ok(())
    }

    fn distribute(&mut self, catalog: &Catalog, now: MonoTime) {
        self.view = catalog.shared_view();
        let catalog = self.admission.in_force(catalog, now);
        (self.version, self.distributed_at) = (self.version + 1, now);
        let mut snapshot = catalog_snapshot(&catalog, &self.admission.config.node_id, self.version);
        snapshot.error.clone_from(&self.admission.objection);
        self.state.publish_catalog(snapshot);
        let cluster = |catalog: &Catalog| catalog.view()?.cluster.clone();
        let has_registered = self.member.has_registered();
        if has_registered != self.report.has_registered
            || cluster(&catalog) != self.report.catalog.as_deref().and_then(cluster)
        {
            // The next start depends on these.
            self.checkpoint_from = now;
        }
        // At the start, the stored logs get their cores first.
        if self.stage != Stage::Start {
            let (me, cores) = (&self.admission.config.node_id, self.cores.len() as u16);
            let routes = self.state.routing.routes(&catalog, me, cores);
            self.member.set_outdated_cores(routes.has_outdated_cores());
        }
        for core in &mut self.cores {
            core.catalog = Some(Arc::clone(&catalog));
        }
        (self.report.catalog, self.report.has_registered) = (Some(catalog), has_registered);
    }

    fn checkpoint(&mut self, now: MonoTime) {
        let last = self.report.checkpoint.as_ref();
        let is_changed = self.version != self.checkpoint_version
            || last.is_some_and(|last| last.view.revision != self.member.view().revision);
        if is_changed && (now >= self.checkpoint_from || self.stage == Stage::Release) {
            let checkpoint = self.admission.checkpoint(&self.member);
            self.view = Some(Arc::clone(&checkpoint.view));
            self.report.checkpoint = Some(Arc::new(checkpoint));
            (self.checkpoint_version, self.checkpoint_from) = (
                self.version,
                now + SAVE_PERIOD * self.member.view().scale().min(5),
            );
        }
    }

    fn publish_status(&mut self, now: MonoTime) {
        let (member, report) = (&self.member, &mut self.report);
        let is_finished = match self.stage {
            Stage::Start | Stage::Serve => false,
            Stage::HandOver => member.is_drained(),
            Stage::Release => member.is_released(),
        };
        report.finished = is_finished.then_some(self.stage);
        report.trouble = member.trouble().map(|(trouble, _)| trouble.to_string());
        let distributed = report.catalog.as_deref().and_then(Catalog::view);
        if let Some(view) = distributed.filter(|it| self.state.is_served(it.revision)) {
            self.served_revision = if member.has_news() {
                view
            } else {
                member.view()
            }
            .revision;
        }
        let metrics = self.state.metrics().control();
        metrics.catalog_trouble.set(report.trouble.is_some().into());
        metrics.catalog_revision.set(member.view().revision);
        metrics.catalog_planner.set(member.is_planner().into());
        self.state.publish_held_back(member.held_back());
        self.state.publish_member(MemberSnapshot {
            storage: member.storage(),
            revision: member.view().revision,
            served_revision: self.served_revision,
            planner: member.view().planner().map(|holder| holder.node.clone()),
            trouble: report.trouble.clone(),
            trouble_for_s: member
                .trouble()
                .map(|(_, since)| now.since(*since).as_secs()),
            view: self.view.clone(),
        });
    }
}
