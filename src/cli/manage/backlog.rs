//! Keeps `set` and `apply` from stopping a queue's publishers by surprise.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_catalog::etcd::view::View;
use felix_uring_catalog::queue::QueueSettings;
use felix_uring_engine::shared::backlog::{BacklogQuestion, ShardBacklog};
use felix_uring_protocol::ids::Name;
use serde::Deserialize;

use super::brokers::Admins;
use super::effects::Effects;
use super::session::Plan;

/// The shards that a message names.
const NAMED_SHARDS: usize = 8;

/// By shard. One whose leader has not answered is missing.
pub(super) type Backlogs = BTreeMap<u32, ShardBacklog>;

pub(super) fn ask(admins: &Admins, view: &View, question: &BacklogQuestion) -> Backlogs {
    #[derive(Deserialize)]
    struct Answer {
        shards: Vec<ShardBacklog>,
    }
    let answers = admins.ask_all::<Answer>(view, &question.path());
    let shards = answers.into_iter().flat_map(|answer| answer.shards);
    shards.map(|backlog| (backlog.shard, backlog)).collect()
}

/// Adds what a further kept group, or a new or lower limit, does to the publishers.
pub(super) fn note_refusals(
    plan: &mut Plan,
    view: &View,
    name: &Name,
    old: &QueueSettings,
    new: &QueueSettings,
    effects: &Effects,
) {
    let Some(limit) = new.max_backlog_bytes else {
        return;
    };
    let is_tighter = old.max_backlog_bytes.is_none_or(|before| limit < before);
    if !is_tighter && new.keep_for.is_subset(&old.keep_for) {
        return;
    }
    let question = BacklogQuestion {
        stream: name.clone(),
        max_backlog_bytes: limit,
        keep_for: new.keep_for.clone(),
    };
    let backlogs = effects.backlogs(view, question);
    let full = Vec::from_iter(backlogs.values().filter(|backlog| backlog.is_full));
    if let Some(shards) = some_shards(full.iter().map(|backlog| backlog.shard)) {
        let groups = BTreeSet::from_iter(full.iter().map(|backlog| &backlog.group));
        let added = groups.iter().find(|group| !old.keep_for.contains(**group));
        let group = added.copied().unwrap_or(&full[0].group);
        let remedy = if added.is_some() {
            format!(
                "check its name and let it catch up first, or start it at the end with `felix-uring group seek {name} GROUP --to latest`"
            )
        } else {
            "let it finish its records and dead letters first, or choose a higher limit".to_owned()
        };
        let objection = format!(
            "publishes to {shards} of {name} would be refused at once, because the backlog of the group {group:?} \
             would be at max-backlog-bytes; {remedy}, or add --force"
        );
        plan.objections.push(objection.clone());
        plan.warn([objection]);
    }
    let shards = view.shards_of(name).map(|(id, _)| id.shard);
    if let Some(shards) = some_shards(shards.filter(|shard| !backlogs.contains_key(shard))) {
        plan.warn([format!(
            "could not find out whether the backlog of {shards} would be at max-backlog-bytes, where publishes are \
             refused; that takes the admin port of their leader"
        )]);
    }
}

/// Such as "shards 0, 3"; `None` without any.
pub(crate) fn some_shards(shards: impl Iterator<Item = u32>) -> Option<String> {
    let shards = Vec::from_iter(shards.map(|shard| shard.to_string()));
    match shards.len() {
        0 => None,
        1 => Some(format!("shard {}", shards[0])),
        2..=NAMED_SHARDS => Some(format!("shards {}", shards.join(", "))),
        count => Some(format!(
            "{count} shards ({}, ...)",
            shards[..NAMED_SHARDS].join(", ")
        )),
    }
}
