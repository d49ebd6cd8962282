//! `init`, `create` and `set`: what the cluster consists of.

use std::io::Write;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::Step;
use felix_uring_catalog::etcd::values::MAX_SHARDS;
use felix_uring_catalog::etcd::values::{Cluster, ClusterState, Id, Spec};
use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::{self as catalog, Consistency};
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, ShardKind, TenantId};
use felix_uring_protocol::limits::MAX_RETENTION_BYTES;
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use felix_uring_protocol::units::parse_size;
use felix_uring_protocol::wire::routing::Routing;

use super::Result;
use super::brokers::Admins;
use super::effects::Effects;
use super::nesting::refuse_nested;
use super::queue::QueueFlags;
use super::restore::refuse_restoring;
use super::session::{Consent, Plan, expect_state, seconds, size_up_to};
use super::sharded::{
    Outdated, change, create, default_replicas, pending, pending_on_live_brokers,
};
use super::shards::fixed_width;
use super::tenant::TenantSettings;

const NOT_DECLARED: &str = "it does not exist; declare it with `felix-uring cluster create`";

#[derive(Debug, Clone)]
pub(super) enum Subject {
    Cluster,
    Tenant(TenantId),
    Sharded(Name),
}

impl Subject {
    pub(super) fn includes(&self, name: &Name) -> bool {
        match self {
            Self::Cluster => false,
            Self::Tenant(id) => name.tenant == *id,
            Self::Sharded(it) => name == it,
        }
    }
}

pub(super) fn subject(text: &str) -> std::result::Result<Subject, &'static str> {
    let check = |names: &[&str]| {
        names
            .iter()
            .all(|name| catalog::is_plain(name))
            .then_some(())
            .ok_or("names contain no '/', '*' or control characters")
    };
    match (Key::parse(text), Name::parse(text)) {
        (Some(Key::Cluster), _) => Ok(Subject::Cluster),
        (Some(Key::Tenant(id)), _) => check(&[id.as_str()]).map(|()| Subject::Tenant(id)),
        (_, Some(name)) => {
            check(&[name.namespace.as_str(), name.name.as_str()]).map(|()| Subject::Sharded(name))
        }
        _ => {
            Err("write tenant/TENANT, stream/TENANT/NAMESPACE/NAME or cache/TENANT/NAMESPACE/NAME")
        }
    }
}

pub(crate) fn one_of<T: Copy + Send + Sync + 'static>(
    [first, second]: [(&'static str, T); 2],
) -> impl TypedValueParser<Value = T> {
    PossibleValuesParser::new([first.0, second.0])
        .map(move |word| if word == first.0 { first.1 } else { second.1 })
}

fn usage_unless(is_right: bool, message: impl std::fmt::Display) -> Result<()> {
    is_right
        .then_some(())
        .ok_or_else(|| CommandError::usage(message))
}

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The cluster's name, for display
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

impl Init {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        self.consent.access.refuse_open_etcd()?;
        refuse_nested(&self.consent.access)?;
        let cluster = Cluster::new(Id(rand::random()), self.name.clone(), ClusterState::Running);
        let plan = |view: &View| {
            let is_empty = view.snapshot().entries.is_empty() && view.unreadable.is_empty();
            usage_unless(
                is_empty,
                "there is already a cluster under this prefix; use it, or give another prefix",
            )?;
            Ok(Plan::new(
                format!("create cluster {}", cluster.id),
                vec![Step::put(&Key::Cluster, 0, &cluster)],
            ))
        };
        self.consent.run(out, plan, |_| 0)
    }
}

#[derive(Debug, Default, PartialEq, Args)]
struct Sharding {
    /// Brokers that hold each shard, the leader included [at creation: 3 if as many brokers have joined, else 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=catalog::MAX_REPLICAS as i64))]
    replicas: Option<u16>,
    /// Acknowledge from the leader's disk or from a majority's [default: quorum when a name gets 3 replicas or more]
    #[arg(long, value_parser = one_of([("leader", Consistency::Leader), ("quorum", Consistency::Quorum)]))]
    consistency: Option<Consistency>,
    /// Followers kept in sync: those a majority needs, or all that keep up [at creation: majority]
    #[arg(long, value_parser = one_of([("majority", false), ("all", true)]))]
    in_sync: Option<bool>,
    /// Bytes that each shard of a stream keeps at least; 0 is no limit
    #[arg(long, value_name = "BYTES", value_parser = size_up_to::<MAX_RETENTION_BYTES>)]
    retention_bytes: Option<u64>,
    /// How long a stream keeps records at least; 0s is forever
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    retention_age: Option<u64>,
    #[command(flatten)]
    queue: QueueFlags,
}

