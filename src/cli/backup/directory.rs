//! A backup directory, whose layout `docs/backup-format.md` gives.
//!
//! Invariant: a file gets its name only when it is whole and durable, and a manifest only after all its data files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use felix_uring_catalog::policy::{format_time, parse_time};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::ReplicaLog;
use felix_uring_server::program::ActingAs;
use parking_lot::Mutex;

use super::files::{
    PARTIAL, create_partial, entries, finish_partial, format_error, io_error, make_dir, sync_dir,
};
use super::format::{DataFile, Manifest, Notes, log_directory};
use super::history::CLOCK_SLACK_S;
use super::lock::{Lock, Mode, open_or_create};
use super::{CommandError, Result};

const MANIFEST_SUFFIX: &str = ".manifest";
/// The directory of *markers*: an empty file for each file that was found damaged.
const DAMAGED: &str = "damaged";
/// The list of the manifests that `prune` has deleted.
const PRUNED: &str = "pruned";

/// Data files by path, each with its shard.
pub(super) type Files = BTreeMap<PathBuf, (ShardId, DataFile)>;

/// The usable files of each log that has been looked at, sorted.
pub(super) type Stock = BTreeMap<PathBuf, Vec<DataFile>>;

pub(super) struct Directory {
    root: PathBuf,
    manifests: PathBuf,
    data: PathBuf,
    markers: Mutex<BTreeSet<String>>,
    _lock: Lock,
}

/// A backup as it can be read now.
pub(super) struct Loaded {
    /// In place of a lost file it names one with the same records, if there is one.
    pub manifest: Manifest,
    pub notes: Notes,
    /// The files that are missing or known to be damaged, and have no such replacement.
    pub lost: Files,
}

/// A backup's id is a time, without the colons that some file systems refuse.
fn time_of_id(id: &str) -> Option<u64> {
    let (date, time) = id.split_once('T')?;
    parse_time(&format!("{date}T{}", time.replace('-', ":")))
}

fn marker_of(path: &Path) -> String {
    let mut parts = path.iter().rev().map(|it| it.to_string_lossy());
    let (file, dir) = (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    );
    format!("{dir}-{file}.damaged")
}

impl Directory {
    /// While the result lives, root creates files for the user whose directory this is, or will be inside of.
    pub(super) fn act_as_owner(root: &Path) -> Option<ActingAs> {
        let (manifests, nearest) = (
            root.join("manifests"),
            root.ancestors().find(|it| it.exists())?,
        );
        let is_a_users = |path: &&Path| path.metadata().is_ok_and(|it| it.uid() != 0);
        let owned = [&manifests, nearest].into_iter().find(is_a_users)?;
        ActingAs::owner_of_file(owned)
    }

    pub(super) fn open(root: &Path, mode: Mode) -> Result<Self> {
        let _owner = Self::act_as_owner(root);
        let (manifests, data) = (root.join("manifests"), root.join("data"));
        if mode == Mode::Create {
            make_dir(&manifests)?;
            make_dir(&data)?;
            sync_dir(root)?;
        } else if !manifests.try_exists().map_err(io_error(root))? {
            let root = root.display();
            return Err(CommandError::usage(format!(
                "{root} has no backups; name the directory that `backup create` was given"
            )));
        }
        Ok(Self {
            _lock: Lock::take(root, mode)?,
            markers: Mutex::new(entries(&root.join(DAMAGED))?.into_iter().collect()),
            root: root.to_owned(),
            manifests,
            data,
        })
    }

    /// The ids of all backups, sorted; or only `wanted`.
    pub(super) fn ids(&self, wanted: Option<&str>) -> Result<Vec<String>> {
        let names = entries(&self.manifests)?;
        let ids = names
            .iter()
            .filter_map(|it| it.strip_suffix(MANIFEST_SUFFIX));
        let ids = ids.filter(|id| !id.starts_with('.') && wanted.is_none_or(|it| it == *id));
        let ids: Vec<_> = ids.map(str::to_owned).collect();
        match wanted.filter(|_| ids.is_empty()) {
            Some(id) => Err(CommandError::usage(format!(
                "there is no backup {id}; see `felix-uring backup list`"
            ))),
            None => Ok(ids),
        }
    }

    pub(super) fn manifest_path(&self, id: &str) -> PathBuf {
        self.manifests.join(format!("{id}{MANIFEST_SUFFIX}"))
    }

    pub(super) fn load(&self, id: &str, stock: &mut Stock) -> Result<Loaded> {
        let path = self.manifest_path(id);
        let bytes = fs::read(&path).map_err(io_error(&path))?;
        let (mut manifest, notes) =
            Manifest::decode_with_notes(&bytes).map_err(format_error(&path))?;
        let mut lost = Files::new();
        let names = manifest
            .names
            .iter_mut()
            .filter_map(|(name, shards)| Some((Name::parse(name)?, shards)));
        for (name, shards) in names {
            for (shard, logs) in (0..).map(|it| name.shard(it)).zip(shards) {
                for (log, saved) in logs_of(name.kind)
                    .iter()
                    .zip(logs)
                    .filter(|it| !it.1.files.is_empty())
                {
                    let dir = self.log_dir(&shard, *log);
                    let usable = &*stock
                        .entry(dir.clone())
                        .or_insert_with(|| self.usable_files(&dir).unwrap_or_default());
                    for file in saved
                        .files
                        .iter_mut()
                        .filter(|it| usable.binary_search(it).is_err())
                    {
                        match usable.iter().find(|it| it.is_equivalent(file)) {
                            Some(replacement) => *file = *replacement,
                            None => {
                                _ = lost.insert(dir.join(file.to_string()), (shard.clone(), *file))
                            }
                        }
                    }
                }
            }
        }
        Ok(Loaded {
            manifest,
            notes,
            lost,
        })
    }

