//! An in-memory model of etcd: keys, revisions, transactions and leases.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::{
    Body, Change, Entry, Health, LeaseId, Request, Response, Revision, Step, StoreError,
};

/// Keys in one page of a range read. Small, so that every load of the catalog takes several pages.
const PAGE_KEYS: usize = 8;

/// The state of etcd. A clone serves as a snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct Store {
    pub revision: Revision,
    pub compacted: Revision,
    pub is_full: bool,
    keys: BTreeMap<String, (Entry, Option<LeaseId>)>,
    history: Vec<Entry>,
    /// Each lease's time to live, and the time of its last renewal in microseconds.
    leases: BTreeMap<LeaseId, (Duration, u64)>,
    last_lease: LeaseId,
}

impl Store {
    pub(crate) fn get(&self, key: &str) -> Entry {
        let absent = || Entry::absent(key, 0);
        self.keys.get(key).map_or_else(absent, |it| it.0.clone())
    }

    pub(crate) fn changes(&self, from: Revision, to: Revision) -> &[Entry] {
        let rest = &self.history[self.history.partition_point(|it| it.revision < from)..];
        &rest[..rest.partition_point(|it| it.revision <= to)]
    }

    pub(crate) fn would_apply(&self, step: &Step) -> bool {
        step.unchanged
            .iter()
            .all(|(key, at)| self.get(key).revision == *at)
    }

    pub(crate) fn serve(&mut self, request: &Request, now_us: u64) -> Result<Response, StoreError> {
        let body = match *request {
            Request::Get(ref key) => {
                let entries = Vec::from_iter(self.keys.get(key).map(|it| it.0.clone()));
                Body::Entries {
                    entries,
                    has_more: false,
                }
            }
            Request::Page {
                ref from,
                revision: 0,
            } => self.page(from, self.revision)?,
            Request::Page { ref from, revision } => self.page(from, revision)?,
            Request::Write { .. } | Request::Grant(_) if self.is_full => {
                return Err(StoreError::Full);
            }
            Request::Write {
                ref cluster,
                ref steps,
            } => match self.get(&Key::Cluster.to_string()).value == *cluster {
                true => Body::Written(self.write(steps)?),
                false => Body::ClusterChanged,
            },
            Request::Grant(ttl) => {
                self.last_lease += 1;
                self.leases.insert(self.last_lease, (ttl, now_us));
                Body::Lease {
                    id: self.last_lease,
                    ttl,
                }
            }
            Request::KeepAlive(id) => {
                let (ttl, since_us) = self.leases.get_mut(&id).ok_or(StoreError::LeaseExpired)?;
                *since_us = now_us;
                Body::Lease { id, ttl: *ttl }
            }
            Request::Revoke(id) => {
                self.revoke(id);
                Body::Revoked
            }
            Request::Health => Body::Health(Health {
                version: "3.5.16".into(),
                used_bytes: self.is_full.into(),
                quota_bytes: 1,
                is_full: self.is_full,
            }),
        };
        Ok(Response {
            revision: self.revision,
            body,
        })
    }

    fn page(&self, from: &str, revision: Revision) -> Result<Body, StoreError> {
        if revision < self.compacted {
            return Err(StoreError::Compacted);
        }
        let later_keys = self
            .changes(0, revision)
            .iter()
            .filter(|it| *it.key >= *from);
        let newest = BTreeMap::from_iter(later_keys.map(|it| (&it.key, it)));
        let mut present = newest.into_values().filter(|it| it.value.is_some());
        Ok(Body::Entries {
            entries: present.by_ref().take(PAGE_KEYS).cloned().collect(),
            has_more: present.next().is_some(),
        })
    }

    pub(crate) fn write(&mut self, steps: &[Step]) -> Result<Vec<Result<(), Entry>>, StoreError> {
        let (mut results, mut changes) = (Vec::new(), Vec::new());
        for step in steps {
            if self.would_apply(step) {
                changes.extend(&step.changes);
                results.push(Ok(()));
            } else {
                results.push(Err(self.get(&step.unchanged[0].0)));
            }
        }
        if changes.iter().any(
            |it| matches!(it, Change::Put { lease: Some(id), .. } if !self.leases.contains_key(id)),
        ) {
            return Err(StoreError::LeaseExpired);
        }
        let revision = self.revision + 1;
        for change in changes {
            match change.clone() {
                Change::Put { key, value, lease } => {
                    assert_ne!(self.get(&key).revision, revision, "{key} is put twice");
                    let entry = Entry {
                        key: key.clone(),
                        value: Some(value),
                        revision,
                    };
                    self.history.push(entry.clone());
                    self.keys.insert(key, (entry, lease));
                    self.revision = revision;
                }
                Change::Delete(key) => self.delete(revision, |it, _| it == key),
                Change::DeletePrefix(prefix) => {
                    self.delete(revision, |it, _| it.starts_with(&prefix))
                }
            }
        }
        Ok(results)
    }

    fn delete(&mut self, revision: Revision, matches: impl Fn(&str, Option<LeaseId>) -> bool) {
        for (key, _) in self.keys.extract_if(.., |key, it| matches(key, it.1)) {
            self.history.push(Entry::absent(&key, revision));
            self.revision = revision;
        }
    }

    fn revoke(&mut self, id: LeaseId) {
        self.leases.remove(&id);
        self.delete(self.revision + 1, |_, lease| lease == Some(id));
    }

    pub(crate) fn expire_leases(&mut self, now_us: u64) {
        for (id, (ttl, since_us)) in self.leases.clone() {
            if Duration::from_micros(now_us - since_us) >= ttl {
                self.revoke(id);
            }
        }
    }

    /// Renews all leases, as etcd does when it elects a new leader.
    pub(crate) fn restart_leases(&mut self, now_us: u64) {
        self.leases.values_mut().for_each(|it| it.1 = now_us);
    }
}
