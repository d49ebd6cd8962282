//! What a directory's backups hold and lack, in the order in which they were made.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_catalog::etcd::values::Id;
use felix_uring_catalog::etcd::view::View;
use felix_uring_machines::backup::last_of_use;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;

use super::directory::{Directory, Files, Stock};
use super::format::{Gap, Manifest, Notes, totals};
use super::{CommandError, Result, Selection, now_s, selector};

/// Clocks that differ by more than this are taken to be wrong.
pub(super) const CLOCK_SLACK_S: u64 = 300;

/// The cluster that a backup was made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Etcd(Id),
    /// See [`History::lineage_of`].
    File(u64),
}

/// How much a backup holds of one stream or cache.
pub(super) struct Extent {
    pub records: u64,
    pub bytes: u64,
    /// The start offset of each shard.
    pub bases: Vec<u64>,
    /// The end offset of each shard.
    pub ends: Vec<u64>,
}

/// A backup without its lists of files.
pub(super) struct Summary {
    pub id: String,
    pub started_s: u64,
    pub selection: Selection,
    pub catalog: View,
    pub notes: Notes,
    pub names: BTreeMap<Name, Extent>,
    /// The names that have a file which is missing or known to be damaged.
    pub damaged: BTreeSet<Name>,
}

#[derive(Default)]
pub(super) struct History {
    /// Newest first.
    pub backups: Vec<Summary>,
    /// The manifests that cannot be read, by id.
    pub unreadable: BTreeMap<String, CommandError>,
    /// The files that backups need, and that are missing or known to be damaged.
    pub lost: Files,
}

impl Summary {
    pub(super) fn new(id: String, manifest: &Manifest, notes: Notes) -> Self {
        let catalog = View::of(&manifest.catalog);
        let extent = |name: &Name| {
            let shards = manifest.shards(name);
            let ((records, bytes), ends) =
                (totals(shards), shards.iter().map(|it| it[0].end).collect());
            (
                name.clone(),
                Extent {
                    records,
                    bytes,
                    bases: shards.iter().map(|logs| logs[0].base).collect(),
                    ends,
                },
            )
        };
        Self {
            id,
            started_s: manifest.started_s,
            selection: Selection {
                names: manifest
                    .selection
                    .iter()
                    .flat_map(|it| selector(it))
                    .collect(),
            },
            names: catalog.specs.keys().map(extent).collect(),
            catalog,
            notes,
            damaged: BTreeSet::new(),
        }
    }

    pub(super) fn origin(&self) -> Origin {
        match &self.catalog.cluster {
            Some(cluster) => Origin::Etcd(cluster.id),
            None => Origin::File(self.notes.lineage.unwrap_or(0)),
        }
    }

    /// Whether both backups were asked for the same names of the same cluster.
    pub(super) fn is_of_series(&self, other: &Self) -> bool {
        self.origin() == other.origin() && self.selection.names == other.selection.names
    }

    pub(super) fn is_of_everything(&self) -> bool {
        self.selection.names.is_empty()
    }

    pub(super) fn is_whole(&self) -> bool {
        self.damaged.is_empty() && self.notes.gaps.is_empty()
    }

    pub(super) fn state(&self) -> &'static str {
        match (self.is_whole(), self.damaged.is_empty()) {
            (true, _) => "whole",
            (_, true) => "partial",
            _ => "damaged",
        }
    }

    pub(super) fn gaps_of(&self, name: &Name) -> impl Iterator<Item = &Gap> + use<'_> {
        let name = name.to_string();
        self.notes.gaps.iter().filter(move |it| it.name == name)
    }

    /// Whether the backup shows that the cluster did not have the name.
    pub(super) fn disowns(&self, name: &Name) -> bool {
        self.selection.selects(name)
            && !self.names.contains_key(name)
            && self.gaps_of(name).next().is_none()
    }

    /// How many of this backup's records of a stream had been trimmed when `later` was made.
    pub(super) fn trimmed_by(&self, later: &Self, name: &Name) -> u64 {
        if name.kind != ShardKind::Stream || !later.continues(self, name) {
            return 0;
        }
        let saved = &self.names[name];
        let bounds = saved.bases.iter().zip(&saved.ends);
        bounds
            .zip(&later.names[name].bases)
            .map(|((base, end), later_base)| end.min(later_base).saturating_sub(*base))
            .sum()
    }

    /// Whether the name's offsets here can be a later state of those in `earlier`.
    pub(super) fn continues(&self, earlier: &Self, name: &Name) -> bool {
        let progress = |it: &Self| {
            let ends = it.names.get(name)?.ends.iter().map(|it| u128::from(*it));
            Some((it.catalog.specs[name].first_offset, ends.sum::<u128>()))
        };
        let both = progress(self).zip(progress(earlier));
        both.is_some_and(|(new, old)| new.0 == old.0 && new.1 >= old.1)
    }
}

