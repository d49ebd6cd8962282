//! Completes the tables of a file for `apply`: a setting that the file leaves out keeps its value in the cluster.
//!
//! Most defaults protect less than what an operator has set, often in a hurry and with `cluster set`. The next routine
//! `apply` must not take that back.

use std::collections::BTreeSet;

use felix_uring_catalog::Consistency;
use felix_uring_catalog::etcd::values::{Spec, TenantKeys};

/// One table of the file.
pub(super) struct Table<'a> {
    written: &'a BTreeSet<String>,
    /// The keys that it leaves out, and whose value in the cluster is not the default.
    kept: Vec<&'static str>,
}

impl<'a> Table<'a> {
    pub(super) fn with_keys(written: &'a BTreeSet<String>) -> Self {
        Self {
            written,
            kept: Vec::new(),
        }
    }

    fn keep<T: PartialEq>(&mut self, key: &'static str, wanted: &mut T, old: T) {
        if !self.written.contains(key) && *wanted != old {
            *wanted = old;
            self.kept.push(key);
        }
    }

    /// `operator` is not kept, because leaving it out only takes a right away.
    pub(super) fn complete_tenant(&mut self, wanted: &mut TenantKeys, old: &TenantKeys) {
        self.keep("suspended", &mut wanted.suspended, old.suspended);
        let quotas = &mut wanted.quotas;
        let old = old.quotas;
        self.keep(
            "in_bytes_per_s",
            &mut quotas.in_bytes_per_s,
            old.in_bytes_per_s,
        );
        self.keep(
            "out_bytes_per_s",
            &mut quotas.out_bytes_per_s,
            old.out_bytes_per_s,
        );
        self.keep("stored_bytes", &mut quotas.stored_bytes, old.stored_bytes);
        self.keep("connections", &mut quotas.connections, old.connections);
    }

    pub(super) fn complete_new(&self, wanted: &mut Spec, default_replicas: u16) {
        if !self.written.contains("replicas") {
            wanted.replicas = default_replicas;
        }
        if !self.written.contains("consistency") {
            wanted.consistency = Consistency::default_for(wanted.replicas);
        }
    }

    pub(super) fn complete_existing(&mut self, wanted: &mut Spec, old: &Spec) {
        self.keep("shards", &mut wanted.shards, old.shards);
        self.keep("routing", &mut wanted.routing, old.routing);
        self.keep("replicas", &mut wanted.replicas, old.replicas);
        let level = old.wanted_consistency();
        let level = level.after_resize(old.replicas, wanted.replicas);
        self.keep("consistency", &mut wanted.consistency, level);
        self.keep(
            "retention_bytes",
            &mut wanted.retention_bytes,
            old.retention_bytes,
        );
        self.keep(
            "retention_age",
            &mut wanted.retention_age_s,
            old.retention_age_s,
        );

        let queue = &mut wanted.queue;
        let old = old.queue.clone();
        self.keep("keep_for", &mut queue.keep_for, old.keep_for);
        // The limit counts what is kept for those groups, and so ends with the last of them.
        if !queue.keep_for.is_empty() {
            self.keep(
                "max_backlog_bytes",
                &mut queue.max_backlog_bytes,
                old.max_backlog_bytes,
            );
        }
        self.keep("group_order", &mut queue.order, old.order);
        self.keep(
            "group_retry_delays",
            &mut queue.retry_delays,
            old.retry_delays,
        );
        self.keep(
            "group_max_attempts",
            &mut queue.max_attempts,
            old.max_attempts,
        );
        self.keep(
            "group_visibility_timeout",
            &mut queue.visibility_timeout,
            old.visibility_timeout,
        );
    }

    /// Tells the operator what the cluster has and the file lacks.
    pub(super) fn note(&self, owner: &str) -> Option<String> {
        let keys = self.kept.join(", ");
        (!keys.is_empty()).then(|| format!("keep {keys} of {owner}, which the file leaves out"))
    }
}
