//! Changing a tenant: its keys, quotas and suspension for `create` and `set`, and `revoke`.

use std::cell::Cell;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, value_parser};
use felix_uring_catalog::etcd::import::tenant_keys;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::{Change, Step};
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, PublicKey, TenantKeys, encode};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::policy::{MAX_QUOTA, MAX_REVOKED_SUBJECTS, format_time, subject_warning};
use felix_uring_catalog::trust::KeyUrl;
use felix_uring_catalog::{MAX_KEYS_PER_TENANT, Quotas, parse_jwks};
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::TenantId;

use super::brokers::Admins;
use super::effects::{Clock, Effects};
use super::session::{Consent, Plan, cluster_of, expect_state, names, size_up_to};
use super::{Result, access};

/// Of a tenant's value, well below what etcd takes in one request.
const MAX_VALUE_BYTES: usize = 512 << 10;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct TenantSettings {
    /// A JSON Web Key Set with all the keys that verify a tenant's tokens
    #[arg(long, value_name = "FILE")]
    jwks_file: Option<PathBuf>,
    /// Where brokers fetch more such keys: HTTPS, or HTTP on loopback; "" is nowhere
    #[arg(long, value_name = "URL", value_parser = key_url)]
    jwks_url: Option<String>,
    /// Add the keys of this JSON Web Key Set to those of a tenant; may be repeated
    #[arg(long, value_name = "FILE", conflicts_with = "jwks_file")]
    add_key: Vec<PathBuf>,
    /// Remove the key with this id, or this x, and so end the tokens it signed; may be repeated
    #[arg(long, value_name = "KID", conflicts_with = "jwks_file", value_parser = NonEmptyStringValueParser::new())]
    remove_key: Vec<String>,
    /// Refuse all tokens of a tenant and end its open streams; its data stays
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    suspended: Option<bool>,
    /// Let a tenant's node.view tokens see the other tenants too
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    operator: Option<bool>,
    /// Bytes a second that a tenant may send to the cluster; 0 is no limit
    #[arg(long, value_name = "BYTES", value_parser = size_up_to::<MAX_QUOTA>)]
    in_bytes_per_s: Option<u64>,
    /// Bytes a second that a tenant may receive from the cluster; 0 is no limit
    #[arg(long, value_name = "BYTES", value_parser = size_up_to::<MAX_QUOTA>)]
    out_bytes_per_s: Option<u64>,
    /// Bytes that a tenant may store in the cluster; 0 is no limit
    #[arg(long, value_name = "BYTES", value_parser = size_up_to::<MAX_QUOTA>)]
    stored_bytes: Option<u64>,
    /// Client connections that a tenant may have to the cluster; 0 is no limit
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(..=MAX_QUOTA))]
    connections: Option<u64>,
}

fn key_url(text: &str) -> std::result::Result<String, &'static str> {
    if !text.is_empty() {
        KeyUrl::parse(text)?;
    }
    Ok(text.to_owned())
}

