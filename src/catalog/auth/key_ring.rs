//! The keys that a broker has fetched, and when it fetches them again. It does no I/O.
//!
//! Anybody can show a token with an unknown key id, so the fetches that tokens cause are limited for each source and
//! over all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::jwt::Key;
use crate::Catalog;
use crate::trust::KeySource;

/// How long a fetch may take, discovery included.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_IN_FLIGHT: usize = 8;
const RENEWAL: Duration = Duration::from_secs(600);
const FIRST_RETRY: Duration = Duration::from_secs(15);
const LONGEST_RETRY: Duration = Duration::from_secs(300);
/// Between two fetches of one source that tokens cause.
const COOL_DOWN: Duration = Duration::from_secs(10);
/// Over all sources, tokens cause so many fetches at once, and then one a second.
const BURST: u64 = 5;
/// A key may have been withdrawn while its source cannot be reached, so it is not used forever.
const MAX_AGE_S: u64 = 24 * 3600;
/// Keys that have not been renewed for this long need attention. A shorter outage of an issuer harms nobody.
const AGEING_S: u64 = 3600;

/// A key set as it is kept for the next start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Fetched {
    pub source: KeySource,
    /// Seconds since the epoch.
    pub fetched_s: u64,
    pub set: serde_json::Value,
}

/// A source whose tokens are refused, or will be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyTrouble {
    pub url: String,
    /// For how many more seconds its keys serve; 0 if there is no usable key.
    pub serves_s: u64,
}

#[derive(Debug, Default)]
struct Entry {
    /// The algorithms that each tenant accepts from this source.
    accepted: BTreeSet<Vec<String>>,
    good: Option<(Fetched, Arc<[Key]>)>,
    due: Duration,
    retry: Duration,
    cool_at: Duration,
    is_wanted: bool,
    is_in_flight: bool,
}

impl Entry {
    /// Whether every tenant that trusts the source has a key from it that it accepts.
    fn has_usable_keys(&self) -> bool {
        let keys = self.good.as_ref().map_or(&[][..], |(_, keys)| keys);
        let has_key = |algorithm: &String| keys.iter().any(|key| key.algorithm() == algorithm);
        self.accepted
            .iter()
            .all(|algorithms| algorithms.iter().any(has_key))
    }

    /// Seconds until the keys are too old to use.
    fn left_s(&self, now_s: u64) -> u64 {
        self.good.as_ref().map_or(0, |(fetched, _)| {
            let end_s = fetched.fetched_s.saturating_add(MAX_AGE_S);
            end_s.saturating_sub(now_s)
        })
    }

    fn is_failing(&self) -> bool {
        !self.retry.is_zero()
    }

    fn back_off(&mut self, now: Duration) {
        self.retry = (2 * self.retry).clamp(FIRST_RETRY, LONGEST_RETRY);
        self.due = now + self.retry;
    }

    /// The `serves_s` of its [`KeyTrouble`]. A source whose first fetch has not ended is in no trouble yet.
    fn trouble(&self, now_s: u64) -> Option<u64> {
        if !self.has_usable_keys() {
            return (self.is_failing() || self.good.is_some()).then_some(0);
        }
        let left_s = self.left_s(now_s);
        (self.is_failing() && left_s <= MAX_AGE_S - AGEING_S).then_some(left_s)
    }
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<KeySource, Entry>,
    /// The time of the last poll. All times count from the fetcher's start.
    now: Duration,
    /// When the whole burst is available again.
    refilled_at: Duration,
    fetcher: Option<Waker>,
}

/// Shared by the cores and the fetcher. A core locks it only when keys have changed or are missing.
#[derive(Debug, Default)]
pub struct KeyRing {
    version: AtomicU64,
    state: Mutex<State>,
}

impl KeyRing {
    /// Rises when keys change.
    #[inline]
    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(super) fn keys(&self, source: &KeySource) -> Arc<[Key]> {
        let state = self.state.lock();
        let good = state.entries.get(source).and_then(|it| it.good.as_ref());
        good.map(|it| Arc::clone(&it.1)).unwrap_or_default()
    }

    /// `fetcher` is woken when [`Self::poll_due`] must be called before its next deadline.
    pub fn set_waker(&self, fetcher: Waker) {
        self.state.lock().fetcher = Some(fetcher);
    }

    pub fn on_catalog(&self, catalog: &Catalog) {
        let mut sources = BTreeMap::<_, BTreeSet<_>>::new();
        for (_, policy) in catalog.policies() {
            for (source, algorithms) in policy.issuer_options.sources(&policy.trust) {
                sources.entry(source).or_default().insert(algorithms);
            }
        }
        let mut state = self.state.lock();
        if !state.entries.keys().eq(sources.keys()) {
            state
                .entries
                .retain(|source, _| sources.contains_key(source));
            state.fetcher.iter().for_each(Waker::wake_by_ref);
        }
        for (source, accepted) in sources {
            state.entries.entry(source).or_default().accepted = accepted;
        }
    }

