//! Recognising the directories that an operator names, and refusing those that do not belong together.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Disks, Record, Result, failed, lock, refuse};
use crate::lifecycle::data_dir;

fn holds_logs(dir: &Path) -> bool {
    dir.join("meta").exists() || dir.join("core-log").exists()
}

fn is_plain(dirs: &[PathBuf]) -> bool {
    matches!(dirs, [only] if !Record::is_in(only))
}

/// The real paths. Either all directories exist, or none does yet.
fn resolve(dirs: &[PathBuf]) -> Result<Vec<PathBuf>> {
    if !dirs.iter().any(|dir| dir.exists()) {
        return Ok(dirs.to_vec());
    }
    let mut seen = BTreeMap::new();
    let real = |dir: &PathBuf| {
        if !dir.try_exists().map_err(failed(dir))? {
            return refuse(format!(
                "the data directory {} does not exist; mount its disk, or create it if it is new",
                dir.display()
            ));
        }
        let found = dir.metadata().map_err(failed(dir))?;
        if let Some(other) = seen.insert((found.dev(), found.ino()), dir.clone()) {
            return refuse(format!(
                "{} and {} are the same directory; name each once",
                other.display(),
                dir.display()
            ));
        }
        dir.canonicalize().map_err(failed(dir))
    };
    dirs.iter().map(real).collect()
}

impl Disks {
    fn of(record: Record) -> Self {
        Self {
            record,
            stored: None,
            missing: BTreeMap::new(),
            empty: Vec::new(),
            locks: BTreeMap::new(),
        }
    }

    /// Changes nothing. Directories may be missing or empty; see `check_whole`.
    pub fn find(dirs: &[PathBuf]) -> Result<Self> {
        if is_plain(dirs) {
            return Ok(Self::of(Record::of_one(dirs[0].clone())));
        }
        let (mut members, mut others) = (Vec::new(), Vec::new());
        for dir in resolve(dirs)? {
            match Record::read(&dir)? {
                Some((id, record)) if !record.paths.contains_key(&id) => {
                    return refuse(format!(
                        "{} was removed from its broker by `felix-uring log spread --remove`; leave it out, or empty it to use it as a new directory",
                        dir.display()
                    ));
                }
                Some((id, record)) => members.push((dir, id, record)),
                None => others.push(dir),
            }
        }
        others.sort_by_key(|dir| (!holds_logs(dir), !dir.join("override").exists()));
        let newest = members.iter().max_by_key(|(.., it)| (it.serial, it.agreed));
        let (known, stored) = match newest {
            Some((dir, _, record)) => (dir.clone(), Some(record.clone())),
            None => (others.remove(0), None),
        };
        let mut record = stored
            .clone()
            .unwrap_or_else(|| Record::of_one(known.clone()));
        let mut missing = stored
            .as_ref()
            .map(|_| std::mem::take(&mut record.paths))
            .unwrap_or_default();
        let foreign = |dir: &Path| {
            refuse(format!(
                "{} and {} hold data of different brokers, or one was given up; mount the right disk, or correct data-dir",
                dir.display(),
                known.display()
            ))
        };
        for (dir, id, its) in members {
            if let Some(other) = record.paths.get(&id) {
                return refuse(format!(
                    "{} is a copy of {}; name only one of them",
                    dir.display(),
                    other.display()
                ));
            }
            if its.set != record.set || missing.remove(&id).is_none() {
                return foreign(&dir);
            }
            if its.serial < record.agreed {
                return refuse(format!(
                    "{} is older than {}; mount the current disk, or restore all data directories from one backup",
                    dir.display(),
                    known.display()
                ));
            }
            record.paths.insert(id, dir);
        }
        match others.iter().find(|dir| holds_logs(dir)) {
            Some(dir) => foreign(dir),
            None => Ok(Self {
                stored,
                missing,
                empty: others,
                ..Self::of(record)
            }),
        }
    }

    /// As [`Self::find`], and nobody else can change what was found.
    pub fn find_locked(dirs: &[PathBuf]) -> Result<Self> {
        let found = Self::find(dirs)?;
        if is_plain(dirs) {
            return Ok(found);
        }
        for dir in dirs {
            data_dir::create(dir).map_err(failed(dir))?;
        }
        let locks = resolve(dirs)?
            .into_iter()
            .map(|dir| Ok((dir.clone(), lock(&dir)?)));
        let locks = locks.collect::<Result<_>>()?;
        Ok(Self {
            locks,
            ..Self::find(dirs)?
        })
    }

    /// The set that `dir` is one of, for commands that are given a single directory.
    pub fn around(dir: &Path) -> Result<Self> {
        let found = Self::find(&[dir.to_owned()])?;
        let Some(stored) = &found.stored else {
            return Ok(found);
        };
        let whole = || Self::find(&stored.paths.values().cloned().collect::<Vec<_>>());
        // The links of a copy lead to the original.
        if found
            .record
            .paths
            .iter()
            .all(|(id, dir)| stored.paths[id] == *dir)
        {
            let whole = whole()?;
            whole.check_whole()?;
            if whole.record.paths == stored.paths {
                return Ok(whole);
            }
        }
        refuse(format!(
            "{} is one of several data directories, which were moved or copied; first run `felix-uring log spread DIR... --yes` with all of them as they are now",
            dir.display()
        ))
    }

    /// Whether a broker may start on these directories.
    pub(crate) fn check_whole(&self) -> Result<()> {
        let dirs = self.record.paths.values().chain(&self.empty);
        let dirs = dirs
            .map(|dir| dir.display().to_string())
            .collect::<Vec<_>>()
            .join(" ");
        if self.record.is_spreading {
            return refuse("`felix-uring log spread` has not finished; run it again".to_owned());
        }
        if let Some(path) = self.missing.values().next() {
            let state = if self.empty.contains(path) {
                "empty"
            } else {
                "missing"
            };
            return refuse(format!(
                "the data directory last seen at {} is {state}; mount its disk and name it in data-dir, or if it is lost for good, see `felix-uring log spread {dirs} --give-up-missing --dry-run`",
                path.display()
            ));
        }
        match self.empty.first() {
            Some(dir) if self.stored.is_some() || holds_logs(self.main()) => refuse(format!(
                "the data directory {} is empty; check that its disk is mounted, and add it with `felix-uring log spread {dirs} --yes`",
                dir.display()
            )),
            Some(_) | None => Ok(()),
        }
    }
}
