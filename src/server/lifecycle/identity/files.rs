//! The two files of the guard in a data directory.
//!
//! `identity` is a header line, `felix-uring identity VERSION CRC`, and the JSON that the CRC-32 covers. Only
//! the broker that holds the directory's lock writes it. `override` is an operator's consent to one catalog,
//! which the broker removes once it has accepted that catalog.

use std::io;
use std::path::Path;

use felix_uring_catalog::Catalog;
use felix_uring_catalog::guard::{Identity, fingerprint};
use felix_uring_catalog::layout::Layout;
use storage_uring::atomic_file::replace;

use crate::lifecycle::ServeError;

const IDENTITY: &str = "identity";
const OVERRIDE: &str = "override";
const MAGIC: &str = "felix-uring identity ";
const VERSION: u32 = 1;
/// An override for the first catalog of a directory, from whoever created the whole cluster.
pub(crate) const NEW_CLUSTER: &str = "new cluster";

fn header(version: u32, body: &str) -> String {
    let crc = crc32fast::hash(format!("{version}{body}").as_bytes());
    format!("{MAGIC}{version} {crc:08x}")
}

pub(crate) fn write_identity(dir: &Path, identity: &Identity) -> io::Result<()> {
    let body = serde_json::to_string(identity)? + "\n";
    let text = format!("{}\n{body}", header(VERSION, &body));
    replace(&dir.join(IDENTITY), text.as_bytes())
}

/// Version and body of a file whose checksum is right.
fn verified(bytes: &[u8]) -> Option<(u32, &str)> {
    let (first, body) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
    let version = first.strip_prefix(MAGIC)?.split_once(' ')?.0.parse().ok()?;
    (first == header(version, body)).then_some((version, body))
}

/// `None` for a new directory, and for one of a release that kept no identity.
pub fn read_identity(dir: &Path) -> Result<Option<Identity>, ServeError> {
    let path = dir.join(IDENTITY);
    let name = path.display();
    let Some(bytes) = read_if_present(&path)? else {
        return Ok(None);
    };
    let damaged = || {
        ServeError::Damaged(format!(
            "{name} is damaged; make sure that node-id and catalog are those the directory was last used \
             with, then remove the file: the next start writes it again"
        ))
    };
    match verified(&bytes).ok_or_else(damaged)? {
        (VERSION, body) => serde_json::from_str(body).map(Some).map_err(|_| damaged()),
        (version, _) => Err(ServeError::CatalogTooOld(format!(
            "{name} has format version {version}; use the build that wrote it, or a newer one"
        ))),
    }
}

/// The override that lets `node` accept this cluster name and placement, and no other.
pub fn override_for(node: &str, catalog: &Catalog) -> String {
    let subject = serde_json::json!([node, catalog.cluster(), Layout::of(catalog)]);
    fingerprint(subject.to_string().as_bytes())
}

pub fn write_override(dir: &Path, text: &str) -> io::Result<()> {
    replace(&dir.join(OVERRIDE), text.as_bytes())
}

pub(super) fn read_override(dir: &Path) -> Option<String> {
    std::fs::read_to_string(dir.join(OVERRIDE)).ok()
}

pub(crate) fn remove_override(dir: &Path) -> io::Result<()> {
    remove(&dir.join(OVERRIDE))
}

pub(crate) fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, ServeError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServeError::Start(format!(
            "cannot read {}: {error}",
            path.display()
        ))),
    }
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
