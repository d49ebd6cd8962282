//! What the commands that work on brokers' internal ports share: `backup` and `cluster verify`.

pub(super) mod cluster;
pub(super) mod link;
mod progress;
pub(super) mod selection;
pub(super) mod workers;

use bytesize::ByteSize;
use felix_uring_protocol::exit::{CommandError, Exit};

use super::now_s;

type Result<T> = std::result::Result<T, CommandError>;

pub(super) fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}
