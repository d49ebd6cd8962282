//! The damaged places in segments whose data an operator has accepted as lost, one text file per core directory.
//!
//! Damaged bytes stay on disk, so every start finds them again. A listed place no longer causes logs to be refused.
//! Lines that cannot be parsed are ignored.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use crate::atomic_file;
use crate::datadir::Layout;
use crate::error::StorageError;

const FILE_NAME: &str = "accepted-loss";

/// Segment and byte position of each accepted damage. Position 0 stands for missing segments before that segment.
pub(crate) type Places = BTreeSet<(u64, u64)>;

pub(crate) fn read(layout: &Layout, core: u16) -> Result<Places, StorageError> {
    let path = layout.core(core).join(FILE_NAME);
    let parse = |line: &str| {
        let (segment, position) = line.split_once(' ')?;
        Some((segment.parse().ok()?, position.parse().ok()?))
    };
    match std::fs::read(&path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes)
            .lines()
            .filter_map(parse)
            .collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Places::new()),
        Err(error) => Err(StorageError::io("reading", path, error)),
    }
}

pub(crate) fn store(layout: &Layout, core: u16, places: &Places) -> Result<(), StorageError> {
    let path = layout.core(core).join(FILE_NAME);
    let line = |(segment, position): &_| format!("{segment} {position}\n");
    atomic_file::replace(&path, String::from_iter(places.iter().map(line)).as_bytes())
        .map_err(|error| StorageError::io("writing", &path, error))
}
