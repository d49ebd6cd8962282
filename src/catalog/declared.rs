//! Reads the catalog file's `[[stream]]` and `[[cache]]` tables, before their shards are assigned to brokers.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_uring_protocol::ids::{Generation, Namespace, ShardId, ShardKind, StreamName, TenantId};
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use felix_uring_protocol::limits::{MAX_RETENTION_AGE_S, MAX_RETENTION_BYTES};
use felix_uring_protocol::wire::routing::Routing;

use super::fault::Faults;
use super::model::{Assignment, Consistency, ShardedSpec, StreamRetention};
use super::names::plain;
use super::queue::{QueueSettings, read_queue};
use super::section::{Located, Section};

/// Most nodes that hold one shard.
pub const MAX_REPLICAS: u64 = 9;
/// The largest integer that TOML can express.
pub(super) const MAX_GENERATION: u64 = i64::MAX as u64;

/// The keys of a stream that override a broker's setting, and that `"default"` gives back to it.
const OVERRIDES: &[&str] = &[
    "retention_bytes",
    "retention_age",
    "group_max_attempts",
    "group_visibility_timeout",
];

/// A stream or cache before its shards are placed.
pub(super) struct Declared {
    /// Its `assignments` are still empty.
    pub spec: ShardedSpec,
    /// Otherwise the consistency follows from the replicas, which an assignment may raise.
    pub names_consistency: bool,
    pub shards: u32,
    pub generation: Option<u64>,
}

impl Declared {
    /// With an assignment to no node for each shard.
    pub(super) fn unplaced(self) -> ShardedSpec {
        let nowhere = Assignment {
            replicas: [].into(),
            generation: Generation(0),
        };
        ShardedSpec {
            assignments: vec![nowhere; self.shards as usize].into(),
            ..self.spec
        }
    }
}

/// The name of a shard's stream or cache for error messages, such as `stream t1/default/events`.
pub(super) fn title_of(id: &ShardId) -> String {
    format!("{} {}", id.kind.word(), id.names().join("/"))
}

pub(super) fn choice<T: Copy>(
    faults: &mut Faults,
    key: &str,
    text: Option<Located<&str>>,
    choices: &[(&str, T)],
) -> Option<T> {
    let text = text?;
    let found = choices.iter().find(|(name, _)| *name == text.value);
    if found.is_none() {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let cause = format!("{key} is {:?}", text.value);
        faults.at(text.line, cause, format!("use {}", names.join(" or ")));
    }
    found.map(|(_, value)| *value)
}

pub(super) fn read_sharded(
    mut section: Section,
    kind: ShardKind,
    faults: &mut Faults,
) -> Option<Declared> {
    let line = section.line;
    section.allow_default(OVERRIDES);
    let text = section.required_text(faults, "tenant", "\"t1\"");
    let tenant = plain(faults, text, TenantId::new);
    let text = section.required_text(faults, "namespace", "\"default\"");
    let namespace = plain(faults, text, Namespace::new);
    let text = section.required_text(faults, "name", "\"events\"");
    let name = plain(faults, text, StreamName::new);
    let shards = section.number(faults, "shards", 1..=MAX_STREAM_SHARDS);
    let replicas = section.number(faults, "replicas", 1..=MAX_REPLICAS);
    let replicas = replicas.map_or(1, |found| found.value as u16);
    let generation = section.number(faults, "generation", 0..=MAX_GENERATION);
    let text = section.text(faults, "consistency");
    let levels = [Consistency::Leader, Consistency::Quorum].map(|it| (it.as_str(), it));
    let consistency = choice(faults, "consistency", text, &levels);
    let mut routing = None;
    let mut retention = StreamRetention::default();
    let mut queue = QueueSettings::default();
    if kind == ShardKind::Stream {
        let text = section.text(faults, "routing");
        let maps = [Routing::Modulo, Routing::JumpHash].map(|it| (it.name(), it));
        routing = choice(faults, "routing", text, &maps);
        retention = read_retention(&mut section, faults);
        queue = read_queue(&mut section, faults);
        let durable = section.flag(faults, "durable");
        if let Some(found) = durable.filter(|found| !found.value) {
            faults.at(
                found.line,
                "durable is false",
                "set it to true or remove it: every stream is on disk before it is acknowledged",
            );
        }
    }
    section.finish(faults);
    let spec = ShardedSpec {
        kind,
        tenant: tenant?,
        namespace: namespace?,
        name: name?,

        routing: routing.unwrap_or(Routing::Modulo),
        replicas,
        consistency: consistency.unwrap_or(Consistency::default_for(replicas)),
        retention,
        queue,
        removed_groups: BTreeSet::new(),
        assignments: Box::default(),
        line,
    };
    Some(Declared {
        spec,
        names_consistency: consistency.is_some(),
        shards: shards.map_or(1, |found| found.value as u32),
        generation: generation.map(|found| found.value),
    })
}

fn read_retention(section: &mut Section, faults: &mut Faults) -> StreamRetention {
    let bytes = section.size(faults, "retention_bytes", MAX_RETENTION_BYTES);
    let text = section.text(faults, "retention_age");
    StreamRetention {
        bytes,
        age: text.and_then(|text| read_age(text, faults)),
    }
}

/// A length of time with its unit: `90s`, `30m`, `12h`, `7d`.
fn read_age(text: Located<&str>, faults: &mut Faults) -> Option<Duration> {
    let age = felix_uring_protocol::units::seconds_with_unit(text.value)
        .filter(|age_s| *age_s <= MAX_RETENTION_AGE_S);
    if age.is_none() {
        let days = MAX_RETENTION_AGE_S / 86_400;
        faults.at(
            text.line,
            format!("retention_age is {:?}", text.value),
            format!("use a whole number with its unit, s, m, h or d, up to {days}d: \"7d\"; \"0s\" keeps records forever"),
        );
    }
    age.map(Duration::from_secs)
}