fn read_keys(path: &Path) -> Result<Vec<PublicKey>> {
    let fault =
        |why: &dyn std::fmt::Display| CommandError::usage(format!("{}: {why}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| fault(&error))?;
    let keys = parse_jwks(&text).map_err(|error| fault(&error))?;
    Ok(tenant_keys(&keys))
}

impl TenantSettings {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn applied_to(&self, old: &TenantKeys) -> Result<TenantKeys> {
        let limit = |given: Option<u64>, old| given.or(old).filter(|limit| *limit > 0);
        let mut trust = old.trust.clone();
        trust.jwks_url = self
            .jwks_url
            .clone()
            .or(trust.jwks_url)
            .filter(|it| !it.is_empty());
        Ok(TenantKeys {
            keys: self.keys(&old.keys, !trust.is_empty())?,
            trust,
            quotas: Quotas {
                in_bytes_per_s: limit(self.in_bytes_per_s, old.quotas.in_bytes_per_s),
                out_bytes_per_s: limit(self.out_bytes_per_s, old.quotas.out_bytes_per_s),
                stored_bytes: limit(self.stored_bytes, old.quotas.stored_bytes),
                connections: limit(self.connections, old.quotas.connections),
            },
            suspended: self.suspended.unwrap_or(old.suspended),
            operator: self.operator.unwrap_or(old.operator),
            ..old.clone()
        })
    }

    /// Keys are removed first, so that one command can replace a key under the same id.
    fn keys(&self, old: &[PublicKey], fetches_keys: bool) -> Result<Vec<PublicKey>> {
        let mut keys = match &self.jwks_file {
            Some(path) => read_keys(path)?,
            None => old.to_vec(),
        };
        for name in &self.remove_key {
            let is_named = |key: &PublicKey| key.kid == *name || key.x == *name;
            if !old.iter().any(is_named) {
                return Err(CommandError::usage(format!(
                    "the tenant has no key {name:?}; its keys are {}",
                    key_names(old)
                )));
            }
            // A token's key id is only a hint: the same key under another id would still verify it.
            let removed = || old.iter().filter(|key| is_named(key));
            keys.retain(|key| removed().all(|it| it.x != key.x));
        }
        for path in &self.add_key {
            for key in read_keys(path)? {
                if keys.contains(&key) {
                    continue;
                }
                if !key.kid.is_empty() && keys.iter().any(|it| it.kid == key.kid) {
                    return Err(CommandError::usage(format!(
                        "{}: the tenant has another key with the id {:?}; choose a new id, or add --remove-key",
                        path.display(),
                        key.kid
                    )));
                }
                keys.push(key);
            }
        }
        match keys.len() {
            1..=MAX_KEYS_PER_TENANT => Ok(keys),
            0 if fetches_keys => Ok(keys),
            0 if old.is_empty() => Err(CommandError::usage(
                "a tenant needs --jwks-file or --jwks-url",
            )),
            0 => Err(CommandError::usage(
                "that is the tenant's last key; add another with --add-key, or use --suspended",
            )),
            _ => Err(CommandError::usage(format!(
                "a tenant needs 1 to {MAX_KEYS_PER_TENANT} Ed25519 keys"
            ))),
        }
    }

    pub(super) fn plan(&self, view: &View, id: &TenantId) -> Result<Plan> {
        let old = view.tenants.get(id).map(|old| TenantKeys::clone(old));
        let old = old.unwrap_or_default();
        let new = self.applied_to(&old)?;
        let summary = match &self.jwks_file {
            Some(path) => format!("give tenant {id} the keys of {}", path.display()),
            None => format!("change tenant {id}"),
        };
        let mut plan = Plan::new(summary, vec![step(view, id, Some(&new))?]);
        plan.details = differences(&old, &new);
        plan.warn(access::widened(view, id, &new));
        Ok(plan)
    }
}

fn key_names<'a>(keys: impl IntoIterator<Item = &'a PublicKey>) -> String {
    names(keys.into_iter().map(|key| match key.kid.is_empty() {
        true => key.x.clone(),
        false => key.kid.escape_debug().to_string(),
    }))
}

/// Empty without any.
pub(crate) fn describe_quotas(quotas: &Quotas) -> String {
    let bytes = |limit: Option<u64>, what| limit.map(|it| format!("{}{what}", ByteSize(it)));
    let limits = [
        bytes(quotas.in_bytes_per_s, "/s in"),
        bytes(quotas.out_bytes_per_s, "/s out"),
        bytes(quotas.stored_bytes, " stored"),
        quotas.connections.map(|it| format!("{it} connections")),
    ];
    names(limits.into_iter().flatten())
}

/// All changes but those that [`access::restored`] names.
pub(super) fn differences(old: &TenantKeys, new: &TenantKeys) -> Vec<String> {
    let is_removed = |key: &&PublicKey| new.keys.iter().all(|it| it.x != key.x);
    let removed = key_names(old.keys.iter().filter(is_removed));
    let mut lines = new.trust.changes_since(&old.trust);
    lines.extend(new.issuer_options.changes_since(&old.issuer_options));
    if !removed.is_empty() {
        lines.push(match &new.trust.jwks_url {
            Some(url) => format!("tokens signed with {removed} end, unless {url} lists the key"),
            None => format!("tokens signed with {removed} end"),
        });
    }
    if !old.keys.is_empty() && old.keys != new.keys {
        lines.push(format!("its keys are {}", key_names(&new.keys)));
    }
    if new.suspended && !old.suspended {
        lines.push("it is suspended: its open streams end, and its tokens are refused".into());
    }
    if old.operator != new.operator {
        lines.push(match new.operator {
            true => "its node.view tokens see every tenant".into(),
            false => "its node.view tokens see only itself".into(),
        });
    }
    for (subject, time) in new
        .revoked
        .iter()
        .filter(|it| old.revoked.get(it.0) != Some(it.1))
    {
        lines.push(format!(
            "tokens of {subject:?} from before {} are revoked",
            format_time(*time)
        ));
    }
    if old.quotas != new.quotas {
        lines.push(match new.quotas.is_unlimited() {
            true => "it has no quotas".into(),
            false => format!("its quotas are {}", describe_quotas(&new.quotas)),
        });
    }
    lines
}

/// Writes or removes a tenant, and records the keys that it no longer trusts.
pub(super) fn step(view: &View, id: &TenantId, new: Option<&TenantKeys>) -> Result<Step> {
    let key = Key::Tenant(id.clone());
    let old = view.tenants.get(id);
    let mut recorded = new.cloned();
    if let (Some(old), Some(new)) = (old, &mut recorded) {
        access::record_change(id, old, new);
    }
    let mut step = match &recorded {
        Some(new) if encode(new).len() > MAX_VALUE_BYTES => return Err(too_many_revoked()),
        Some(new) => Step::put(&key, view.revision_of(&key), new),
        None => Step::delete(&key, view.revision_of(&key)),
    };
    let Some(removed) = old.filter(|_| new.is_none()) else {
        return Ok(step);
    };
    let cluster = cluster_of(view)?;
    let mut next = Cluster::clone(cluster);
    access::record_removal(id, removed, &mut next);
    step.changes.push(Change::put(&Key::Cluster, &next, None));
    Ok(step.if_unchanged(&Key::Cluster, cluster.revision))
}

fn too_many_revoked() -> CommandError {
    CommandError::usage(format!(
        "a tenant has at most {MAX_REVOKED_SUBJECTS} revoked subjects, in {} KiB; forget those whose tokens have expired with `felix-uring cluster revoke --undo`, or replace the key",
        MAX_VALUE_BYTES >> 10
    ))
}

fn tenant_name(text: &str) -> std::result::Result<TenantId, &'static str> {
    match Key::parse(text) {
        Some(Key::Tenant(id)) => Ok(id),
        _ => Err("write tenant/TENANT"),
    }
}