#[derive(Debug, Args)]
struct Declaration {
    /// tenant/TENANT, stream/TENANT/NAMESPACE/NAME or cache/TENANT/NAMESPACE/NAME; for `set` also cluster
    #[arg(value_parser = subject)]
    name: Subject,
    #[command(flatten)]
    tenant: TenantSettings,
    #[command(flatten)]
    sharding: Sharding,
}

impl Declaration {
    fn tenant(&self, view: &View, id: &TenantId) -> Result<Plan> {
        usage_unless(
            self.sharding == Sharding::default(),
            "replicas, consistency and retention are for streams and caches; --keep-for, --max-backlog-bytes and --group-* are for streams",
        )?;
        self.tenant.plan(view, id)
    }

    fn applied_to(&self, view: &View, name: &Name, spec: Spec) -> Result<Spec> {
        let given = &self.sharding;
        usage_unless(
            self.tenant.is_empty(),
            "--jwks-file, other keys, quotas, --suspended and --operator are for tenants",
        )?;
        let is_plain = given.retention_bytes.or(given.retention_age).is_none()
            && spec.routing == Routing::Modulo;
        usage_unless(
            name.kind == ShardKind::Stream || is_plain,
            "retention and routing are for streams",
        )?;
        usage_unless(
            name.kind == ShardKind::Stream || given.queue.is_empty(),
            "--keep-for, --max-backlog-bytes and --group-* are for streams",
        )?;
        let brokers = view.nodes.len();
        usage_unless(
            usize::from(given.replicas.unwrap_or(0)) <= brokers,
            format!(
                "more replicas than the {brokers} brokers that have joined; start more brokers first"
            ),
        )?;
        let replicas = given.replicas.unwrap_or(spec.replicas);
        let usual = spec.wanted_consistency();
        let usual = usual.after_resize(spec.replicas, replicas);
        let mut spec = Spec {
            replicas,
            all_in_sync: given.in_sync.unwrap_or(spec.all_in_sync),
            retention_bytes: given.retention_bytes.or(spec.retention_bytes),
            retention_age_s: given.retention_age.or(spec.retention_age_s),
            ..spec
        };
        spec.set_consistency(given.consistency.unwrap_or(usual));
        given.queue.apply_to(&mut spec)?;
        Ok(spec)
    }

    fn pending(&self, view: &View) -> usize {
        let Subject::Sharded(name) = &self.name else {
            return 0;
        };
        pending(view, name)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    #[command(flatten)]
    declaration: Declaration,
    /// How many shards; fixed for the life of the name. Give a busy one a multiple of the data cores of all brokers
    #[arg(long, value_name = "N", default_value_t = 1, conflicts_with = "jwks_file", value_parser = value_parser!(u32).range(1..=MAX_STREAM_SHARDS as i64))]
    shards: u32,
    /// How a key finds its shard of a stream; fixed for the life of the name
    #[arg(long, default_value = "modulo", conflicts_with = "jwks_file", value_parser = one_of([("modulo", Routing::Modulo), ("jump_hash", Routing::JumpHash)]))]
    routing: Routing,
    #[command(flatten)]
    consent: Consent,
}

impl Create {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let names = match &self.declaration.name {
            Subject::Cluster => vec![],
            Subject::Tenant(id) => vec![id.as_str()],
            Subject::Sharded(it) => vec![it.namespace.as_str(), it.name.as_str()],
        };
        for warning in names.into_iter().filter_map(catalog::padding_warning) {
            tracing::warn!("{warning}");
        }
        self.consent
            .run(out, |view| self.plan(view), |view| self.pending(view))
    }

