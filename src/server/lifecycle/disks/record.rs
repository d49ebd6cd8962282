//! The file `disks`: a line with a CRC-32, then as JSON the directory's id and the record of its set.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use storage_uring::atomic_file::replace;

use super::{Result, ServeError, failed};
use crate::lifecycle::identity::files::read_if_present;

pub(super) const FILE: &str = "disks";

pub(super) type Id = u64;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    pub set: Id,
    /// Raised by every start and every change.
    pub serial: u64,
    /// Every directory has had this serial; one with a lower serial is an old copy.
    pub agreed: u64,
    pub main: Id,
    /// Where the directories were last seen.
    pub paths: BTreeMap<Id, PathBuf>,
    /// The directory of each core's log.
    pub cores: Vec<Id>,
    /// While set, a core's directory in any other place is left over from a move.
    pub is_spreading: bool,
    /// Directories that are being removed. They get no cores.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub leaving: BTreeSet<Id>,
}

fn header(body: &str) -> String {
    format!(
        "felix-uring disks 1 {:08x}",
        crc32fast::hash(body.as_bytes())
    )
}

impl Record {
    pub(super) fn of_one(dir: PathBuf) -> Self {
        let main = rand::random();
        Self {
            set: rand::random(),
            main,
            paths: BTreeMap::from([(main, dir)]),
            ..Self::default()
        }
    }

    pub(super) fn is_in(dir: &Path) -> bool {
        dir.join(FILE).is_file()
    }

    pub(super) fn read(dir: &Path) -> Result<Option<(Id, Self)>> {
        let path = dir.join(FILE);
        let Some(bytes) = read_if_present(&path)? else {
            return Ok(None);
        };
        let text = String::from_utf8_lossy(&bytes);
        let checked = text
            .split_once('\n')
            .filter(|(first, body)| *first == header(body));
        let found = checked.and_then(|(_, body)| serde_json::from_str(body).ok());
        found.map(Some).ok_or_else(|| ServeError::Damaged(format!("{} is damaged or from a newer build; use that build, restore a backup of all data directories, or treat this disk as lost", path.display())))
    }

    /// Writes the next serial everywhere, and then that everybody has it.
    pub(super) fn store(&mut self) -> Result<()> {
        self.serial += 1;
        for agreed in [self.agreed, self.serial] {
            self.agreed = agreed;
            for id in self.ids() {
                self.write(id, &self.paths[&id])?;
            }
        }
        Ok(())
    }

    /// A directory whose own record does not list its id has been removed from the set.
    pub(super) fn write(&self, id: Id, dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        let body = serde_json::to_string(&(id, self)).map_err(std::io::Error::from);
        body.and_then(|body| replace(&path, format!("{}\n{body}", header(&body)).as_bytes()))
            .map_err(failed(&path))
    }

    /// Those of [`Self::ids`] that are not being removed.
    pub(super) fn staying(&self) -> impl Iterator<Item = Id> + '_ {
        self.ids().filter(|id| !self.leaving.contains(id))
    }

    /// The main directory first, the others by path.
    pub(super) fn ids(&self) -> impl Iterator<Item = Id> + use<> {
        let mut ids: Vec<Id> = self.paths.keys().copied().collect();
        ids.sort_by_key(|id| (*id != self.main, &self.paths[id]));
        ids.into_iter()
    }

    /// A directory for at least `cores` cores. With n directories each run of n cores uses them all, so that
    /// any number of cores is spread evenly. Cores stay where they are as far as that allows, or all of
    /// them unless they `may_move`.
    pub(super) fn placement(&self, cores: usize, may_move: bool) -> Vec<Id> {
        let mut placed: Vec<_> = (0..cores.max(self.cores.len()))
            .map(|core| self.cores.get(core).copied())
            .collect();
        for run in placed.chunks_mut(self.staying().count()) {
            let mut free: Vec<Id> = self.staying().collect();
            for place in run.iter_mut() {
                place.take_if(|id| may_move && !free.contains(id));
                free.retain(|id| Some(*id) != *place);
            }
            for (place, id) in run.iter_mut().filter(|place| place.is_none()).zip(free) {
                *place = Some(id);
            }
        }
        placed.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_third_disk_takes_a_third_of_the_cores_and_no_others_move() {
        let record = Record {
            paths: (0..3).map(|id| (id, id.to_string().into())).collect(),
            cores: vec![0, 1, 0, 1, 0, 1],
            ..Record::default()
        };
        assert_eq!(record.placement(0, true), [0, 1, 2, 1, 0, 2]);
        assert_eq!(record.placement(9, false), [0, 1, 0, 1, 0, 1, 0, 1, 2]);
    }
}
