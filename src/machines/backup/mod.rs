//! The format of backups, which `docs/backup-format.md` specifies, and the changes that a restore makes to records.
//!
//! The commands are in the package `cli`, and the broker's side is in the engine's `event_loop`.

mod block;
mod data_file;
mod footprint;
mod inquiry;
mod manifest;
mod pins;
mod rebase;
mod renumber;
#[cfg(test)]
mod tests;

pub use block::{BLOCK_BYTES, BLOCK_RECORDS, Block, encode_batch};
pub use data_file::{DataFile, FileReader, FileWriter};
pub use footprint::{Footprint, FootprintMeter};
pub use inquiry::{BrokerFacts, CatalogDigests, Inquiry, ShardRoom, access_digest};
pub use manifest::{Gap, Manifest, Notes, SavedLog, SavedShard, log_directory, totals};
pub use pins::{Pins, UNPINNED};
pub use rebase::{TimeLimit, rebase_groups};
pub use renumber::{
    is_unused_log, last_of_use, renumber, start_after_deletion, start_of_next_use,
    start_of_restore, start_of_use,
};

/// The version of manifests and data files.
const VERSION: u32 = 1;

/// Why a file of a backup cannot be used. Each text completes a sentence that starts with the file's name.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("is truncated")]
    Truncated,
    #[error("is damaged: {0}")]
    Damaged(&'static str),
    #[error("has format version {0}; use a newer release")]
    Version(u32),
    #[error("is missing")]
    Missing,
    #[error("cannot be read: {0}")]
    Io(std::io::Error),
}

impl From<std::io::Error> for FormatError {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::UnexpectedEof => Self::Truncated,
            std::io::ErrorKind::NotFound => Self::Missing,
            _ => Self::Io(error),
        }
    }
}

/// The first eight bytes of the SHA-256 of `parts`.
pub fn digest(parts: &[&[u8]]) -> u64 {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    bytes::Buf::get_u64(&mut context.finish().as_ref())
}

/// The name of a restore in the catalog, and in the generation history of the logs that it writes.
pub fn restore_name(id: u64) -> String {
    format!("restore-{id:016x}")
}