    /// A token names a key that `source` may have added. True if a fetch will end soon enough to wait for it.
    pub(super) fn want(&self, source: &KeySource) -> bool {
        let state = &mut *self.state.lock();
        // Without an entry, the caller's core has the catalog earlier than the one that passes it here.
        state.entries.get_mut(source).is_none_or(|entry| {
            if !entry.is_in_flight && !std::mem::replace(&mut entry.is_wanted, true) {
                state.fetcher.iter().for_each(Waker::wake_by_ref);
            }
            entry.is_in_flight || entry.cool_at <= state.now
        })
    }

    /// The fetches to start, each of which must end in [`Self::on_fetched`] or [`Self::on_failed`]. Call it every second.
    pub fn poll_due(&self, now: Duration) -> Vec<KeySource> {
        let state = &mut *self.state.lock();
        state.now = now;
        let in_flight = state.entries.values().filter(|it| it.is_in_flight).count();
        let mut due = Vec::new();
        for (source, entry) in state.entries.iter_mut().filter(|it| !it.1.is_in_flight) {
            let has_credit = state.refilled_at <= now + Duration::from_secs(BURST - 1);
            let is_wanted = entry.is_wanted && entry.cool_at <= now && has_credit;
            if in_flight + due.len() < MAX_IN_FLIGHT && (is_wanted || entry.due <= now) {
                if entry.due > now {
                    entry.cool_at = now + COOL_DOWN;
                    state.refilled_at = state.refilled_at.max(now) + Duration::from_secs(1);
                }
                (entry.is_in_flight, entry.is_wanted) = (true, false);
                due.push(source.clone());
            }
        }
        due
    }

    /// Takes a key set of the last run, unless it is too old or the catalog no longer names its source.
    pub fn restore(&self, stored: Fetched, now_s: u64) -> Result<(), String> {
        match now_s.saturating_sub(stored.fetched_s) < MAX_AGE_S {
            true => self.insert(stored, None).map(drop),
            false => Ok(()),
        }
    }

    /// The set replaces the earlier one, even if it has no usable key. Returns whether the keys have changed.
    /// After an error the fetch has yet to end.
    pub fn on_fetched(&self, fetched: Fetched, now: Duration) -> Result<bool, String> {
        self.insert(fetched, Some(now))
    }

    /// `ended` is the time of the fetch, if it was made in this run.
    fn insert(&self, fetched: Fetched, ended: Option<Duration>) -> Result<bool, String> {
        let keys: Arc<[Key]> = Key::of_set(&fetched.set)?.into();
        let mut state = self.state.lock();
        let Some(entry) = state.entries.get_mut(&fetched.source) else {
            return Ok(false);
        };
        let is_new = entry.good.as_ref().is_none_or(|it| it.1 != keys);
        entry.good = Some((fetched, keys));
        entry.is_in_flight = false;
        entry.is_wanted = false;
        match ended {
            Some(now) if entry.has_usable_keys() => {
                entry.retry = Duration::ZERO;
                entry.due = now + RENEWAL;
            }
            Some(now) => entry.back_off(now),
            None => entry.due = Duration::ZERO,
        }
        self.version.fetch_add(is_new.into(), Ordering::Release);
        Ok(is_new)
    }

    /// Returns for how many more seconds the last good keys serve.
    pub fn on_failed(&self, source: &KeySource, now: Duration, now_s: u64) -> u64 {
        let mut state = self.state.lock();
        let Some(entry) = state.entries.get_mut(source) else {
            return 0;
        };
        entry.back_off(now);
        entry.is_in_flight = false;
        entry.cool_at = entry.cool_at.max(now + FETCH_TIMEOUT);
        let left_s = entry.left_s(now_s);
        if entry.good.take_if(|_| left_s == 0).is_some() {
            self.version.fetch_add(1, Ordering::Release);
        }
        left_s
    }

    /// How many sources have failed at their last fetch.
    pub fn failing(&self) -> usize {
        self.state
            .lock()
            .entries
            .values()
            .filter(|entry| entry.is_failing())
            .count()
    }

    /// The sources whose keys are missing or ageing.
    pub fn troubles(&self, now_s: u64) -> Vec<KeyTrouble> {
        let state = self.state.lock();
        let troubled = state.entries.iter().filter_map(|(source, entry)| {
            Some(KeyTrouble {
                serves_s: entry.trouble(now_s)?,
                url: source.url().to_owned(),
            })
        });
        troubled.collect()
    }

    /// Whether a tenant that trusts `source` has no key from it that it accepts.
    pub fn lacks_keys(&self, source: &KeySource) -> bool {
        self.state
            .lock()
            .entries
            .get(source)
            .is_some_and(|entry| !entry.has_usable_keys())
    }

    pub fn to_store(&self) -> Vec<Fetched> {
        self.state
            .lock()
            .entries
            .values()
            .filter_map(|it| Some(it.good.as_ref()?.0.clone()))
            .collect()
    }
}
