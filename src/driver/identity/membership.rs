//! What a data directory keeps of its cluster on etcd: a copy of the catalog, and its storage id.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};
use storage_uring::datadir::{Layout, Meta};

use super::files::{read_if_present, remove, replace};
use crate::catalog::engine::values::{decode, encode, Id};
use crate::catalog::engine::view::Snapshot;
use crate::driver::serve::start_error;
use crate::driver::ServeError;

const CATALOG: &str = "catalog.json";
const DISOWNED: &str = "disowned";

/// For clients and for brokers.
pub(crate) type Listeners = [SocketAddr; 2];

#[derive(Serialize, Deserialize)]
pub(crate) struct Remembered {
    /// At the broker's last registration.
    pub listeners: Option<Listeners>,
    pub snapshot: Snapshot,
}

impl Remembered {
    pub fn read(dir: &Path) -> Result<Option<Self>, ServeError> {
        let path = dir.join(CATALOG);
        let decoded = read_if_present(&path)?.map(|bytes| decode(&String::from_utf8_lossy(&bytes)));
        decoded.transpose().map_err(|why| {
            ServeError::Damaged(format!(
                "{} {why}, or remove the file: the next start reads it from etcd",
                path.display()
            ))
        })
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        replace(&dir.join(CATALOG), encode(self).as_bytes())
    }

    pub fn forget(dir: &Path) -> io::Result<()> {
        remove(&dir.join(CATALOG))
    }
}

/// The directory's uuid seeds every checksum and cannot change, so [`disown`] adds to it.
pub(crate) fn storage_id(dir: &Path) -> Result<Id, ServeError> {
    let what = "cannot read the storage id";
    let meta = Meta::read(&Layout::new(dir)).map_err(|error| start_error(what, &error))?;
    let uuid = meta
        .ok_or_else(|| start_error(what, &"the file meta is missing"))?
        .uuid;
    let mut id: [u8; 8] = std::array::from_fn(|at| uuid[at]);
    let salt = read_if_present(&dir.join(DISOWNED))?.unwrap_or_default();
    for (byte, salt) in id.iter_mut().zip(salt) {
        *byte ^= salt;
    }
    Ok(Id(u64::from_be_bytes(id)))
}

/// Changes the storage id. The caller holds the directory's lock.
pub(crate) fn disown(dir: &Path) -> io::Result<()> {
    replace(&dir.join(DISOWNED), &rand::random::<[u8; 8]>())
}
