//! The control thread of a broker that runs: new catalogs, certificates and addresses, and the orderly stop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use felix_uring_engine::event_loop::Control;
use shard_executor::rt::CoreHandle;

use super::member::Membership;
use super::pinning::PinWatch;
use super::serve::{Broker, CatalogSource, ServeError, ServeSummary};
use super::signals::Signals;
use crate::tls::CertEvent;

/// How often the control thread looks around.
const CONTROL_PERIOD: Duration = Duration::from_millis(50);
/// How long connected clients get to learn the new owners after a hand-over.
const REDIRECT_LINGER: Duration = Duration::from_secs(2);
/// How long a cut core may take to end.
const CUT_LINGER: Duration = Duration::from_secs(2);

impl Broker {
    pub(super) fn watch_until_stopped(
        mut self,
        signals: &Signals,
    ) -> Result<ServeSummary, ServeError> {
        let pinned = self.cores.iter().map_while(CoreHandle::pinned);
        let mut pinning = PinWatch::new(pinned.collect(), Instant::now());
        while signals.received() == 0 {
            if let Ok(core) = self.ended.try_recv() {
                return Err(ServeError::Start(format!("core {core} ended by itself")));
            }
            signals.discard_set_aside();
            let now = Instant::now();
            self.watch_catalog(now)?;
            self.watch_certificates(now);
            self.watch_data_dir(now);
            self.resolve_peers(now);
            pinning.poll(now, self.state.metrics());
            std::thread::sleep(CONTROL_PERIOD);
        }
        let served_for = self.ready_since.elapsed();
        tracing::info!("stop signal: no new work is taken, what was accepted is finished");
        self.stop(signals).map(|()| ServeSummary { served_for })
    }

    fn watch_catalog(&mut self, now: Instant) -> Result<(), ServeError> {
        let changed = match &mut self.catalog {
            CatalogSource::File(keeper) => keeper.poll(now),
            CatalogSource::Etcd(membership) => return membership.poll(now),
        };
        if let Some(catalog) = changed {
            self.state
                .routing
                .routes(&catalog, &self.node_id, self.senders.len() as u16);
            self.tell_all(|| Control::Catalog(Arc::clone(&catalog)));
        }
        Ok(())
    }

    fn watch_certificates(&mut self, now: Instant) {
        let now_s = crate::host::wall_s();
        self.state
            .publish_certificate_expiry(self.expiry.remaining_s(now_s as i64));
        for warning in self.expiry.poll_warnings(now_s as i64) {
            tracing::warn!("{warning}");
        }
        for watch in &mut self.certificates {
            let control = self.state.metrics().control();
            match watch.poll(now, now_s) {
                None => {}
                Some(CertEvent::Replaced { warnings, .. }) => {
                    control.tls_reloads.add_shared(1);
                    let certificate = self.expiry.client_certificate();
                    self.state.publish_client_certificate(certificate);
                    tracing::info!("a renewed certificate is used from the next handshake on");
                    for warning in warnings {
                        tracing::warn!("{warning}");
                    }
                }
                Some(CertEvent::Kept(faults)) => {
                    control.tls_reload_errors.add_shared(1);
                    for fault in faults {
                        tracing::warn!("changed certificate files are not used: {fault}");
                    }
                }
            }
        }
    }

    /// A directory that is gone ends its cores' logs, as a failed flush does: nothing is acknowledged that no
    /// start would find.
    fn watch_data_dir(&mut self, now: Instant) {
        let mut has_new_loss = false;
        for dir in &mut self.data_dirs {
            let Some(cause) = dir.watch.poll(now) else {
                continue;
            };
            let why = dir.lost.get_or_insert_with(|| {
                let why = format!("the data directory is gone: {cause}");
                tracing::error!(
                    "{why}; writes to it are refused until a restart. Put the directory back under its name, \
                     or restore a backup there, and restart the broker"
                );
                has_new_loss = true;
                why
            });
            for core in &dir.cores {
                // A core whose inbox is full is told at the next look.
                let _ = self.senders[*core].try_send(Control::EndLog(why.clone()));
            }
        }
        if has_new_loss {
            let lost: Vec<_> = self
                .data_dirs
                .iter()
                .filter_map(|dir| dir.lost.as_deref())
                .collect();
            if lost.len() == self.data_dirs.len() {
                self.state.hold("data-directory", &lost.join("; "));
            }
            self.state
                .metrics()
                .control()
                .data_dir_lost
                .set(lost.len() as u64);
        }
    }

