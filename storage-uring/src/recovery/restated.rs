//! The `restated` file of a core directory names a commit group after which every log got a state extent, because of
//! damage that is repaired. Whatever is lost up to that group, it is neither a whole log nor the end of one.
//!
//! The file is one line: the group's number, and the CRC of its digits. An invalid file counts as none.

use std::io;

use crate::atomic_file;
use crate::datadir::Layout;

const FILE_NAME: &str = "restated";

fn encode(group: u64) -> String {
    let crc = crc32c::crc32c(group.to_string().as_bytes());
    format!("{group} {crc}\n")
}

pub(crate) fn read(layout: &Layout, core: u16) -> Option<u64> {
    let line = std::fs::read_to_string(layout.core(core).join(FILE_NAME)).ok()?;
    let group = line.split_once(' ')?.0.parse().ok()?;
    (line == encode(group)).then_some(group)
}

pub(crate) fn store(layout: &Layout, core: u16, group: u64) -> io::Result<()> {
    atomic_file::replace(&layout.core(core).join(FILE_NAME), encode(group).as_bytes())
}
