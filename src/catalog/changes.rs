//! Describes the differences between two catalogs, for the broker's log messages.

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::model::{Assignment, Catalog, ShardedSpec, Tenant, TenantKey};
use super::policy::{TenantPolicy, format_time};
use super::queue::QueueSettings;

/// Returns one line for each difference. Tenants' keys and policies come first, as only the first lines are logged.
pub fn describe_changes(old: &Catalog, new: &Catalog) -> Vec<String> {
    let mut lines = Vec::new();
    for tenant in new.tenants() {
        let id = tenant.id.as_str();
        let mut changes = key_changes(old.tenant(id), tenant);
        let (was, is) = (old.policy(id), new.policy(id));
        changes.extend(policy_changes(was, is));
        changes.extend(is.issuer_options.changes_since(&was.issuer_options));
        lines.extend(changes.iter().map(|it| format!("tenant {id}: {it}")));
    }
    let is_gone = |it: &&Tenant| new.tenant(it.id.as_str()).is_none();
    let gone = old.tenants().iter().filter(is_gone);
    lines.extend(gone.map(|it| format!("tenant {}: removed", it.id)));
    node_changes(old, new, &mut lines);
    sharded_changes(old, new, &mut lines);
    lines
}

fn key_changes(old: Option<&Tenant>, new: &Tenant) -> Vec<String> {
    let old_keys = old.map_or(&[][..], |it| &it.keys);
    let only = |these: &[TenantKey], others: &[TenantKey], verb| -> Vec<String> {
        let keys = these.iter().filter(|key| !others.contains(key));
        keys.map(|key| format!("key {:?} {verb}", key.kid))
            .collect()
    };
    let added = Vec::from_iter(old.is_none().then(|| "added".to_owned()));
    let removed = only(old_keys, &new.keys, "removed");
    [added, removed, only(&new.keys, old_keys, "added")].concat()
}

fn setting<T: PartialEq + Debug>(name: &str, old: Option<T>, new: Option<T>) -> Option<String> {
    (old != new).then(|| match new {
        Some(value) => format!("{name} is now {value:?}"),
        None => format!("{name} is no longer set"),
    })
}

fn policy_changes(old: &TenantPolicy, new: &TenantPolicy) -> Vec<String> {
    let (was, is) = (old.quotas, new.quotas);
    let settings = [
        setting("suspended", Some(old.is_suspended), Some(new.is_suspended)),
        setting("operator", Some(old.is_operator), Some(new.is_operator)),
        setting("in_bytes_per_s", was.in_bytes_per_s, is.in_bytes_per_s),
        setting("out_bytes_per_s", was.out_bytes_per_s, is.out_bytes_per_s),
        setting("stored_bytes", was.stored_bytes, is.stored_bytes),
        setting("connections", was.connections, is.connections),
    ];
    let revoked = (new.revoked.iter())
        .filter(|(sub, time)| old.revoked.get(*sub) != Some(time))
        .map(|(sub, time)| {
            format!(
                "tokens of {sub:?} issued before {} revoked",
                format_time(*time)
            )
        });
    let forgotten = (old.revoked.keys())
        .filter(|sub| !new.revoked.contains_key(*sub))
        .map(|sub| format!("the revocation of {sub:?} removed"));
    let settings = settings.into_iter().flatten();
    settings
        .chain(revoked)
        .chain(forgotten)
        .chain(new.trust.changes_since(&old.trust))
        .collect()
}

fn node_changes(old: &Catalog, new: &Catalog, lines: &mut Vec<String>) {
    for node in new.nodes() {
        let before = old.node_by_id(node.node_id.as_str()).map(|it| old.node(it));
        if before != Some(node) {
            let verb = before.map_or("added", |_| "moved");
            let (id, client, internal) = (&node.node_id, &node.client_addr, &node.internal_addr);
            lines.push(format!("node {id}: {verb}, at {client} and {internal}"));
        }
    }
    let ids = old.nodes().iter().map(|it| &it.node_id);
    let gone = ids.filter(|id| new.node_by_id(id.as_str()).is_none());
    lines.extend(gone.map(|id| format!("node {id}: removed")));
}