    fn pending(&self, view: &View) -> usize {
        match (&self.declaration.name, self.declaration.sharding.replicas) {
            (Subject::Sharded(name), None) => pending_on_live_brokers(view, name),
            _ => self.declaration.pending(view),
        }
    }

    fn plan(&self, view: &View) -> Result<Plan> {
        expect_state(view, ClusterState::Running)?;
        let name = match &self.declaration.name {
            Subject::Tenant(id) => {
                let plan = self.declaration.tenant(view, id)?;
                let Some(old) = view.tenants.get(id) else {
                    return Ok(plan);
                };
                let is_alike = self.declaration.tenant.applied_to(old)? == **old;
                return unchanged(is_alike, &format!("tenant/{id}"));
            }
            Subject::Sharded(name) => name,
            Subject::Cluster => return unchanged(false, ""),
        };
        refuse_restoring(view, name)?;
        if let Some(old) = view.specs.get(name) {
            usage_unless(
                (old.shards, old.routing) == (self.shards, self.routing),
                format!(
                    "{name} exists already, with other settings: it {}",
                    fixed_width(view, name)
                ),
            )?;
            // Brokers may have joined since the name was created, which must not change what the command means.
            let first = (old.first_generation, old.first_offset);
            let mut spec = self.spec(view, name, old.replicas, first)?;
            view.defer_quorum(name, &mut spec);
            let is_alike = spec.without_notes() == old.without_notes();
            return unchanged(is_alike, &name.to_string());
        }
        let tenant = Key::Tenant(name.tenant.clone());
        usage_unless(
            view.revision_of(&tenant) > 0,
            format!("there is no {tenant}; create it first"),
        )?;
        expect_room(view, self.shards)?;
        let spec = self.spec(view, name, default_replicas(view), next_use(view, name)?)?;
        create(view, name, &spec)
    }

    fn spec(
        &self,
        view: &View,
        name: &Name,
        default_replicas: u16,
        (first_generation, first_offset): (Generation, u64),
    ) -> Result<Spec> {
        let given = &self.declaration.sharding;
        let replicas = given.replicas.unwrap_or(default_replicas);
        let defaults = Spec {
            routing: self.routing,
            first_generation,
            first_offset,
            ..Spec::new(self.shards, replicas)
        };
        self.declaration.applied_to(view, name, defaults)
    }
}

/// Fails unless the cluster can take that many more shards.
pub(super) fn expect_room(view: &View, more: u32) -> Result<()> {
    let declared = view.specs.values().map(|spec| spec.shards as usize);
    let shards = declared.sum::<usize>() + more as usize;
    usage_unless(
        shards <= MAX_SHARDS,
        format!("the cluster would have {shards} shards; at most {MAX_SHARDS} are allowed"),
    )
}

pub(super) fn next_use(view: &View, name: &Name) -> Result<(Generation, u64)> {
    view.next_use(name).ok_or_else(|| {
        CommandError::usage("the earlier uses of this name took all its offsets; choose another")
    })
}

/// Creating what exists alike succeeds, so that a script can be run again.
fn unchanged(is_alike: bool, name: &str) -> Result<Plan> {
    usage_unless(
        is_alike,
        "it exists already, with other settings; change it with `felix-uring cluster set`",
    )?;
    Ok(Plan::empty(format!(
        "keep {name}, which exists already with these settings"
    )))
}

#[derive(Debug, Default, PartialEq, Args)]
struct Limits {
    /// How long a broker may be gone before its replicas are placed elsewhere; 0s is never
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    replace_after: Option<u64>,
    /// How long a broker must be back before it gets its leaderships again; with 0s no leader moves unless it must
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    return_after: Option<u64>,
    /// How long a new replica may take to catch up; 0s is no limit
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    move_timeout: Option<u64>,
    /// What a broker may send to new replicas; 0 is no limit
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    move_bytes_per_second: Option<u64>,
    /// New replicas that one broker fills at once
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    copies_at_once: Option<u16>,
    /// Leaderships that one broker hands over at once, and as many again for each 1000 shards
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    handovers_at_once: Option<u16>,
    /// How long later removals of streams and caches can be undone; 0s deletes their records at once
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    removal_grace: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    #[command(flatten)]
    declaration: Declaration,
    #[command(flatten)]
    limits: Limits,
    #[command(flatten)]
    admins: Admins,
    #[command(flatten)]
    consent: Consent,
    /// Go ahead although a queue's backlog would then be at its limit, so that publishes are refused
    #[arg(long)]
    force: bool,
    /// Fixed for the life of the name; accepted only to say what to do instead
    #[arg(long, hide = true)]
    shards: Option<String>,
    /// Fixed like --shards
    #[arg(long, hide = true)]
    routing: Option<String>,
    #[arg(skip)]
    outdated: Outdated,
}

