//! Chooses the tenants that a restore creates, and keeps it from bringing back access that was withdrawn.

use std::sync::Arc;

use felix_uring_catalog::etcd::values::TenantKeys;
use felix_uring_catalog::etcd::view::Versioned;
use felix_uring_catalog::policy::format_time;
use felix_uring_protocol::ids::TenantId;
use serde_json::json;

use super::plan::Plan;
use super::{Restore, UNCHANGED};
use crate::backup::history::{Origin, Summary};
use crate::backup::{CommandError, Result};
use crate::manage::access::{granted, has_removed, revived};
use crate::manage::listing;

impl Restore<'_> {
    /// Fails if the plan makes a withdrawn key, issuer or token valid again, unless the operator has asked for that.
    pub(super) fn judge_access(&self, plan: &mut Plan) -> Result<()> {
        if plan.revivals.is_empty() || self.args.restore_access {
            for revival in &plan.revivals {
                plan.findings.warn("access is restored", revival);
            }
            return Ok(());
        }
        let revivals = listing(
            "the restore would bring back access that was withdrawn:",
            &Vec::from_iter(plan.revivals.iter().cloned()),
        );
        Err(CommandError::usage(format!(
            "{revivals}\n{UNCHANGED}; first declare the tenant with the keys and revocations that it \
             should have, or add --restore-access"
        )))
    }

    /// Older records must not bring back access that was withdrawn since, so a tenant is taken from the newest backup
    /// of its cluster, with the revocations of any cluster that followed.
    fn last_saved_tenant(&self, id: &TenantId, backup: &Summary) -> Option<Versioned<TenantKeys>> {
        let mut tenant = backup.catalog.tenants.get(id)?.clone();
        for later in Vec::from_iter(self.history.after(backup)).into_iter().rev() {
            match later.catalog.tenants.get(id) {
                Some(newer) if later.origin() == backup.origin() => tenant = newer.clone(),
                Some(other) => {
                    let merged = Arc::make_mut(&mut tenant.value);
                    merged.suspended |= other.suspended;
                    for (subject, time) in &other.revoked {
                        let known = merged.revoked.entry(subject.clone()).or_default();
                        *known = *time.max(known);
                    }
                }
                None => {}
            }
        }
        Some(tenant)
    }

    pub(super) fn plan_tenant(
        &self,
        id: &TenantId,
        backup: &Summary,
        plan: &mut Plan,
    ) -> Result<()> {
        let view = &self.survey.view;
        match (self.last_saved_tenant(id, backup), view.tenants.get(id)) {
            (None, None) => {
                return Err(CommandError::usage(format!(
                    "there is no tenant {id}; create it first"
                )));
            }
            (None, Some(_)) => {}
            (Some(saved), None) => {
                plan.revivals.extend(self.revivals(id, &saved, backup));
                plan.tenants.insert(id.clone(), saved);
            }
            (Some(saved), Some(live)) => {
                let mut lacks = lacking_grants(id, live, &saved);
                let withdrawals = lacking_withdrawals(id, live, &saved);
                // Only the saved cluster itself can have lifted them on purpose.
                let own = view.cluster.as_ref().map(|own| Origin::Etcd(own.id));
                let gets_records = plan.items.iter().any(|item| item.target.tenant == *id);
                if gets_records && own != Some(backup.origin()) {
                    plan.revivals.extend(withdrawals);
                } else {
                    lacks.extend(withdrawals);
                }
                for lack in lacks {
                    let warning = "tenants that exist stay as they are; repeat what is still meant \
                        with `felix-uring cluster revoke` or `set`, or in the catalog file";
                    plan.findings.warn(warning, lack);
                }
            }
        }
        Ok(())
    }

    /// What creating the tenant as `saved` takes back, as far as the cluster and the later backups know.
    fn revivals(&self, id: &TenantId, saved: &TenantKeys, backup: &Summary) -> Vec<String> {
        let mut lines = Vec::new();
        let catalogs = self.history.after(backup).map(|later| &later.catalog);
        for view in catalogs.chain([&*self.survey.view]) {
            let titles = revived(view, id, saved).into_iter();
            lines.extend(
                titles.map(|title| format!("tenant/{id} would trust the removed {title} again")),
            );
        }
        // Backups cannot tell two clusters with a catalog file from one whose streams were all replaced.
        let may_be_same_cluster = |later: &&Summary| match (later.origin(), backup.origin()) {
            (Origin::File(_), Origin::File(_)) => true,
            (later, own) => later == own,
        };
        let mut later = self.history.after(backup).filter(may_be_same_cluster);
        if later.any(|later| later.is_of_everything() && !later.catalog.tenants.contains_key(id)) {
            lines.push(removed_tenant(id));
        }
        let mut later = self.history.after(backup);
        if let Some(newest) = later.find_map(|later| later.catalog.tenants.get(id)) {
            let grants = granted(id, newest, saved).into_iter();
            lines.extend(
                grants.map(|grant| format!("tenant/{id}, unlike in a later backup: {grant}")),
            );
        }
        lines
    }
}

pub(super) fn removed_tenant(id: &TenantId) -> String {
    format!(
        "tenant/{id} seems to have been removed after the backup, and its tokens would be valid again"
    )
}

/// The revocations, removals of keys and suspension that the saved tenant had, and the live one has not.
fn lacking_withdrawals(id: &TenantId, live: &TenantKeys, saved: &TenantKeys) -> Vec<String> {
    let mut lacks = Vec::new();
    for (subject, time) in &saved.revoked {
        if live.revoked.get(subject) < Some(time) {
            let time = format_time(*time);
            lacks.push(format!(
                "tenant/{id} lacks the revocation of {subject:?} before {time}"
            ));
        }
    }
    for key in live.keys.iter().filter(|key| has_removed(id, saved, key)) {
        lacks.push(format!(
            "tenant/{id} lacks the removal of the key {:?}",
            key.kid
        ));
    }
    if saved.suspended && !live.suspended {
        lacks.push(format!("tenant/{id} lacks its suspension"));
    }
    lacks
}

/// The keys and quotas that the saved tenant had, and the live one has not.
fn lacking_grants(id: &TenantId, live: &TenantKeys, saved: &TenantKeys) -> Vec<String> {
    let mut lacks = Vec::new();
    for key in saved.keys.iter().filter(|key| !live.keys.contains(key)) {
        if !has_removed(id, live, key) {
            lacks.push(format!("tenant/{id} lacks the saved key {:?}", key.kid));
        }
    }
    if !saved.quotas.is_unlimited() && saved.quotas != live.quotas {
        lacks.push(format!(
            "tenant/{id} lacks the quotas {}",
            json!(saved.quotas)
        ));
    }
    lacks
}
