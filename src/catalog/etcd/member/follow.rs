//! Keeps the view current: reads all keys from the store (etcd) at one revision and watches from there. After a failed
//! request or a broken watch, it checks that etcd still holds the same cluster and has lost no writes.

use std::cmp::Ordering;
use std::time::Duration;

use felix_uring_protocol::time::MonoTime;

use super::{Member, Output, RETRY, Task, Trouble};
use crate::etcd::features::FEATURES;
use crate::etcd::key::Key;
use crate::etcd::store::{Entry, Request, Revision, StoreError, WatchEvent};
use crate::etcd::values::ClusterState;
use crate::etcd::view::View;

const CHECK_PERIOD: Duration = Duration::from_secs(60);
/// How often the etcd key `cluster` (the cluster's id, epoch and state) is polled after etcd has lost writes, or while
/// `cluster recover` rewrites the catalog.
const SUSPENDED_PERIOD: Duration = Duration::from_secs(1);
/// A watch that lags etcd's revision this long is asked for its progress; after twice as long, it is reopened.
const LAG_LIMIT: Duration = Duration::from_secs(1);

/// How long etcd may report a revision below the highest one seen before it counts as having lost writes. The delay
/// allows for stale answers from an etcd server that was paused.
const STALE_READS_END: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
enum Stage {
    /// Reading the key `cluster`, to check that etcd holds the same cluster and has lost no writes.
    #[default]
    Checking,
    /// Reading all keys. The old view stays in force until the new one is complete.
    Loading {
        next: Box<View>,
        from: String,
    },
    Watching {
        check_at: MonoTime,
    },
}

#[derive(Debug)]
struct Lag {
    revision: Revision,
    until: MonoTime,
    has_asked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Following {
    stage: Stage,
    /// The highest etcd revision seen in the cluster's current epoch (each cluster recovery starts a new epoch).
    pub highest: Revision,
    /// The store has lost writes. Only a new epoch clears this, since the store reuses the lost revisions for other
    /// writes.
    went_back: bool,
    /// Since when the store's revision has been below `highest`. The member writes nothing to the store meanwhile.
    behind_since: Option<MonoTime>,
    must_load: bool,
    watch: u64,
    /// The revision in the watch's last progress notification. A watch never resumes from this revision, because old
    /// etcd servers may send the notification ahead of earlier changes.
    progress: Revision,
    lag: Option<Lag>,
}

impl Following {
    pub(super) fn new(highest: Revision) -> Self {
        Self {
            highest,
            must_load: true,
            ..Self::default()
        }
    }
}

impl Member {
    pub(super) fn is_current(&self) -> bool {
        matches!(self.following.stage, Stage::Watching { .. })
    }

    pub(super) fn follow(&mut self) {
        self.check_lag();
        if !self.is_ready(Task::Read) {
            return;
        }
        let check = Request::Get(Key::Cluster.to_string());
        let request = match &self.following.stage {
            Stage::Checking => Some(check),
            Stage::Loading { next, from } => Some(Request::Page {
                from: from.clone(),
                revision: next.revision,
            }),
            &Stage::Watching { check_at } => self.is_due(check_at).then_some(check),
        };
        if let Some(request) = request {
            self.send(Task::Read, request);
        }
    }

    fn check_lag(&mut self) {
        let reached = self.view.revision.max(self.following.progress);
        let lag = self.following.lag.take();
        let Some(mut lag) = lag.filter(|lag| lag.revision > reached && self.is_current()) else {
            return;
        };
        if self.is_due(lag.until) {
            if lag.has_asked {
                self.distrust_absences();
                return self.check_again();
            }
            (lag.until, lag.has_asked) = (self.now + LAG_LIMIT, true);
            self.outputs.push_back(Output::Progress);
        }
        self.following.lag = Some(lag);
    }

    /// Notes that the store has reached `revision`. The watch counts as lagging until it gets there too.
    pub(super) fn expect_revision(&mut self, revision: Revision) {
        let until = self.now + LAG_LIMIT;
        self.following.lag.get_or_insert(Lag {
            revision,
            until,
            has_asked: false,
        });
    }

    pub(super) fn on_written(&mut self, revision: Revision) {
        self.following.highest = self.following.highest.max(revision);
        self.expect_revision(revision);
        if self.is_current() {
            self.recovered();
        }
    }

    /// Returns to `Stage::Checking`, which suspends writes to etcd. A new watch starts if that check passes.
    pub(super) fn check_again(&mut self) {
        self.planned.clear();
        let is_reading = self
            .calls
            .get(&Task::Read)
            .is_some_and(|call| call.in_flight.is_some());
        // Do not leave `Stage::Loading` with a read in flight: its answer would be mistaken for that of
        // `Stage::Checking`. Loading ends with `may_follow`, so the check is still made.
        if self.is_current() || !is_reading {
            self.following.stage = Stage::Checking;
        }
    }

