//! What a data directory keeps of its cluster on etcd: a copy of the catalog, and its storage id.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use felix_uring_catalog::etcd::remembered::Remembered;
use felix_uring_catalog::etcd::values::Id;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use storage_uring::atomic_file::replace;
use storage_uring::datadir::{Layout, Meta};

use super::files::{read_if_present, remove};
use crate::lifecycle::ServeError;
use crate::lifecycle::serve::start_error;

const CATALOG: &str = "catalog.json";
const DISOWNED: &str = "disowned";
const DISOWNED_SHARDS: &str = "disowned-shards";

pub fn read_remembered(dir: &Path) -> Result<Option<Remembered>, ServeError> {
    let path = dir.join(CATALOG);
    let decoded = read_if_present(&path)?.map(|bytes| Remembered::decode(&bytes));
    decoded.transpose().map_err(|why| {
        ServeError::Damaged(format!(
            "{} {why}, or remove the file: the next start reads it from etcd",
            path.display()
        ))
    })
}

pub(crate) fn remember(dir: &Path, remembered: &Remembered) -> io::Result<()> {
    replace(&dir.join(CATALOG), remembered.encode().as_bytes())
}

pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    remove(&dir.join(CATALOG))
}

/// The start of the directory's uuid.
pub(super) fn directory_id(dir: &Path) -> Result<Id, ServeError> {
    let what = "cannot read the storage id";
    let meta = Meta::read(&Layout::new(dir)).map_err(|error| start_error(what, &error))?;
    let uuid = meta
        .ok_or_else(|| start_error(what, &"the file meta is missing"))?
        .uuid;
    Ok(Id(u64::from_be_bytes(std::array::from_fn(|at| uuid[at]))))
}

/// The directory's uuid seeds every checksum and cannot change, so [`disown`] adds to it.
pub(crate) fn storage_id(dir: &Path) -> Result<Id, ServeError> {
    let mut id = directory_id(dir)?.0.to_be_bytes();
    let salt = read_if_present(&dir.join(DISOWNED))?.unwrap_or_default();
    for (byte, salt) in id.iter_mut().zip(salt) {
        *byte ^= salt;
    }
    Ok(Id(u64::from_be_bytes(id)))
}

/// Changes the storage id. The caller holds the directory's lock.
pub fn disown(dir: &Path) -> io::Result<()> {
    Layout::new(dir).replace_small_file(&dir.join(DISOWNED), &rand::random::<[u8; 8]>())
}

/// The shards whose logs were deleted by hand, and that the catalog may still rely on: one a line.
pub fn read_disowned_shards(dir: &Path) -> Result<BTreeSet<ShardId>, ServeError> {
    let path = dir.join(DISOWNED_SHARDS);
    let bytes = read_if_present(&path)?.unwrap_or_default();
    let shards = String::from_utf8_lossy(&bytes)
        .lines()
        .map(Name::parse_shard)
        .collect();
    Option::ok_or_else(shards, || {
        ServeError::Damaged(format!(
            "{} is damaged; run `felix-uring log disown` on the data directory, then remove the file",
            path.display()
        ))
    })
}

/// Replaces that list. The caller holds the directory's lock.
pub fn disown_shards(dir: &Path, shards: &BTreeSet<ShardId>) -> io::Result<()> {
    let lines = String::from_iter(shards.iter().map(|shard| format!("{shard}\n")));
    Layout::new(dir).replace_small_file(&dir.join(DISOWNED_SHARDS), lines.as_bytes())
}

pub(crate) fn forget_disowned_shards(dir: &Path) -> io::Result<()> {
    remove(&dir.join(DISOWNED_SHARDS))?;
    std::fs::File::open(dir)?.sync_all()
}
