//! Chooses the offsets of restored records, so that a name gives out no offset twice.
//!
//! An interrupted restore keeps its choice. With etcd the catalog has recorded it, and with a file the brokers' logs
//! show it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use felix_uring_machines::backup::{
    ShardRoom, digest, restore_name, start_of_next_use, start_of_restore, start_of_use,
};
use felix_uring_protocol::ids::Name;
use serde_json::json;

use super::Restore;
use super::plan::{Item, MAIN_LOG, Plan};
use crate::backup::history::highest_removed_offset;
use crate::backup::{CommandError, Result};
use crate::since_epoch;

fn saved_end(item: &Item) -> u64 {
    let ends = item.shards.iter().map(|shard| shard[MAIN_LOG].end);
    ends.max().unwrap_or(0)
}

fn start_above(name: &Name, highest: u64) -> Result<u64> {
    start_of_restore(highest, since_epoch().as_micros() as u64).ok_or_else(|| {
        CommandError::usage(format!(
            "{name} has no offsets left; choose another name with --as"
        ))
    })
}

impl Restore<'_> {
    /// `None` if neither the catalog nor the directory knows of a use of the name.
    pub(super) fn highest_offset(&self, name: &Name) -> Option<u64> {
        self.history
            .highest_offset(name)
            .max(highest_removed_offset(&self.survey.view, name))
    }

    /// The selected names that backups know and the plan leaves out, each with the offset at which a next use may begin.
    pub(super) fn names_left_behind(&self, plan: &Plan) -> BTreeMap<&Name, u64> {
        let catalogs = self.history.backups.iter().map(|backup| &backup.catalog);
        let known = catalogs.flat_map(|view| view.specs.keys().chain(view.gone.keys()));
        let mut names = BTreeSet::from_iter(known);
        names.retain(|name| self.args.transfer.selection.selects(name));
        for item in &plan.items {
            names.remove(&item.source);
        }
        let next_offset = |name| start_of_next_use(self.highest_offset(name)?);
        let with_offset = names
            .into_iter()
            .filter_map(|name| Some((name, next_offset(name)?)));
        with_offset.collect()
    }

    /// Gives the item its first offset and its id, by what the catalog and the directory know.
    pub(super) fn choose_offsets(&self, item: &mut Item) -> Result<()> {
        let end = saved_end(item);
        let declared = self.survey.view.specs.get(&item.target);
        let first_offset = match declared.filter(|spec| spec.first_offset > end) {
            _ if !item.is_renumbered => item.spec.first_offset.max(start_of_use(end)),
            Some(earlier_run) => earlier_run.first_offset,
            None => {
                let highest = self.highest_offset(&item.target).unwrap_or(0);
                start_above(&item.target, end.max(highest))?
            }
        };
        self.begin_at(item, first_offset);
        Ok(())
    }

    /// Corrects the choice by the logs that the future replicas have under the name, each with its shard's number.
    pub(super) fn fit_offsets(&self, item: &mut Item, logs: &[(u32, ShardRoom)]) -> Result<()> {
        if !item.is_renumbered {
            return Ok(());
        }
        let mut earlier_run = None;
        let mut used_end = 0;
        for (shard, log) in logs {
            match self.start_of_own_log(item, *shard, log) {
                Some(first_offset) => earlier_run = Some(first_offset),
                None => used_end = used_end.max(log.offsets.end),
            }
        }
        match earlier_run.filter(|first_offset| *first_offset >= used_end) {
            Some(first_offset) => self.begin_at(item, first_offset),
            None if used_end > start_of_use(item.spec.first_offset) => {
                self.begin_at(item, start_above(&item.target, used_end - 1)?);
            }
            None => {}
        }
        Ok(())
    }

    /// The first offset that an earlier run of this restore chose, if that run wrote the log.
    fn start_of_own_log(&self, item: &Item, shard: u32, log: &ShardRoom) -> Option<u64> {
        let restore = log.restore.as_ref()?;
        let base = item.shards[shard as usize][MAIN_LOG].base;
        let trimmed = base - item.saved_start(base);
        let first_offset = log.offsets.start.checked_sub(trimmed)?;
        (*restore == restore_name(self.id_of(item, first_offset))).then_some(first_offset)
    }

    fn begin_at(&self, item: &mut Item, first_offset: u64) {
        Arc::make_mut(&mut item.spec.value).first_offset = first_offset;
        item.id = self.id_of(item, first_offset);
    }

    fn id_of(&self, item: &Item, first_offset: u64) -> u64 {
        let mut identity = vec![json!(item.shards), json!(self.args.until)];
        identity.extend(item.is_renumbered.then(|| first_offset.into()));
        digest(&[json!(identity).to_string().as_bytes()])
    }
}