    pub(super) fn on_interrupted(&mut self, error: StoreError) {
        if error == StoreError::Compacted {
            self.following.must_load = true;
        } else if !matches!(self.trouble, Some((Trouble::WentBack, _))) {
            self.report(Trouble::Store(error));
        }
        self.check_again();
    }

    pub(super) fn went_back(&mut self) {
        let since = *self.following.behind_since.get_or_insert(self.now);
        self.following.went_back |= self.now >= since + STALE_READS_END;
        if self.now > since {
            return self.suspend(Trouble::WentBack);
        }
        self.following.must_load = true;
        self.check_again();
        self.pause(Task::Read, RETRY);
    }

    fn suspend(&mut self, trouble: Trouble) {
        self.report(trouble);
        self.following.must_load = true;
        self.check_again();
        self.pause(Task::Read, SUSPENDED_PERIOD);
    }

    /// Whether the view may be updated, judged by the cluster's id, epoch, required features and recovery state in
    /// `found`, the keys just read from etcd.
    fn may_follow(&mut self, found: &View, is_behind: bool) -> bool {
        let source = self.config.source.display();
        if let Some(why) = found.unreadable.get(&Key::Cluster) {
            self.fail(format!("the key `cluster` of {source} {why}"));
            return false;
        }
        let known = self.view.cluster.as_ref();
        let Some(cluster) = &found.cluster else {
            match known {
                Some(_) => self.went_back(),
                None => self.fail(format!("there is no cluster at {source}; correct the catalog setting, or run `felix-uring cluster init`")),
            }
            return false;
        };
        let other = known.filter(|known| known.id != cluster.id);
        let has_lost =
            match known.map_or(Ordering::Greater, |known| cluster.epoch.cmp(&known.epoch)) {
                Ordering::Less => true,
                Ordering::Equal => is_behind || self.following.went_back,
                Ordering::Greater => false,
            };
        if let Some(known) = other.filter(|_| !self.has_registered()) {
            self.fail(format!("the data directory belongs to cluster {}, but {source} holds cluster {}; correct catalog or data-dir. If that one was initialised by mistake after etcd was lost, delete its key `cluster` with etcdctl, start the brokers and run `felix-uring cluster recover`", known.id, cluster.id));
        } else if other.is_some() || has_lost {
            self.went_back();
        } else if let Some(feature) = cluster
            .needs
            .iter()
            .find(|name| !FEATURES.contains(&name.as_str()))
        {
            self.fail(format!(
                "the cluster needs the feature {feature:?}, which this release lacks; upgrade it"
            ));
        } else if cluster.state == ClusterState::Recovering {
            self.suspend(Trouble::Recovering);
        } else {
            return true;
        }
        false
    }

    fn is_same_epoch(&self, other: &View) -> bool {
        let epoch = |view: &View| view.cluster.as_ref().map(|cluster| cluster.epoch);
        epoch(&self.view) == epoch(other)
    }

    /// Handles the answer to a read. `seen` was the highest known revision when the read was sent.
    pub(super) fn on_entries(
        &mut self,
        entries: &[Entry],
        has_more: bool,
        revision: Revision,
        seen: Revision,
    ) {
        let stage = std::mem::replace(&mut self.following.stage, Stage::Checking);
        let was_watching = matches!(stage, Stage::Watching { .. });
        let (mut next, is_page) = match stage {
            Stage::Loading { next, .. } => (next, true),
            Stage::Checking | Stage::Watching { .. } => (Box::default(), false),
        };
        if next.revision == 0 {
            next.revision = revision;
        }
        for entry in entries {
            next.apply(entry);
        }
        if let Some(last) = entries.last().filter(|_| is_page && has_more) {
            let from = format!("{}\0", last.key);
            self.following.stage = Stage::Loading { next, from };
            return;
        }
        if !self.may_follow(
            &next,
            revision < seen || (is_page && next.has_lost_writes_of(&self.view)),
        ) {
            return;
        }
        if is_page {
            self.adopt(*next);
        } else if !self.is_same_epoch(&next)
            || self.following.must_load
            || (!was_watching && revision > self.view.revision)
        {
            // Reload all keys. If etcd was restored from a backup and has since passed the view's revision, resuming
            // the watch would not reveal the lost writes.
            self.following.stage = Stage::Loading {
                next: Box::default(),
                from: String::new(),
            };
            return;
        }
        self.following.highest = self.following.highest.max(revision);
        self.following.stage = Stage::Watching {
            check_at: self.now + CHECK_PERIOD,
        };
        if !was_watching {
            self.following.watch += 1;
            (self.following.progress, self.following.lag) = (0, None);
            self.outputs.push_back(Output::Watch {
                id: self.following.watch,
                from: self.view.revision + 1,
            });
            self.recovered();
        } else if matches!(
            self.trouble,
            Some((Trouble::Store(StoreError::Invalid(_)), _))
        ) {
            // The request that etcd refused may be needed no more. If it is, it is sent and reported again.
            self.recovered();
        }
    }

