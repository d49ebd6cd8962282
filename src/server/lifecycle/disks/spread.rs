//! Adding and removing directories, giving lost ones up and moving cores, while the broker is stopped.
//!
//! A core's log is copied and synced, then entered in the record, and only then removed from its old place. So
//! the record always names a whole log, and an interrupted run can be repeated.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;

use super::remove::{Links, copy_entries, main_files};
use super::{Disks, Id, META_COPY, Result, failed, refuse, sync};
use crate::lifecycle::identity::membership;

impl Disks {
    /// What [`Self::spread`] will do, a line a step.
    pub fn plan_spread(
        &mut self,
        gives_up_missing: bool,
        removed: &[PathBuf],
    ) -> Result<Vec<String>> {
        if self.is_single() {
            return refuse("name every data directory, old and new".to_owned());
        }
        self.check_owner()?;
        let mut plan: Vec<_> = self
            .empty
            .iter()
            .map(|dir| format!("add {}", dir.display()))
            .collect();
        for (id, path) in &self.missing {
            if !gives_up_missing && (*id == self.record.main || self.record.cores.contains(id)) {
                return refuse(format!(
                    "the data directory last seen at {} is missing; name it too, or if it is lost for good, add --give-up-missing",
                    path.display()
                ));
            }
            plan.push(format!(
                "forget the directory last seen at {}",
                path.display()
            ));
        }
        self.adopt()?;
        let is_new_removal = self.mark_leaving(removed)?;
        // A run that is repeated may have copies to remove first.
        if is_new_removal || !self.record.is_spreading {
            plan.extend(self.check_space()?);
        }
        let paths = &self.record.paths;
        for (core, (from, to)) in self
            .record
            .cores
            .iter()
            .zip(self.record.placement(0, true))
            .enumerate()
        {
            let target = paths[&to].display();
            plan.push(match paths.get(from) {
                Some(_) if *from == to => format!("core {core}: stays in {target}"),
                Some(source) => format!("core {core}: move from {} to {target}", source.display()),
                None => format!("core {core}: its log is LOST; the broker starts only after `felix-uring log accept-loss {target} --yes`"),
            });
        }
        plan.extend(self.plan_removal()?);
        let staying = self.record.staying().count();
        if self.record.cores.len() < staying {
            plan.push(format!(
                "raise cores to {staying} or more to use every directory"
            ));
        }
        Ok(plan)
    }

