//! Chooses the backup from which each name is restored, in view of all that the directory holds.
//!
//! The newest backup is not always the one that is meant: after a loss, the timer may have backed up the replacement.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_catalog::etcd::key::Key;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::TenantId;

use crate::backup::findings::Findings;
use crate::backup::history::{History, Origin, Summary};
use crate::backup::{CommandError, Result, Selection, selector, selector_text};
use crate::manage::listing;

const LEFT_OUT: &str =
    "left out, although another backup has them; restore them by name if they are wanted";

pub(super) struct Choice<'a> {
    pub newest: &'a Summary,
    pub names: BTreeMap<&'a Name, &'a Summary>,
    /// Each tenant, and a backup that has it.
    pub tenants: BTreeMap<&'a TenantId, &'a Summary>,
}

impl<'a> Choice<'a> {
    pub(super) fn make(
        history: &'a History,
        selection: &Selection,
        wanted: Option<&str>,
        findings: &mut Findings,
    ) -> Result<Self> {
        let mut candidates = Vec::from_iter(&history.backups);
        candidates.retain(|it| {
            wanted.is_none_or(|id| id == it.id)
                && it
                    .catalog
                    .tenants
                    .keys()
                    .any(|it| selection.selects_tenant(it))
        });
        let has_names = |it: &&Summary| it.names.keys().any(|it| selection.selects(it));
        let first = candidates.iter().position(has_names).unwrap_or(0);
        let choice = candidates
            .get(first)
            .map(|_| Self::among(&candidates[first..], selection));

        // A damaged manifest is no reason to restore an older backup unasked.
        let oldest = choice
            .iter()
            .flat_map(|it| it.names.values().chain([&it.newest]))
            .map(|it| &it.id)
            .min();
        for (id, error) in &history.unreadable {
            if wanted.map_or(Some(id) > oldest, |it| it == id) {
                return Err(CommandError::new(
                    error.exit,
                    format!("{error}\nreplace it from another copy, or choose another --backup"),
                ));
            }
            findings.warn("these backups could not be considered", error);
        }
        let absent = |what: &str| {
            let which = wanted.map_or("no backup has".into(), |id| {
                format!("backup {id} does not have")
            });
            CommandError::usage(format!(
                "{which} {what}; see `felix-uring backup list DIR --backup ID`"
            ))
        };
        let choice = choice.ok_or_else(|| absent("anything of what is to be restored"))?;
        if let Some(key) = selection.names.iter().find(|it| !choice.has(it)) {
            return Err(absent(&selector_text(key)));
        }
        candidates.retain(|it| it.origin() == choice.newest.origin());
        choice.note_gaps(&candidates, selection, findings);
        let doubts = choice.compare(history, selection, findings);
        if wanted.is_none() && !doubts.is_empty() {
            let heading = format!(
                "the newest backup, {}, may be of a replacement for what was lost; choose one with --backup:",
                choice.newest.id
            );
            return Err(CommandError::usage(listing(&heading, &doubts)));
        }
        Ok(choice)
    }

