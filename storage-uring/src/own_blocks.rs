//! Finds out whether a file can be overwritten on a disk without a free block.
//!
//! Its length does not tell. A sparse copy or a power cut leaves holes, and `cp -a` on XFS leaves blocks that the file
//! shares with its copy. A write to either needs a new block.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// These definitions are those of `linux/fiemap.h`, which `libc` lacks.
const FS_IOC_FIEMAP: libc::Ioctl = 0xC020_660B_u32 as libc::Ioctl;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
const EXTENTS_PER_CALL: usize = 32;

#[repr(C)]
#[derive(Default)]
struct Fiemap {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL],
}

#[repr(C)]
#[derive(Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// What a file's blocks allow. A missing file has the default.
#[derive(Default)]
struct Blocks {
    /// The bytes before the first hole or shared block.
    own_bytes: u64,
    /// A copy has some of the blocks, or is another name of the file.
    is_shared: bool,
}

impl Blocks {
    fn of(path: &Path) -> Self {
        let Some(found) = path.symlink_metadata().ok().filter(Metadata::is_file) else {
            return Self::default();
        };
        if found.nlink() > 1 {
            return Self {
                own_bytes: 0,
                is_shared: true,
            };
        }
        // Without a map of its extents, as on tmpfs and ZFS, a file is judged by the number of its blocks.
        let mapped = File::open(path).and_then(|file| Self::from_extents(&file));
        mapped.unwrap_or(Self {
            own_bytes: found.len().min(found.blocks() * 512),
            is_shared: false,
        })
    }

    fn from_extents(file: &File) -> io::Result<Self> {
        let mut blocks = Self::default();
        loop {
            let mut map = Fiemap {
                start: blocks.own_bytes,
                length: u64::MAX,
                extent_count: EXTENTS_PER_CALL as u32,
                ..Fiemap::default()
            };
            // SAFETY: `map` has the kernel's layout, and room for `extent_count` extents.
            if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) } != 0 {
                return Err(io::Error::last_os_error());
            }
            let extents = &map.extents[..map.mapped_extents as usize];
            for extent in extents {
                blocks.is_shared = extent.flags & FIEMAP_EXTENT_SHARED != 0;
                if blocks.is_shared || extent.logical > blocks.own_bytes {
                    return Ok(blocks);
                }
                blocks.own_bytes = extent.logical + extent.length;
            }
            if extents.len() < EXTENTS_PER_CALL {
                return Ok(blocks);
            }
        }
    }
}

/// How many bytes at the start of a file can be written without a new block; 0 if the file is missing.
pub(crate) fn own_bytes(path: &Path) -> u64 {
    Blocks::of(path).own_bytes
}

/// Gives a file at least `bytes` in blocks of its own, and creates it if need be. Its content may be lost. The blocks
/// are durable once the caller has synced the file.
pub(crate) fn allocate_own(path: &Path, bytes: u64) -> io::Result<File> {
    if Blocks::of(path).is_shared {
        // The copy keeps the blocks.
        std::fs::remove_file(path)?;
    }
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)?;
    let len = i64::try_from(bytes).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: `file` keeps the descriptor open, and the call takes no pointers.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, len) } {
        0 => Ok(file),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn holes_and_linked_files_do_not_count_until_they_are_allocated() {
        const BYTES: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let [path, copy] = ["file", "copy"].map(|name| dir.path().join(name));
        assert_eq!(own_bytes(&path), 0);
        let file = File::create(&path).unwrap();
        file.set_len(BYTES).unwrap();
        assert_eq!(own_bytes(&path), 0);

        allocate_own(&path, BYTES).unwrap();
        // Written and unwritten blocks alternate, which takes several calls to list.
        for at in (0..BYTES).step_by(8192) {
            file.write_all_at(&[7; 4096], at).unwrap();
        }
        file.sync_all().unwrap();
        assert_eq!(own_bytes(&path), BYTES);

        std::fs::hard_link(&path, &copy).unwrap();
        assert_eq!(own_bytes(&path), 0);
        allocate_own(&path, BYTES).unwrap();
        assert_eq!([own_bytes(&path), own_bytes(&copy)], [BYTES; 2]);
    }
}