fn sharded_changes(old: &Catalog, new: &Catalog, lines: &mut Vec<String>) {
    fn name(it: &ShardedSpec) -> (u8, &str, &str, &str) {
        let (tenant, namespace) = (it.tenant.as_str(), it.namespace.as_str());
        (it.kind as u8, tenant, namespace, it.name.as_str())
    }
    // Both catalogs usually list the same streams and caches in the same order. Pair the common prefix by position, and
    // look up only the rest by name.
    let pairs = old.sharded().iter().zip(new.sharded());
    let alike = pairs.take_while(|(a, b)| name(a) == name(b)).count();
    let rest = old.sharded()[alike..].iter();
    let mut unmatched: BTreeMap<_, _> = rest.map(|it| (name(it), it)).collect();
    let mut reassigned = 0;
    for (at, is) in new.sharded().iter().enumerate() {
        let was = match at < alike {
            true => Some(&old.sharded()[at]),
            false => unmatched.remove(&name(is)),
        };
        let Some(was) = was else {
            let (title, shards, replicas) = (is.title(), is.shards(), is.replicas);
            lines.push(format!(
                "{title}: added, with {shards} shards of {replicas} replicas"
            ));
            let queue_changes = is.queue.changes_since(&QueueSettings::default());
            lines.extend(queue_changes.iter().map(|line| format!("{title}: {line}")));
            continue;
        };
        let settings = [
            setting("replicas", Some(was.replicas), Some(is.replicas)),
            setting(
                "consistency",
                Some(was.consistency.as_str()),
                Some(is.consistency.as_str()),
            ),
            setting("retention_bytes", was.retention.bytes, is.retention.bytes),
            setting("retention_age", was.retention.age, is.retention.age),
        ];
        let settings = settings
            .into_iter()
            .flatten()
            .chain(is.queue.changes_since(&was.queue));
        lines.extend(settings.map(|it| format!("{}: {it}", is.title())));
        let is_new = |(a, b): &(&Assignment, &Assignment)| {
            a.generation != b.generation || a.replicas.len() != b.replicas.len()
        };
        reassigned += was
            .assignments
            .iter()
            .zip(&is.assignments)
            .filter(is_new)
            .count();
    }
    lines.extend(
        unmatched
            .values()
            .map(|it| format!("{}: removed", it.title())),
    );
    if reassigned > 0 {
        lines.push(format!(
            "shards with a new generation or new replicas: {reassigned}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog(tenant: &str, kid: &str, streams: &[(&str, &str)]) -> Catalog {
        let mut text = format!(
            "node = [{{ id = 'a', client = 'a:1', internal = 'a:2' }}]\n[[tenant]]\nid = 't'\n{tenant}\n\
             key = [{{ kid = '{kid}', x = '11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo' }}]\n"
        );
        for (name, more) in streams {
            text +=
                &format!("[[stream]]\ntenant = 't'\nnamespace = 'n'\nname = '{name}'\n{more}\n");
        }
        crate::parse_catalog("c".as_ref(), &text, &mut |_| unreachable!()).unwrap()
    }

    #[test]
    fn every_change_is_named_and_nothing_else() {
        let old = catalog("connections = 1", "k1", &[("a", ""), ("b", ""), ("c", "")]);
        let tenant = "suspended = true\nrevoked = [{ sub = 's', issued_before = 0 }]";
        let streams = [
            ("a", "generation = 1"),
            ("c", "retention_bytes = 5"),
            ("d", ""),
        ];
        assert!(describe_changes(&old, &old).is_empty());
        assert_eq!(
            describe_changes(&old, &catalog(tenant, "k2", &streams)),
            [
                "tenant t: key \"k1\" removed",
                "tenant t: key \"k2\" added",
                "tenant t: suspended is now true",
                "tenant t: connections is no longer set",
                "tenant t: tokens of \"s\" issued before 1970-01-01T00:00:00Z revoked",
                "stream t/n/c: retention_bytes is now 5",
                "stream t/n/d: added, with 1 shards of 1 replicas",
                "stream t/n/b: removed",
                "shards with a new generation or new replicas: 1",
            ]
        );
    }

    #[test]
    fn a_generation_may_only_rise() {
        let [first, second] =
            ["generation = 1", "generation = 2"].map(|it| catalog("", "k", &[("a", it)]));
        assert!(crate::check_transition(&first, &second).is_ok());
        assert!(crate::check_transition(&second, &first).is_err());
    }
}
