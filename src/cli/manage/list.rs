//! `list`: the tenants, streams and caches that the cluster serves.

use std::io::Write;

use bytesize::ByteSize;
use clap::Args;
use felix_uring_catalog::etcd::export::format_age;
use felix_uring_catalog::etcd::values::TenantKeys;
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::policy::format_time;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;
use serde_json::{Value, json};

use super::Result;
use super::brokers::Admins;
use super::session::{Access, cluster_of, listing, names};
use super::tenant::describe_quotas;
use crate::status::table;

#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    access: Access,
}

impl List {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let view = self.access.open()?.load()?;
        cluster_of(&view)?;
        let sizes = self.admins.sizes(&view);
        let (mut tenants, mut tenant_rows) = (Vec::new(), Vec::new());
        for (id, tenant) in &view.tenants {
            let key_ids: Vec<_> = tenant.keys.iter().map(|key| &key.kid).collect();
            tenant_rows.push(json!({
                "tenant": id.as_str(), "key_ids": names(&key_ids),
                "access": access(tenant), "quotas": describe_quotas(&tenant.quotas),
            }));
            let (quotas, revoked) = (tenant.quotas, tenant.revoked.iter());
            let revoked = revoked.map(|(sub, time)| json!({ "sub": sub, "issued_before": time }));
            tenants.push(json!({
                "tenant": id.as_str(), "key_ids": key_ids, "suspended": tenant.suspended,
                "operator": tenant.operator, "revoked": Vec::from_iter(revoked),
                "quotas": {
                    "in_bytes_per_s": quotas.in_bytes_per_s, "out_bytes_per_s": quotas.out_bytes_per_s,
                    "stored_bytes": quotas.stored_bytes, "connections": quotas.connections,
                },
            }));
        }
        for (json, tenant) in tenants
            .iter_mut()
            .zip(view.tenants.values())
            .filter(|it| !it.1.trust.is_empty())
        {
            json["trusts"] = json!(tenant.trust);
            json["issuer_options"] = json!(tenant.issuer_options);
        }
        let (mut declared, mut rows) = (Vec::new(), Vec::new());
        let mut queue_rows = Vec::new();
        for (name, spec) in &view.specs {
            let is_heard = |node| sizes.capacities.contains_key(node);
            let shards = view.shards_of(name).map(|(id, state)| {
                let bytes = sizes.shards.get(id).copied().unwrap_or(0);
                state.replicas.iter().any(is_heard).then_some(bytes)
            });
            let bytes: Option<u64> = shards.sum();
            let mut row = json!({
                "name": name.to_string(), "shards": spec.shards, "replicas": spec.replicas,
                "consistency": spec.consistency.as_str(), "retention_bytes": spec.retention_bytes,
                "retention_age_s": spec.retention_age_s, "stored_bytes": bytes,
                "restoring": view.restoring(name).is_some(),
            });
            let queue = &spec.queue;
            if !queue.is_default() {
                row["queue"] = json!(queue);
                let settings = queue.describe().join("; ");
                queue_rows.push(json!({ "queue": name.to_string(), "settings": settings }));
            }
            declared.push(row.clone());
            row["size"] = bytes.map(|it| ByteSize(it).to_string()).into();
            if name.kind == ShardKind::Stream {
                row["retention"] = retention(spec.retention_bytes, spec.retention_age_s);
            }
            rows.push(row);
        }
        let columns = [
            "name",
            "shards",
            "replicas",
            "consistency",
            "retention",
            "size",
        ];
        let mut text = vec![
            table(&["tenant", "key_ids", "access", "quotas"], &tenant_rows),
            table(&columns, &rows),
        ];
        if !queue_rows.is_empty() {
            text.push(table(&["queue", "settings"], &queue_rows));
        }
        text.extend(describe_dormant(&view));
        let removed = kept_until(&view)
            .map(|(name, time)| json!({ "name": name.to_string(), "kept_until": time }));
        let removed = Vec::from_iter(removed);
        let json = json!({ "tenants": tenants, "declared": declared, "removed": removed });
        self.access.print(out, &json, &text.join("\n\n"))
    }
}

/// The removals that can be undone, each with the end of its grace period in seconds since the Unix epoch.
fn kept_until(view: &View) -> impl Iterator<Item = (&Name, u64)> {
    view.kept_names().filter_map(|name| {
        let kept = view.gone[name].kept.as_ref()?;
        Some((name, kept.removed_s.saturating_add(kept.grace_s)))
    })
}

/// Lists the names that are stored but not served, if there are any.
pub(super) fn describe_dormant(view: &View) -> Option<String> {
    let restoring = view
        .restoring_names()
        .map(|name| format!("{name} is being restored"));
    let removed = kept_until(view).map(|(name, time)| {
        let time = format_time(time);
        format!(
            "{name} was removed; `felix-uring cluster remove --undo` brings it back until {time}"
        )
    });
    let lines = Vec::from_iter(restoring.chain(removed));
    (!lines.is_empty()).then(|| listing("not served:", &lines))
}

fn access(tenant: &TenantKeys) -> String {
    let state = match tenant.suspended {
        true => "suspended",
        false => "active",
    };
    let notes = [
        Some(state.to_owned()),
        tenant.operator.then(|| "operator".to_owned()),
        (!tenant.revoked.is_empty()).then(|| format!("{} revoked", tenant.revoked.len())),
    ];
    let sources = tenant
        .trust
        .sources()
        .map(|it| format!("trusts {}", it.url()));
    names(notes.into_iter().flatten().chain(sources))
}

/// A limit that is not declared is that of the brokers.
fn retention(bytes: Option<u64>, age_s: Option<u64>) -> Value {
    let age = age_s.filter(|seconds| *seconds > 0).map(format_age);
    let size = bytes
        .filter(|it| *it > 0)
        .map(|it| format!("{} a shard", ByteSize(it)));
    let limits = names(age.into_iter().chain(size));
    match (limits.is_empty(), bytes.and(age_s)) {
        (false, _) => limits.into(),
        (true, Some(_)) => "for ever".into(),
        (true, None) => "default".into(),
    }
}