    /// Every file that the backup needs.
    pub(super) fn files_of(&self, id: &str, stock: &mut Stock) -> Result<Files> {
        let mut files = Files::new();
        for (shard, log, saved) in self.load(id, stock)?.manifest.logs() {
            let dir = self.log_dir(&shard, log);
            files.extend(
                saved
                    .files
                    .iter()
                    .map(|it| (dir.join(it.to_string()), (shard.clone(), *it))),
            );
        }
        Ok(files)
    }

    /// The data files of a log that have the size that their names give and no marker, sorted.
    pub(super) fn usable_files(&self, dir: &Path) -> Result<Vec<DataFile>> {
        let mut files = Vec::from_iter(entries(dir)?.iter().filter_map(|it| DataFile::parse(it)));
        files.retain(|file| {
            let path = dir.join(file.to_string());
            !self.is_marked(&path) && path.metadata().is_ok_and(|it| it.len() == file.bytes)
        });
        files.sort();
        Ok(files)
    }

    pub(super) fn is_marked(&self, path: &Path) -> bool {
        self.markers.lock().contains(&marker_of(path))
    }

    /// Tells later commands whether a file is damaged. The file itself stays as it is.
    pub(super) fn mark(&self, path: &Path, is_damaged: bool) {
        if self.is_marked(path) == is_damaged {
            return;
        }
        let _owner = Self::act_as_owner(&self.root);
        let (dir, name) = (self.root.join(DAMAGED), marker_of(path));
        let marker = dir.join(&name);
        let stored = if is_damaged {
            self.markers.lock().insert(name);
            make_dir(&dir)
                .and_then(|()| open_or_create(&marker).map(drop).map_err(io_error(&marker)))
        } else {
            self.markers.lock().remove(&name);
            fs::remove_file(&marker).map_err(io_error(&marker))
        };
        if let Err(error) = stored.and_then(|()| sync_dir(&dir)) {
            tracing::warn!("later commands will not know the state of this file: {error}");
        }
    }

    /// Completes a backup, and returns its id. An id from a clock that was far ahead does not drag later ones along.
    pub(super) fn add_manifest(&self, manifest: &Manifest, mut notes: Notes) -> Result<String> {
        sync_dir(&self.data)?;
        let ids = self.ids(None)?;
        let time_s =
            ids.iter()
                .filter_map(|it| time_of_id(it))
                .fold(manifest.started_s, |own, other| {
                    if (own..own + CLOCK_SLACK_S).contains(&other) {
                        other + 1
                    } else {
                        own
                    }
                });
        let id = format_time(time_s).replace(':', "-");
        notes.follows = ids.into_iter().filter(|it| *it > id).collect();
        let (mut file, path) = (create_partial(&self.manifests)?, self.manifest_path(&id));
        file.write_all(&manifest.encode_with(&notes))
            .map_err(io_error(&path))?;
        finish_partial(&file, &path)?;
        sync_dir(&self.manifests).map(|()| id)
    }

    /// Deletes manifests, and then data files, so that no backup is ever left without its files.
    pub(super) fn delete(&self, ids: &[String], files: &[PathBuf]) -> Result<Vec<CommandError>> {
        let remove = |path: &Path| fs::remove_file(path).map_err(io_error(path));
        ids.iter()
            .try_for_each(|id| remove(&self.manifest_path(id)))?;
        sync_dir(&self.manifests)?;
        let list = self.root.join(PRUNED);
        let lines = String::from_iter(ids.iter().map(|id| format!("{id}{MANIFEST_SUFFIX}\n")));
        let listed = open_or_create(&list).and_then(|mut it| it.write_all(lines.as_bytes()));
        let mut faults = Vec::from_iter(listed.map_err(io_error(&list)).err());
        for path in files {
            faults.extend(remove(path).map(|()| self.mark(path, false)).err());
            // This fails unless the file was the last one of its log.
            let _ = path.parent().map(fs::remove_dir);
        }
        Ok(faults)
    }

    pub(super) fn log_dir(&self, shard: &ShardId, log: ReplicaLog) -> PathBuf {
        self.data.join(log_directory(shard, log))
    }

    /// The whole and partial data files of all logs.
    pub(super) fn all_files(&self) -> Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        for dir in entries(&self.data)?.iter().map(|it| self.data.join(it)) {
            let ours = entries(&dir)?
                .into_iter()
                .filter(|it| it == PARTIAL || DataFile::parse(it).is_some());
            all.extend(ours.map(|it| dir.join(it)));
        }
        Ok(all)
    }
}