#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// tenant/TENANT
    #[arg(value_parser = tenant_name)]
    name: TenantId,
    /// The subject: the claim sub of its tokens
    #[arg(long, value_name = "NAME", visible_alias = "subject", value_parser = NonEmptyStringValueParser::new())]
    sub: String,
    /// Forget the revocation; tokens that have not expired are valid again
    #[arg(long)]
    undo: bool,
    /// The subject really has a '*' in it, or a space at one end
    #[arg(long)]
    literal: bool,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
}

impl Revoke {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        if let Some(warning) = subject_warning(&self.sub).filter(|_| !self.literal && !self.undo) {
            return Err(CommandError::usage(format!(
                "{warning}\nadd --literal if that is the subject"
            )));
        }
        // Tokens tell their time in whole seconds, so all of this second is revoked.
        let next_second = Cell::new(0);
        let effects = Effects::new(&self.admins);
        let clock = Cell::new(Clock::Local);
        let plan = |view: &View| {
            clock.set(effects.clock(view));
            next_second.set(clock.get().now().as_secs() + 1);
            self.plan(view, next_second.get())
        };
        self.consent.run(out, plan, |_| 0)?;
        if !self.undo && !self.consent.dry_run {
            // A token that is issued once the command has ended must be valid.
            let left = Duration::from_secs(next_second.get()).saturating_sub(clock.get().now());
            std::thread::sleep(left.min(Duration::from_secs(1)));
        }
        Ok(())
    }

    fn plan(&self, view: &View, issued_before: u64) -> Result<Plan> {
        expect_state(view, ClusterState::Running)?;
        let (id, sub) = (&self.name, &self.sub);
        let old = view.tenants.get(id).ok_or_else(|| {
            CommandError::usage("there is no such tenant; see `felix-uring cluster list`")
        })?;
        let mut new = TenantKeys::clone(old);
        let summary = if self.undo {
            new.revoked.remove(sub).ok_or_else(|| {
                CommandError::usage(format!("{sub:?} of tenant {id} is not revoked"))
            })?;
            format!("accept all tokens of {sub:?} of tenant {id} again")
        } else {
            let time = new.revoked.entry(sub.clone()).or_default();
            *time = issued_before.max(*time);
            let time = format_time(*time);
            format!("revoke the tokens of {sub:?} of tenant {id} that were issued before {time}")
        };
        if new.revoked.len() > MAX_REVOKED_SUBJECTS {
            return Err(too_many_revoked());
        }
        let mut plan = Plan::new(summary, vec![step(view, id, Some(&new))?]);
        plan.warn(access::restored(view, id, &new));
        Ok(plan)
    }
}
