//! The `meta` file of a data directory: its identity, its boot epoch, and the cores that have a directory in it.

use std::path::Path;

use super::{Layout, is_dir};
use crate::error::StorageError;
use crate::format::{
    ALIGN, DIRECTORY_VERSION, DataUuid, get_u32, get_u64, is_known_version, put_u32, put_u64,
};
use crate::own_blocks::{allocate_own, own_bytes};

const META_MAGIC: u64 = u64::from_le_bytes(*b"FXLMETA1");
pub(super) const CRC_AT: usize = ALIGN - 4;
/// Capacity of a `CoreSet`. Cores with higher numbers are not recorded in the `meta` file.
const CORES_NOTED: usize = 1024;
const CORES_AT: usize = 40;
const MARKED_AT: usize = CORES_AT + CORES_NOTED / 8;

/// The cores whose directory was durably created, so that a missing one is known to be lost. Empty in data directories
/// of older builds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CoreSet {
    present: [u64; CORES_NOTED / 64],
    /// The cores with an end marker. An older broker version, which does not update markers, writes zeros here when it
    /// rewrites `meta`, so the stale markers are later ignored.
    marked: [u64; CORES_NOTED / 64],
}

impl CoreSet {
    /// Adds a core that has an end marker. Returns false if it was in the set already or its number is too high.
    pub(super) fn add(&mut self, core: u16) -> bool {
        let Some(word) = self.marked.get_mut(usize::from(core / 64)) else {
            return false;
        };
        let bit = 1 << (core % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        self.present[usize::from(core / 64)] |= bit;
        is_new
    }

    /// Whether the directory of this core was given an end marker.
    pub(crate) fn is_marked(&self, core: u16) -> bool {
        let word = self.marked.get(usize::from(core / 64));
        word.is_some_and(|word| word & (1 << (core % 64)) != 0)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = u16> + '_ {
        let is_in = |core: &u16| self.present[usize::from(core / 64)] & (1 << (core % 64)) != 0;
        (0..CORES_NOTED as u16).filter(is_in)
    }

    fn encode(&self, out: &mut [u8]) {
        for (i, word) in self.present.iter().enumerate() {
            put_u64(out, CORES_AT + i * 8, *word);
            put_u64(out, MARKED_AT + i * 8, self.marked[i]);
        }
    }

    fn decode(bytes: &[u8]) -> Self {
        let mut set = Self::default();
        for (i, word) in set.present.iter_mut().enumerate() {
            *word = get_u64(bytes, CORES_AT + i * 8);
            set.marked[i] = get_u64(bytes, MARKED_AT + i * 8);
        }
        set
    }
}

/// Identity and boot epoch of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Meta {
    /// Unique id of the directory.
    pub uuid: DataUuid,
    /// The boot epoch, which every start of the broker raises.
    pub boot_epoch: u64,
    /// Cores that have a directory.
    pub cores: CoreSet,
}

impl Meta {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![0u8; ALIGN];
        put_u64(&mut out, 0, META_MAGIC);
        put_u32(&mut out, 8, DIRECTORY_VERSION);
        out[16..32].copy_from_slice(&self.uuid);
        put_u64(&mut out, 32, self.boot_epoch);
        self.cores.encode(&mut out);
        let crc = crc32c::crc32c(&out[..CRC_AT]);
        put_u32(&mut out, CRC_AT, crc);
        out
    }

    fn decode(file: &Path, bytes: &[u8]) -> Result<Self, StorageError> {
        let damaged = |reason: &str| StorageError::MetaDamaged {
            file: file.to_owned(),
            reason: reason.to_owned(),
        };
        if bytes.len() < ALIGN {
            return Err(damaged("it is too short"));
        }
        if get_u64(bytes, 0) != META_MAGIC {
            return Err(damaged("it does not start with its magic"));
        }
        if crc32c::crc32c(&bytes[..CRC_AT]) != get_u32(bytes, CRC_AT) {
            return Err(damaged("its checksum does not match"));
        }
        let found = get_u32(bytes, 8);
        if !is_known_version(found) && found != DIRECTORY_VERSION {
            return Err(StorageError::UnknownVersion {
                file: file.to_owned(),
                found,
                known: DIRECTORY_VERSION,
            });
        }
        let mut uuid = [0u8; 16];
        uuid.copy_from_slice(&bytes[16..32]);
        Ok(Self {
            uuid,
            boot_epoch: get_u64(bytes, 32),
            cores: CoreSet::decode(bytes),
        })
    }

    /// Fails if a directory that `meta` records is missing.
    fn check_cores(&self, layout: &Layout) -> Result<(), StorageError> {
        let of_cores = self.cores.iter().map(|core| layout.core(core));
        for dir in std::iter::once(layout.core_logs()).chain(of_cores) {
            if !is_dir(&dir)? {
                return Err(StorageError::CoreMissing { dir });
            }
        }
        Ok(())
    }

    /// Reads the meta file; `None` for a directory that never held a broker's data.
    pub fn read(layout: &Layout) -> Result<Option<Self>, StorageError> {
        let path = layout.meta();
        match std::fs::read(&path) {
            Ok(bytes) => {
                let meta = Self::decode(&path, &bytes)?;
                meta.check_cores(layout)?;
                Ok(Some(meta))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                for core in layout.cores()? {
                    if !layout.segments(core)?.is_empty() {
                        return Err(StorageError::MetaMissing {
                            file: path,
                            dir: layout.core_logs(),
                        });
                    }
                }
                Ok(None)
            }
            Err(error) => Err(StorageError::io("reading", path, error)),
        }
    }

    pub(super) fn write(&self, layout: &Layout) -> Result<(), StorageError> {
        let path = layout.meta();
        layout
            .replace_small_file(&path, &self.encode())
            .map_err(|error| StorageError::io("writing", &path, error))?;
        let spare = layout.spare_block();
        if own_bytes(&spare) < ALIGN as u64 {
            // If this fails, the next start tries again.
            drop(allocate_own(&spare, ALIGN as u64).and_then(|file| file.sync_all()));
        }
        Ok(())
    }
}
