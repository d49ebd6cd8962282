//! Several data directories as one.
//!
//! The main directory is an ordinary data directory, in which the log of a core on another disk is a symbolic
//! link. Every directory has a `Record` of the whole set, so they are known by id and not by path or order.
//! A broker with one directory has no record, and nothing here touches it.

mod find;
mod record;
mod remove;
mod spread;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use storage_uring::datadir::Layout;
use storage_uring::file_lock::FileLock;

use super::ServeError;
use record::{Id, Record};

/// The main directory's `meta`, without which the logs on the other disks could not be read.
const META_COPY: &str = "meta.copy";

type Result<T> = std::result::Result<T, ServeError>;

pub struct Disks {
    record: Record,
    /// The newest record found; `None` if the set is new.
    stored: Option<Record>,
    /// Directories of the record that were not among those given.
    missing: BTreeMap<Id, PathBuf>,
    /// Directories given that hold nothing.
    empty: Vec<PathBuf>,
    locks: BTreeMap<PathBuf, FileLock>,
}

fn failed(path: &Path) -> impl Fn(io::Error) -> ServeError + '_ {
    move |error| ServeError::Start(format!("cannot use {}: {error}", path.display()))
}

/// Starting again does not help.
fn refuse<T>(why: String) -> Result<T> {
    Err(ServeError::CatalogTooOld(why))
}

fn sync(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(failed(path))
}

fn open_in_place(path: &Path) -> Result<File> {
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .map_err(failed(path))
}

/// The lock that a broker's storage takes.
fn lock(dir: &Path) -> Result<FileLock> {
    let file = open_in_place(&dir.join("lock"))?;
    match FileLock::exclusive(file) {
        Ok(lock) => Ok(lock),
        Err(fs::TryLockError::WouldBlock) => Err(ServeError::Start(format!(
            "{} is in use by another broker; stop it first",
            dir.display()
        ))),
        Err(fs::TryLockError::Error(error)) => Err(failed(dir)(error)),
    }
}

impl Disks {
    /// Makes the directories ready for a broker of so many cores. The main one is left for its storage to lock.
    pub(crate) fn open(dirs: &[PathBuf], cores: usize) -> Result<Self> {
        let mut disks = Self::find_locked(dirs)?;
        disks.check_whole()?;
        if !disks.is_single() {
            disks.adopt()?;
            disks.record.cores = disks.record.placement(cores, false);
            let is_unchanged = disks.stored.as_ref() == Some(&disks.record);
            if disks.stored.is_none() {
                // A directory has its record before it has a log.
                Record {
                    cores: Vec::new(),
                    ..disks.record.clone()
                }
                .store()?;
                disks.record.serial += 1;
            }
            for core in
                disks.stored.as_ref().map_or(0, |it| it.cores.len())..disks.record.cores.len()
            {
                disks.create_core_dir(core)?;
            }
            match disks.record.store() {
                // A broker must start on a full disk, to give space back.
                Err(error) if is_unchanged => tracing::warn!("{error}"),
                stored => stored?,
            }
            disks.link()?;
        }
        disks.locks.remove(&disks.record.paths[&disks.record.main]);
        Ok(disks)
    }

    pub fn main(&self) -> &Path {
        &self.record.paths[&self.record.main]
    }

    /// Every directory, the main one first, with those of the first `cores` that write to it.
    pub(crate) fn layout(&self, cores: usize) -> Vec<(PathBuf, Vec<usize>)> {
        let Record {
            main,
            paths,
            cores: placed,
            ..
        } = &self.record;
        let on = |id| (0..cores).filter(move |core| *placed.get(*core).unwrap_or(main) == id);
        self.record
            .ids()
            .map(|id| (paths[&id].clone(), on(id).collect()))
            .collect()
    }

    /// Call it whenever `meta` has changed. The copies are overwritten, which needs no free space.
    pub fn copy_meta(&self) -> Result<()> {
        let original = self.main().join("meta");
        for dir in self.record.paths.values().filter(|dir| *dir != self.main()) {
            let (meta, copy) = (
                fs::read(&original).map_err(failed(&original))?,
                dir.join(META_COPY),
            );
            open_in_place(&copy)?
                .write_all(&meta)
                .map_err(failed(&copy))?;
            sync(&copy).and_then(|()| sync(dir))?;
        }
        Ok(())
    }

    fn is_single(&self) -> bool {
        self.stored.is_none() && self.empty.is_empty() && self.record.paths.len() == 1
    }

    /// Enters the empty directories in the record, and the cores that the main one got by itself.
    fn adopt(&mut self) -> Result<()> {
        let new = self.empty.drain(..).map(|dir| (rand::random::<Id>(), dir));
        self.record.paths.extend(new);
        let Record {
            main, paths, cores, ..
        } = &mut self.record;
        if let Some(dir) = paths.get(main) {
            let found = Layout::new(dir)
                .cores()
                .map_err(|error| ServeError::Start(error.to_string()))?;
            let count = found.last().map_or(0, |last| usize::from(*last) + 1);
            cores.resize(cores.len().max(count), *main);
        }
        Ok(())
    }

    fn core_dir(&self, id: Id, core: usize) -> PathBuf {
        Layout::new(&self.record.paths[&id]).core(core as u16)
    }

    fn create_core_dir(&self, core: usize) -> Result<()> {
        let dir = self.core_dir(self.record.cores[core], core);
        remove_link(&dir)?;
        fs::create_dir_all(&dir).map_err(failed(&dir))?;
        dir.ancestors().take(3).try_for_each(sync)
    }

    /// Points the main directory at the others as they are mounted now.
    fn link(&self) -> Result<()> {
        for (core, &id) in self.record.cores.iter().enumerate() {
            let (link, target) = (
                self.core_dir(self.record.main, core),
                self.core_dir(id, core),
            );
            if link == target || link.read_link().is_ok_and(|old| old == target) {
                continue;
            }
            remove_link(&link)?;
            if link.exists() {
                return refuse(format!(
                    "{} must be a link to {}: was it copied without `cp -a`? Move it away",
                    link.display(),
                    target.display()
                ));
            }
            let parent = Layout::new(self.main()).core_logs();
            fs::create_dir_all(&parent)
                .and_then(|()| std::os::unix::fs::symlink(target, &link))
                .map_err(failed(&link))?;
            sync(&parent)?;
        }
        Ok(())
    }
}

fn remove_link(path: &Path) -> Result<()> {
    match path.is_symlink() {
        true => fs::remove_file(path).map_err(failed(path)),
        false => Ok(()),
    }
}