    fn adopt(&mut self, mut next: View) {
        if self.is_same_epoch(&next) {
            next.inherit_unreadable(&self.view);
        } else {
            self.following.highest = 0;
            self.registration.on_new_epoch();
        }
        for (key, why) in &next.unreadable {
            tracing::error!("the catalog's key {key} {why}");
        }
        (self.following.must_load, self.following.went_back) = (false, false);
        self.following.behind_since = None;
        if next.has_other_leaders_than(&self.view) {
            self.pacing.on_promotion(self.now);
        }
        (self.view, self.routes_changed) = (next, true);
        self.distrust_absences();
        self.on_view_changed();
    }

    pub fn handle_watch(&mut self, id: u64, event: WatchEvent, now: MonoTime) {
        self.now = now;
        if id != self.following.watch || !self.is_current() {
            return;
        }
        match event {
            WatchEvent::Progress(revision) => self.following.progress = revision,
            WatchEvent::Changed(entries) => self.on_changed(&entries),
            WatchEvent::Ended(error) => {
                self.on_interrupted(error);
                self.pause(Task::Read, RETRY);
            }
        }
    }

    fn on_changed(&mut self, entries: &[Entry]) {
        let cluster = Key::Cluster.to_string();
        if entries.iter().any(|entry| entry.key == cluster) {
            // A change of the key `cluster` may mean that the catalog was deleted or is being recovered, so reload all
            // keys.
            self.following.must_load = true;
            return self.check_again();
        }
        let unreadable = self.view.unreadable.len();
        for entry in entries {
            self.apply(entry);
            self.view.revision = self.view.revision.max(entry.revision);
        }
        if let Some((key, why)) = self.view.unreadable.iter().nth(unreadable) {
            tracing::error!(
                unreadable = self.view.unreadable.len(),
                "the catalog's key {key} {why}"
            );
        }
        self.following.highest = self.following.highest.max(self.view.revision);
        self.on_view_changed();
    }
}

#[cfg(test)]
mod tests {
    use super::super::MemberConfig;
    use super::*;
    use crate::etcd::store::{Body, Response};
    use crate::etcd::values::{Cluster, Id, encode};
    use crate::etcd::view::Snapshot;
    use felix_uring_protocol::ids::NodeId;

    /// Runs a broker that has seen revision 9 for 70 s. `answer` gives the revision that etcd reports to a read, by the
    /// time in ms. The first request for a lease is refused as invalid.
    fn run(answer: impl Fn(u64) -> Result<Revision, StoreError>) -> Member {
        let entries = vec![Entry {
            key: Key::Cluster.to_string(),
            value: Some(encode(&Cluster::new(Id(1), None, ClusterState::Running))),
            revision: 2,
        }];
        let config = MemberConfig {
            me: NodeId::new("a").unwrap(),
            storage: Id(2),
            process: Id(3),
            node: Default::default(),
            started_s: 0,
            lease: Duration::from_secs(10),
            confirm_after: Duration::from_secs(1),
            source: "etcd".into(),
        };
        let remembered = Snapshot {
            revision: 9,
            entries: entries.clone(),
        };
        let mut member = Member::new(config, Some(&remembered), MonoTime::ZERO);
        let mut refusal = Some(StoreError::Invalid("too large".into()));
        for ms in (0..70_000).step_by(100) {
            let now = MonoTime::from_micros(ms * 1000);
            while let Some(output) = member.poll(now) {
                if let Output::Request(Task::Read, _) = output {
                    let body = Body::Entries {
                        entries: entries.clone(),
                        has_more: false,
                    };
                    let response = answer(ms).map(|revision| Response { revision, body });
                    member.handle_response(Task::Read, response, now);
                } else if let Output::Request(Task::Lease, _) = output
                    && let Some(refusal) = refusal.take()
                {
                    member.handle_response(Task::Lease, Err(refusal), now);
                    assert!(member.trouble().is_some());
                }
            }
        }
        member
    }

    /// Whether a broker trusts etcd again after etcd has reported an earlier revision for `stale_ms`.
    fn follows_after(stale_ms: u64) -> bool {
        let member = run(|ms| Ok(if ms < stale_ms { 5 } else { 9 }));
        assert_eq!(member.trouble().is_none(), member.is_current());
        member.is_current()
    }

    #[test]
    fn stale_reads_pass_but_a_store_that_stays_behind_is_left_for_good() {
        assert!(follows_after(1) && follows_after(3_000));
        assert!(!follows_after(8_000));
    }

    #[test]
    fn a_refused_request_is_no_trouble_for_ever() {
        assert_eq!(run(|_| Ok(9)).trouble(), None);
    }

    #[test]
    fn an_outage_after_a_stale_read_is_reported() {
        let outage = || StoreError::Unavailable("no route".into());
        let member = run(|ms| if ms == 0 { Ok(5) } else { Err(outage()) });
        assert_eq!(member.trouble().unwrap().0, Trouble::Store(outage()));
    }
}
