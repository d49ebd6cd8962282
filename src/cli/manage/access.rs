//! Remembers the keys, key URLs and issuers that were taken from a tenant, and finds the changes that restore access.
//!
//! Their digests are stored in the tenant's value in etcd, and move to the cluster's when the tenant is removed.

use felix_uring_catalog::etcd::values::{Cluster, Id, PublicKey, TenantKeys};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::policy::format_time;
use felix_uring_machines::backup::digest;
use felix_uring_protocol::ids::TenantId;

/// Beyond these numbers the oldest digests are forgotten. The cluster's value is sent with every write to etcd.
const MAX_PER_TENANT: usize = 1024;
const MAX_OF_REMOVED_TENANTS: usize = 256;

/// A key, key URL or issuer that a tenant trusts.
struct Anchor {
    digest: Id,
    title: String,
}

impl Anchor {
    fn new(tenant: &TenantId, identity: &str, title: String) -> Self {
        let digest = Id(digest(&[
            tenant.as_str().as_bytes(),
            b"/",
            identity.as_bytes(),
        ]));
        Self { digest, title }
    }

    /// A key id is only a hint, so the same key under another id is the same anchor.
    fn of_key(tenant: &TenantId, key: &PublicKey) -> Self {
        let name = if key.kid.is_empty() { &key.x } else { &key.kid };
        Self::new(tenant, &key.x, format!("key {name:?}"))
    }
}

fn anchors(id: &TenantId, tenant: &TenantKeys) -> Vec<Anchor> {
    let mut anchors = Vec::from_iter(tenant.keys.iter().map(|key| Anchor::of_key(id, key)));
    let key_set = |url: &String| Anchor::new(id, url, format!("key set {url}"));
    anchors.extend(tenant.trust.jwks_url.iter().map(key_set));
    for issuer in &tenant.trust.issuers {
        anchors.push(Anchor::new(
            id,
            &issuer.url,
            format!("issuer {}", issuer.url),
        ));
        anchors.extend(issuer.jwks_url.iter().map(key_set));
    }
    for key in tenant.issuer_options.listed_keys() {
        anchors.push(Anchor::new(id, &key.fingerprint, key.title));
    }
    anchors
}

fn trusted(id: &TenantId, tenant: &TenantKeys) -> Vec<Id> {
    anchors(id, tenant)
        .iter()
        .map(|anchor| anchor.digest)
        .collect()
}

fn newest(digests: &[Id], most: usize) -> Vec<Id> {
    digests[digests.len().saturating_sub(most)..].to_vec()
}

fn ever_trusted(id: &TenantId, tenant: &TenantKeys) -> Vec<Id> {
    [tenant.removed_keys.clone(), trusted(id, tenant)].concat()
}

/// Notes in `new` what it no longer trusts.
pub(super) fn record_change(id: &TenantId, old: &TenantKeys, new: &mut TenantKeys) {
    let kept = trusted(id, new);
    let mut removed = ever_trusted(id, old);
    removed.retain(|digest| !kept.contains(digest));
    new.removed_keys = newest(&removed, MAX_PER_TENANT);
}

/// Notes in `cluster` all that a removed tenant has trusted.
pub(super) fn record_removal(id: &TenantId, old: &TenantKeys, cluster: &mut Cluster) {
    let added = ever_trusted(id, old);
    let mut removed = cluster.removed_keys.clone();
    removed.retain(|digest| !added.contains(digest));
    removed.extend(added);
    cluster.removed_keys = newest(&removed, MAX_OF_REMOVED_TENANTS);
}

pub(crate) fn has_removed(id: &TenantId, tenant: &TenantKeys, key: &PublicKey) -> bool {
    tenant
        .removed_keys
        .contains(&Anchor::of_key(id, key).digest)
}

/// What `new` trusts although it was removed in `view`, such as `key "k1"`.
pub(crate) fn revived(view: &View, id: &TenantId, new: &TenantKeys) -> Vec<String> {
    let mut removed = Vec::from_iter(
        view.cluster
            .iter()
            .flat_map(|cluster| cluster.removed_keys.clone()),
    );
    if let Some(old) = view.tenants.get(id) {
        let current = trusted(id, old);
        removed.extend(old.removed_keys.clone());
        removed.retain(|digest| !current.contains(digest));
    }
    anchors(id, new)
        .into_iter()
        .filter(|anchor| removed.contains(&anchor.digest))
        .map(|anchor| anchor.title)
        .collect()
}

fn revivals(view: &View, id: &TenantId, new: &TenantKeys) -> Vec<String> {
    let titles = revived(view, id, new).into_iter();
    titles
        .map(|title| format!("the removed {title} is trusted again"))
        .collect()
}

/// A line for each removal, suspension and revocation in `view` that `new` takes back.
pub(super) fn restored(view: &View, id: &TenantId, new: &TenantKeys) -> Vec<String> {
    let mut lines = revivals(view, id, new);
    if let Some(old) = view.tenants.get(id) {
        lines.extend(lifted(old, new));
    }
    lines
}

/// [`restored`], and whatever else an existing tenant newly allows: the catalog does not remember every removal.
pub(super) fn widened(view: &View, id: &TenantId, new: &TenantKeys) -> Vec<String> {
    let mut lines = revivals(view, id, new);
    if let Some(old) = view.tenants.get(id) {
        lines.extend(granted(id, old, new));
    }
    lines
}

fn lifted(old: &TenantKeys, new: &TenantKeys) -> Vec<String> {
    let mut lines = Vec::new();
    if old.suspended && !new.suspended {
        lines.push("it is no longer suspended: its tokens are accepted again".to_owned());
    }
    for (subject, time) in &old.revoked {
        match new.revoked.get(subject) {
            None => lines.push(format!("tokens of {subject:?} are no longer revoked")),
            Some(earlier) if earlier < time => lines.push(format!(
                "tokens of {subject:?} from {} on are no longer revoked",
                format_time(*earlier)
            )),
            Some(_) => {}
        }
    }
    lines
}

/// What `new` allows and `old` does not, apart from what is [`revived`].
pub(crate) fn granted(id: &TenantId, old: &TenantKeys, new: &TenantKeys) -> Vec<String> {
    let mut lines = lifted(old, new);
    let known = ever_trusted(id, old);
    for anchor in new.keys.iter().map(|key| Anchor::of_key(id, key)) {
        if !known.contains(&anchor.digest) {
            lines.push(format!("tokens of the {} are accepted", anchor.title));
        }
    }
    let describe =
        |tenant: &TenantKeys| [tenant.trust.describe(), tenant.issuer_options.describe()].concat();
    let grants = describe(old);
    for grant in describe(new) {
        if !grants.contains(&grant) {
            lines.push(format!("trusts {grant}"));
        }
    }
    if new.operator && !old.operator {
        lines.push("its node.view tokens see every tenant".to_owned());
    }
    lines
}