    /// Takes what the newest candidate's cluster had last, and whatever is asked for by name.
    fn among(candidates: &[&'a Summary], selection: &Selection) -> Self {
        let (newest, mut names, mut tenants) = (candidates[0], BTreeMap::new(), BTreeMap::new());
        for (at, &backup) in candidates.iter().enumerate() {
            let is_same_cluster = backup.origin() == newest.origin();
            let newer = || {
                candidates[..at]
                    .iter()
                    .filter(|it| it.origin() == newest.origin())
            };
            for name in backup.names.keys().filter(|it| selection.selects(it)) {
                let is_current = is_same_cluster && !newer().any(|it| it.disowns(name));
                if is_current || selection.names.contains(&Key::Spec(name.clone())) {
                    names.entry(name).or_insert(backup);
                    tenants.entry(&name.tenant).or_insert(backup);
                }
            }
            let is_current = is_same_cluster && !newer().any(|it| it.is_of_everything());
            for id in backup
                .catalog
                .tenants
                .keys()
                .filter(|it| selection.selects_tenant(it))
            {
                if is_current || selection.names.contains(&Key::Tenant(id.clone())) {
                    tenants.entry(id).or_insert(backup);
                }
            }
        }
        Self {
            newest,
            names,
            tenants,
        }
    }

    fn has(&self, key: &Key) -> bool {
        match key {
            Key::Spec(name) => self.names.contains_key(name),
            Key::Tenant(id) => self.tenants.contains_key(id),
            _ => false,
        }
    }

    /// Reports what the newest backup that was asked for a name has failed to save of it.
    fn note_gaps(&self, candidates: &[&Summary], selection: &Selection, findings: &mut Findings) {
        let covers = |selection: &Selection, key: &Key| match key {
            Key::Spec(name) => selection.selects(name),
            Key::Tenant(id) => selection.selects_tenant(id),
            _ => false,
        };
        for (at, backup) in candidates.iter().enumerate() {
            for (gap, key) in backup
                .notes
                .gaps
                .iter()
                .filter_map(|it| Some((it, selector(&it.name).ok()?)))
            {
                let is_used = matches!(&key, Key::Spec(name) if self.names.get(name).is_some_and(|it| it.id == backup.id));
                if is_used
                    || (covers(selection, &key)
                        && !candidates[..at]
                            .iter()
                            .any(|it| covers(&it.selection, &key)))
                {
                    findings.faults.push(CommandError::failed(format!(
                        "in backup {}, {gap}",
                        backup.id
                    )));
                }
            }
        }
        let is_covered = |key: &Key| {
            matches!(key, Key::Spec(_))
                || candidates.iter().any(|it| it.selection.names.contains(key))
        };
        if !candidates.iter().any(|it| it.is_of_everything())
            && (selection.names.is_empty() || !selection.names.iter().all(is_covered))
        {
            findings.warn(
                "the backup was made of some names only, and the cluster may have had others",
                &self.newest.id,
            );
        }
    }

    /// Warns of the records that only other backups hold. Returns the reasons to think that one of those is meant.
    fn compare(
        &self,
        history: &History,
        selection: &Selection,
        findings: &mut Findings,
    ) -> Vec<String> {
        let (mut doubts, mut reported) = (Vec::new(), BTreeSet::new());
        let is_all_empty = self
            .names
            .iter()
            .all(|(name, it)| it.names[*name].bytes == 0);
        for other in &history.backups {
            let is_foreign = other.origin() != self.newest.origin();
            if is_foreign && !history.after(other).any(|it| it.origin() == other.origin()) {
                findings.warn(
                    "the directory also has backups of another cluster, up to",
                    &other.id,
                );
            }
            for (name, extent) in other.names.iter().filter(|it| selection.selects(it.0)) {
                let (warning, is_doubt) = match self.names.get(name) {
                    Some(chosen)
                        if history.after(other).any(|it| it.id == chosen.id)
                            && !supersedes(chosen, other, name) =>
                    {
                        (
                            "these began again after an earlier backup, which has other records",
                            chosen.origin() != other.origin() || is_all_empty,
                        )
                    }
                    Some(_) => continue,
                    None => {
                        let was_removed = self.newest.catalog.gone.contains_key(name)
                            || history
                                .after(other)
                                .any(|it| it.origin() == other.origin() && it.disowns(name));
                        (
                            LEFT_OUT,
                            (is_foreign && !was_removed) || (is_all_empty && extent.bytes > 0),
                        )
                    }
                };
                if reported.insert((name, is_doubt)) {
                    let subject = format!(
                        "{name} has {} records in backup {}",
                        extent.records, other.id
                    );
                    findings.warn(warning, &subject);
                    doubts.extend(is_doubt.then_some(subject));
                }
            }
        }
        doubts
    }
}

/// Whether nobody would take the name from `older` unless they wanted an earlier state.
fn supersedes(newer: &Summary, older: &Summary, name: &Name) -> bool {
    let are_unrelated =
        matches!((newer.origin(), older.origin()), (Origin::Etcd(a), Origin::Etcd(b)) if a != b);
    older.names[name].bytes == 0
        || newer.catalog.specs[name].restored.is_some()
        || (!are_unrelated && newer.continues(older, name))
}