impl Set {
    pub(crate) fn run(&self, out: &mut dyn Write) -> Result<()> {
        let Declaration {
            name,
            tenant,
            sharding,
        } = &self.declaration;
        if self.shards.is_some() || self.routing.is_some() {
            return Err(CommandError::usage(self.explain_fixed_width()?));
        }
        let given = (
            self.limits != Limits::default(),
            !tenant.is_empty() || *sharding != Sharding::default(),
        );
        let is_cluster = matches!(name, Subject::Cluster);
        usage_unless(
            given == (is_cluster, !is_cluster),
            "give at least one setting: the planner's limits for `cluster`, the others for a tenant, stream or cache",
        )?;
        let effects = Effects::new(&self.admins);
        let plan = |view: &View| {
            let plan = self.plan(view, &effects)?;
            self.consent.heed(&plan, self.force)?;
            Ok(plan)
        };
        self.consent
            .run(out, plan, |view| self.declaration.pending(view))
    }

    fn explain_fixed_width(&self) -> Result<String> {
        let Subject::Sharded(name) = &self.declaration.name else {
            return Ok("--shards and --routing are for streams and caches".to_owned());
        };
        let view = self.consent.access.open()?.load()?;
        usage_unless(view.specs.contains_key(name), NOT_DECLARED)?;
        Ok(format!("{name} {}", fixed_width(&view, name)))
    }

    fn plan(&self, view: &View, effects: &Effects) -> Result<Plan> {
        let cluster = expect_state(view, ClusterState::Running)?;
        match &self.declaration.name {
            Subject::Tenant(id) if view.tenants.contains_key(id) => {
                self.declaration.tenant(view, id)
            }
            Subject::Sharded(name) if view.specs.contains_key(name) => {
                self.sharded(view, name, effects)
            }
            Subject::Cluster => {
                let (mut next, given) = (Cluster::clone(cluster), &self.limits);
                let limits = &mut next.limits;
                limits.replace_after_s = given.replace_after.unwrap_or(limits.replace_after_s);
                if let Some(seconds) = given.return_after {
                    limits.set_return_after_s(seconds);
                }
                limits.move_timeout_s = given.move_timeout.unwrap_or(limits.move_timeout_s);
                limits.move_bytes_per_second = given
                    .move_bytes_per_second
                    .unwrap_or(limits.move_bytes_per_second);
                limits.copies_at_once = given
                    .copies_at_once
                    .map_or(limits.copies_at_once, usize::from);
                limits.handovers_at_once = given
                    .handovers_at_once
                    .map_or(limits.handovers_at_once, usize::from);
                if let Some(seconds) = given.removal_grace {
                    limits.removal_grace_s = Some(seconds);
                }
                let summary = format!("set the planner's limits to {}", serde_json::json!(limits));
                Ok(Plan::new(
                    summary,
                    vec![Step::put(&Key::Cluster, cluster.revision, &next)],
                ))
            }
            _ => Err(CommandError::usage(NOT_DECLARED)),
        }
    }

    fn sharded(&self, view: &View, name: &Name, effects: &Effects) -> Result<Plan> {
        let old = Spec::clone(&view.specs[name]);
        let mut spec = self.declaration.applied_to(view, name, old)?;
        view.defer_quorum(name, &mut spec);
        change(
            view,
            name,
            &spec,
            self.declaration.sharding.replicas,
            &self.outdated,
            effects,
        )
    }
}