    fn resolve_peers(&mut self, now: Instant) {
        if self.state.take_lookup_request() {
            self.resolver.look_soon();
        }
        let catalog = match &self.catalog {
            CatalogSource::File(keeper) => keeper.running(),
            CatalogSource::Etcd(membership) => membership.peers(),
        };
        for (node, addrs) in self.resolver.poll(now, catalog) {
            self.tell_all(|| Control::Resolved {
                node: node.clone(),
                addrs: addrs.clone(),
            });
        }
    }

    fn tell_all(&self, message: impl Fn() -> Control) {
        for sender in &self.senders {
            // During a stop, some cores have ended already.
            if sender.try_send(message()).is_err_and(|full| !full.closed) {
                tracing::error!("a core does not take control messages");
            }
        }
    }

    /// A client learns that a shard has moved only from an answer of its old owner.
    fn linger(&self, membership: &Membership, signals: &Signals) {
        let until = Instant::now() + REDIRECT_LINGER.min(self.shutdown_deadline / 4);
        let cores = self.state.metrics().cores();
        let has_clients = || cores.iter().any(|it| it.client_connections.get() > 0);
        let is_useful = || has_clients() && membership.is_another_staying(&self.node_id);
        while is_useful() && Instant::now() < until && signals.received() < 2 {
            std::thread::sleep(CONTROL_PERIOD);
        }
    }

    fn stop(mut self, signals: &Signals) -> Result<(), ServeError> {
        let deadline = Instant::now() + self.shutdown_deadline;
        if let CatalogSource::Etcd(membership) = &self.catalog {
            membership.hand_over(self.shutdown_deadline / 2, signals);
            self.linger(membership, signals);
        }
        self.state.start_draining();
        self.tell_all(|| Control::Drain);
        let mut running: BTreeSet<usize> = self.cores.iter().map(CoreHandle::core_index).collect();
        let mut cut_at = None;
        while !running.is_empty() {
            match self.ended.recv_timeout(CONTROL_PERIOD) {
                Ok(core) => drop(running.remove(&core)),
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
            let now = Instant::now();
            match cut_at {
                None if !running.is_empty() && (now >= deadline || signals.received() > 1) => {
                    let cause = if now >= deadline {
                        "shutdown-deadline-ms has passed"
                    } else {
                        "a second stop signal has arrived"
                    };
                    tracing::error!("{cause}, so unfinished work is aborted");
                    self.tell_all(|| Control::Cut);
                    cut_at = Some(now);
                }
                Some(since) if now.duration_since(since) >= CUT_LINGER => break,
                None | Some(_) => {}
            }
        }
        if let CatalogSource::Etcd(membership) = &mut self.catalog {
            membership.release();
        }
        let mut unfinished: Vec<String> = self.cut.try_iter().collect();
        unfinished.extend(self.data_dirs.into_iter().filter_map(|dir| dir.lost));
        unfinished.extend(running.iter().map(|core| {
            format!("core {core}: has not ended; its disk may have stopped answering")
        }));
        if running.is_empty() {
            for core in self.cores {
                let index = core.core_index();
                match core.join() {
                    Ok(Ok(end)) => unfinished.extend(end.storage_error),
                    Ok(Err(why)) => unfinished.push(why),
                    Err(error) => unfinished.push(format!("core {index}: {error}")),
                }
            }
        }
        drop(self.stalls);
        self.admin.stop();
        match unfinished.is_empty() {
            true => Ok(()),
            false => Err(ServeError::Unfinished(unfinished)),
        }
    }
}
