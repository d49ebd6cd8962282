//! Taking working directories out of a set: the steps that follow once their core logs have moved.
//!
//! The main directory's files are copied and synced before the record names the new one. A directory is emptied and
//! marked before the others forget it, so an interrupted run can be repeated and never leaves two that a broker
//! would start on.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use storage_uring::datadir::Layout;

use super::record::FILE;
use super::spread::entries;
use super::{Disks, Id, META_COPY, Record, Result, failed, refuse, remove_link, sync};

/// What the main directory holds beside the entries that every directory has of its own.
pub(super) fn main_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let own = [
        "core-log",
        "lock",
        "lost+found",
        FILE,
        "disks.tmp",
        META_COPY,
    ];
    let mut files = entries(dir)?;
    files.retain(|path| !own.iter().any(|name| path.ends_with(name)));
    // `meta` is deleted last, because it shows that the directory was the main one.
    files.sort_by_key(|path| (path.ends_with("meta"), path.clone()));
    Ok(files)
}

fn same_name_in(dir: &Path, file: &Path) -> PathBuf {
    dir.join(file.file_name().unwrap_or_default())
}

fn is_present(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

impl Disks {
    pub fn is_removed(dir: &Path) -> Result<bool> {
        Ok(Record::read(dir)?.is_some_and(|(id, record)| !record.paths.contains_key(&id)))
    }

    /// Whether `dirs` is one directory that holds a broker's data and belongs to no set.
    pub fn is_only_directory(dirs: &[PathBuf]) -> bool {
        matches!(dirs, [only] if !Record::is_in(only) && only.join("meta").exists())
    }

    /// Takes real paths. Returns whether the stored record had not marked one of them yet.
    pub(super) fn mark_leaving(&mut self, dirs: &[PathBuf]) -> Result<bool> {
        let was_main_leaving = self.record.leaving.contains(&self.record.main);
        let Record { paths, leaving, .. } = &mut self.record;
        let before = leaving.len();
        leaving.extend(
            paths
                .iter()
                .filter(|(_, dir)| dirs.contains(dir))
                .map(|(id, _)| *id),
        );
        let is_new = leaving.len() > before;
        if self.record.staying().next().is_none() {
            return refuse("no directory would remain; name one that takes the logs".to_owned());
        }
        if let Some(next) = self.next_main() {
            self.check_main_files(&self.record.paths[&next], was_main_leaving)?;
        }
        Ok(is_new)
    }

    /// A run that is repeated finds its own copies in `to`.
    fn check_main_files(&self, to: &Path, is_repeated: bool) -> Result<()> {
        for file in main_files(self.main())? {
            let (name, copy) = (file.display(), same_name_in(to, &file));
            if self.record.paths.values().any(|dir| dir.starts_with(&file)) {
                return refuse(format!(
                    "{name} holds a data directory and lies in the one to remove; mount it elsewhere"
                ));
            }
            if !is_repeated && is_present(&copy) {
                return refuse(format!(
                    "{name} would replace {}; move one of them away",
                    copy.display()
                ));
            }
            let kind = file.symlink_metadata().map_err(failed(&file))?.file_type();
            if !(kind.is_file() || kind.is_dir() || kind.is_symlink()) {
                return refuse(format!(
                    "{name} is not a file that can be copied; move it away"
                ));
            }
        }
        Ok(())
    }

    /// The directory that takes the place of a main directory that is being removed.
    pub(super) fn next_main(&self) -> Option<Id> {
        let Record {
            main,
            paths,
            leaving,
            ..
        } = &self.record;
        let is_leaving = leaving.contains(main) && paths.contains_key(main);
        self.record.staying().next().filter(|_| is_leaving)
    }

    fn leaving(&self) -> Vec<(Id, PathBuf)> {
        let Record { paths, leaving, .. } = &self.record;
        let found = |id: &Id| Some((*id, paths.get(id)?.clone()));
        leaving.iter().filter_map(found).collect()
    }

    pub(super) fn plan_removal(&self) -> Result<Vec<String>> {
        let mut plan = Vec::new();
        if let Some(next) = self.next_main() {
            let to = self.record.paths[&next].display();
            plan.push(format!("{to} becomes the main directory"));
            let files = main_files(self.main())?;
            plan.extend(
                files
                    .iter()
                    .map(|file| format!("move {} to {to}", file.display())),
            );
        }
        for (_, dir) in self.leaving() {
            plan.push(format!("remove {}; take it out of data-dir", dir.display()));
        }
        Ok(plan)
    }

    pub(super) fn move_main(&mut self) -> Result<()> {
        let Some(next) = self.next_main() else {
            return Ok(());
        };
        let to = &self.record.paths[&next];
        for file in main_files(self.main())? {
            let copy = same_name_in(to, &file);
            delete(&copy)?;
            copy_tree(&file, &copy, Links::Keep)?;
        }
        sync(to)?;
        self.record.main = next;
        self.record.store()
    }

    /// Empties and marks the directories, and drops them from the record in memory.
    pub(super) fn remove_leaving(&mut self) -> Result<()> {
        for (id, dir) in self.leaving() {
            delete(&self.main().join(META_COPY))?;
            self.empty_out(&dir)?;
            self.record.paths.remove(&id);
            self.record.write(id, &dir)?;
        }
        self.record.leaving.clear();
        Ok(())
    }

    /// Deletes only what is now elsewhere.
    fn empty_out(&self, dir: &Path) -> Result<()> {
        if dir.join("meta").exists() {
            for file in main_files(dir)? {
                if is_present(&same_name_in(self.main(), &file)) {
                    delete(&file).and_then(|()| sync(dir))?;
                }
            }
        }
        delete(&dir.join(META_COPY))?;
        let logs = Layout::new(dir).core_logs();
        if logs.exists() {
            entries(&logs)?.iter().try_for_each(|it| remove_link(it))?;
            if entries(&logs)?.is_empty() {
                fs::remove_dir(&logs).map_err(failed(&logs))?;
            }
        }
        sync(dir)
    }

    /// The last directory of a set becomes an ordinary one.
    pub(super) fn remove_record(&self) -> Result<()> {
        delete(&self.main().join(FILE)).and_then(|()| sync(self.main()))
    }
}

fn delete(path: &Path) -> Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
    .map_err(failed(path))
}

/// What a copy makes of a symbolic link.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Links {
    Keep,
    /// Copies what it points to, so that the copy of a log does not depend on the old disk.
    Follow,
}

/// Copies a file or directory durably, with its modes.
fn copy_tree(from: &Path, to: &Path, links: Links) -> Result<()> {
    if links == Links::Keep && from.is_symlink() {
        let target = from.read_link().map_err(failed(from))?;
        return std::os::unix::fs::symlink(target, to).map_err(failed(to));
    }
    let found = from.metadata().map_err(failed(from))?;
    if found.is_dir() {
        fs::create_dir(to).map_err(failed(to))?;
        copy_entries(from, to, links)?;
        fs::set_permissions(to, found.permissions()).map_err(failed(to))?;
    } else {
        fs::copy(from, to).map_err(failed(to))?;
    }
    sync(to)
}

/// Copies the content of `from` durably into the existing directory `to`.
pub(super) fn copy_entries(from: &Path, to: &Path, links: Links) -> Result<()> {
    for entry in entries(from)? {
        copy_tree(&entry, &same_name_in(to, &entry), links)?;
    }
    sync(to)
}