    /// A run that cannot finish would keep the broker from starting. Returns a line for each directory that gets logs:
    /// the command does not know the broker's reserve, so the operator has to compare it with what is left.
    fn check_space(&self) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        let targets = self.record.placement(0, true);
        for (id, dir) in &self.record.paths {
            let arriving = self.record.cores.iter().enumerate().filter(|(core, from)| {
                targets[*core] == *id && *from != id && self.record.paths.contains_key(from)
            });
            let mut sources: Vec<_> = arriving
                .map(|(core, from)| entries(&self.core_dir(*from, core)))
                .collect::<Result<Vec<_>>>()?
                .concat();
            if self.next_main() == Some(*id) {
                sources.extend(main_files(self.main())?);
            }
            let needed = sources
                .iter()
                .map(|it| size_of_tree(it))
                .sum::<Result<u64>>()?;
            let free = storage_uring::segment_pool::free_bytes(dir).map_err(failed(dir))?;
            if needed > free {
                return refuse(format!(
                    "{} has {} free and would get {}; use a larger disk, or lower retention first",
                    dir.display(),
                    ByteSize(free),
                    ByteSize(needed)
                ));
            }
            if needed > 0 {
                lines.push(format!(
                    "{} gets {} and keeps {} free; the broker needs more than reserve-bytes free",
                    dir.display(),
                    ByteSize(needed),
                    ByteSize(free - needed)
                ));
            }
        }
        Ok(lines)
    }

    /// Files that another user makes would be closed to the broker. Root makes them in the broker's name.
    fn check_owner(&self) -> Result<()> {
        // SAFETY: the call has no arguments and cannot fail.
        let me = unsafe { libc::geteuid() };
        let mut logs = self
            .record
            .paths
            .values()
            .filter_map(|dir| dir.join("core-log").metadata().ok());
        match logs.find(|it| me != 0 && it.uid() != me) {
            Some(it) => refuse(format!(
                "the logs belong to user {}; run this as that user",
                it.uid()
            )),
            None => Ok(()),
        }
    }

    pub fn spread(mut self) -> Result<()> {
        let targets = self.record.placement(0, true);
        if !self.record.is_spreading
            && let Some(stray) = self.strays().first()
        {
            return refuse(format!(
                "{} is not where that core's log is kept; move it away",
                stray.display()
            ));
        }
        if self.missing.contains_key(&self.record.main) {
            self.replace_main()?;
        }
        self.record.is_spreading = true;
        self.record.store()?;
        for (core, &target) in targets.iter().enumerate() {
            self.remove_strays()?;
            self.move_core(core, target)?;
        }
        self.remove_strays()?;
        self.move_main()?;
        self.link()?;
        if self.main().join("meta").exists() {
            self.copy_meta()?;
        }
        let is_removal = !self.record.leaving.is_empty();
        self.remove_leaving()?;
        self.record.is_spreading = false;
        match is_removal && self.record.paths.len() == 1 {
            true => self.remove_record(),
            false => self.record.store(),
        }
    }

    fn replace_main(&mut self) -> Result<()> {
        let mut dirs = self.record.paths.iter();
        let Some((&id, dir, meta)) =
            dirs.find_map(|(id, dir)| Some((id, dir, fs::read(dir.join(META_COPY)).ok()?)))
        else {
            return refuse(format!(
                "no directory has a readable {META_COPY}; restore a backup, or empty them all"
            ));
        };
        // What the directory remembered of etcd is gone, so accepting the loss would not disown it.
        membership::disown(dir)
            .and_then(|()| storage_uring::atomic_file::replace(&dir.join("meta"), &meta))
            .map_err(failed(dir))?;
        self.record.main = id;
        Ok(())
    }

    /// Core directories that the record does not name.
    fn strays(&self) -> Vec<PathBuf> {
        let places = self
            .record
            .cores
            .iter()
            .enumerate()
            .flat_map(|(core, home)| {
                self.record
                    .ids()
                    .filter(move |id| id != home)
                    .map(move |id| self.core_dir(id, core))
            });
        places
            .filter(|dir| dir.is_dir() && !dir.is_symlink())
            .collect()
    }

    fn remove_strays(&self) -> Result<()> {
        for dir in self.strays() {
            fs::remove_dir_all(&dir).map_err(failed(&dir))?;
            dir.parent().map_or(Ok(()), sync)?;
        }
        Ok(())
    }

    /// The log of a lost directory becomes an empty one, which the storage takes for a loss.
    fn move_core(&mut self, core: usize, to: Id) -> Result<()> {
        let from = std::mem::replace(&mut self.record.cores[core], to);
        if from == to {
            return Ok(());
        }
        self.create_core_dir(core)?;
        if self.record.paths.contains_key(&from) {
            tracing::info!("copying the log of core {core}");
            copy_entries(
                &self.core_dir(from, core),
                &self.core_dir(to, core),
                Links::Follow,
            )?;
        }
        self.record.store()
    }
}

pub(super) fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir).and_then(|all| all.map(|it| Ok(it?.path())).collect());
    paths.map_err(failed(dir))
}

fn size_of_tree(path: &Path) -> Result<u64> {
    let found = path.symlink_metadata().map_err(failed(path))?;
    match found.is_dir() {
        true => entries(path)?.iter().map(|it| size_of_tree(it)).sum(),
        false => Ok(found.len()),
    }
}