impl History {
    pub(super) fn read(directory: &Directory) -> Result<Self> {
        let (mut history, mut stock) = (Self::default(), Stock::default());
        let mut ordered: Vec<Summary> = Vec::new();
        for id in directory.ids(None)?.into_iter().rev() {
            match directory.load(&id, &mut stock) {
                Ok(mut loaded) => {
                    let mut summary = Summary::new(id, &loaded.manifest, loaded.notes);
                    summary.damaged = loaded.lost.values().map(|it| Name::of(&it.0)).collect();
                    history.lost.append(&mut loaded.lost);
                    let at = ordered
                        .iter()
                        .position(|it| summary.notes.follows.contains(&it.id));
                    ordered.insert(at.unwrap_or(ordered.len()), summary);
                }
                Err(error) => _ = history.unreadable.insert(id, error),
            }
        }
        // A backup from the future began no later than the one after it.
        for at in 1..ordered.len() {
            if ordered[at].started_s > now_s() + CLOCK_SLACK_S {
                ordered[at].started_s = ordered[at - 1].started_s;
            }
        }
        for mut summary in ordered.into_iter().rev() {
            summary.notes.lineage = summary
                .notes
                .lineage
                .or_else(|| history.lineage_of(&summary));
            history.backups.insert(0, summary);
        }
        Ok(history)
    }

    /// A cluster with a catalog file has no id. It counts as a new one when none of the streams and caches that had
    /// records in the backup before goes on in `next`.
    pub(super) fn lineage_of(&self, next: &Summary) -> Option<u64> {
        let latest = self
            .backups
            .iter()
            .find_map(|it| it.notes.lineage)
            .unwrap_or(0);
        let is_comparable = |it: &&Summary| {
            it.origin() == Origin::File(latest) && it.selection.names == next.selection.names
        };
        let is_new = self
            .backups
            .iter()
            .find(is_comparable)
            .is_some_and(|before| {
                let mut written = before.names.iter().filter(|it| it.1.bytes > 0).peekable();
                written.peek().is_some()
                    && written.all(|(name, _)| {
                        !next.continues(before, name) && next.gaps_of(name).next().is_none()
                    })
            });
        next.catalog
            .cluster
            .is_none()
            .then_some(latest + u64::from(is_new))
    }

    /// The backups that were made after `backup`, newest first.
    pub(super) fn after<'a>(
        &'a self,
        backup: &'a Summary,
    ) -> impl Iterator<Item = &'a Summary> + Clone {
        self.backups.iter().take_while(|it| it.id != backup.id)
    }

    /// The number of whole backups that were made after the one with this id, of which nothing else is known.
    pub(super) fn whole_after(&self, id: &str) -> usize {
        let is_later = |it: &&Summary| *it.id > *id || it.notes.follows.iter().any(|it| it == id);
        self.backups
            .iter()
            .filter(is_later)
            .filter(|it| it.is_whole())
            .count()
    }

    /// The highest offset of the name that any backup knows to have been in use.
    pub(super) fn highest_offset(&self, name: &Name) -> Option<u64> {
        let of_backup = |it: &Summary| {
            let saved = it
                .names
                .get(name)
                .and_then(|it| it.ends.iter().copied().max());
            // The name may have been written to for long after the backup.
            let unsaved = |end: u64| end.max(last_of_use(it.catalog.specs[name].first_offset));
            saved
                .map(unsaved)
                .max(highest_removed_offset(&it.catalog, name))
        };
        self.backups.iter().filter_map(of_backup).max()
    }
}

/// The last offset of the name's removed uses, if it had any.
pub(super) fn highest_removed_offset(view: &View, name: &Name) -> Option<u64> {
    view.next_use(name)
        .map_or(u64::MAX, |it| it.1)
        .checked_sub(1)
}
