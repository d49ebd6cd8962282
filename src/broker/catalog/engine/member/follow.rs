//! Keeping the view current: read all pages at one revision, watch from there, and after every
//! interruption make sure that the store is still the one that was followed.

use std::cmp::Ordering;
use std::time::Duration;

use super::{Member, Output, Task, Trouble, RETRY};
use crate::catalog::engine::key::Key;
use crate::catalog::engine::store::{Entry, Request, Revision, StoreError, WatchEvent};
use crate::catalog::engine::values::{ClusterState, FEATURES};
use crate::catalog::engine::view::View;
use crate::proto::MonoTime;

const CHECK_PERIOD: Duration = Duration::from_secs(60);
/// Between looks at a store that may not be followed.
const SUSPENDED_PERIOD: Duration = Duration::from_secs(1);
/// A watch that lags this long is asked for its progress, and after as long again opened anew.
const LAG_LIMIT: Duration = Duration::from_secs(1);

/// A member of etcd that has stood still may answer a read from the past. A store that is still behind after this
/// long has lost writes.
const STALE_READS_END: Duration = Duration::from_secs(5);

#[derive(Debug)]
enum Stage {
    /// Reading the key `cluster`.
    Checking,
    /// The old view stays in force until this one is whole.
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

#[derive(Debug)]
pub(super) struct Following {
    stage: Stage,
    /// The highest revision of this epoch that is known to have existed.
    pub highest: Revision,
    /// Ends only with a new epoch: revisions that catch up again are other writes.
    went_back: bool,
    /// Since when the store has seemed to be behind. Nothing is written meanwhile.
    behind_since: Option<MonoTime>,
    must_load: bool,
    watch: u64,
    /// Never watched from: old servers let progress overtake changes.
    progress: Revision,
    lag: Option<Lag>,
}

impl Following {
    pub fn new(highest: Revision) -> Self {
        Self {
            stage: Stage::Checking,
            highest,
            went_back: false,
            behind_since: None,
            must_load: true,
            watch: 0,
            progress: 0,
            lag: None,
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

    /// The store has reached `revision`, so the watch must.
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

    /// Stops writing until the store has been checked, and then watches anew.
    pub(super) fn check_again(&mut self) {
        self.planned.clear();
        let is_reading = self
            .calls
            .get(&Task::Read)
            .is_some_and(|call| call.in_flight.is_some());
        // A load checks what it has read, and its page in flight must not be taken for a check.
        if self.is_current() || !is_reading {
            self.following.stage = Stage::Checking;
        }
    }

    pub(super) fn on_interrupted(&mut self, error: StoreError) {
        if error == StoreError::Compacted {
            self.following.must_load = true;
        } else if self.following.behind_since.is_none() {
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

    /// Whether the store may be followed, judged by the key `cluster` in `found`.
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

    /// `seen` was the highest known revision when the read was sent.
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
            // A watch cannot tell missed writes from those of a restored store that has caught up.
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
        (self.view, self.has_news) = (next, true);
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
            // It may have been deleted with all other keys, or be in recovery.
            self.following.must_load = true;
            return self.check_again();
        }
        let unreadable = self.view.unreadable.len();
        for entry in entries {
            self.has_news |= self.view.apply(entry);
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
