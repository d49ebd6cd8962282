//! Where recovery reads segments from: files, or the images of the tests.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::error::StorageError;
use crate::format::group::GROUP_MAGIC;
use crate::format::ALIGN;
use crate::slab::{Region, SlabPool, SlabWriter};

/// A segment's bytes.
pub trait SegmentSource: Send {
    /// Length of the file when the source was created or last refreshed.
    fn len(&self) -> u64;
    /// Whether there are no bytes.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Reads at a 4096-aligned position into an aligned buffer; short only at the end.
    fn read_at(&self, position: u64, out: &mut [u8]) -> io::Result<usize>;
    /// Opens the source for reading. A failure does not mean that the data is damaged.
    fn open(&self) -> io::Result<()> {
        Ok(())
    }
    /// Closes the source; the next read reopens it.
    fn close(&self) {}
    /// Looks the file up again by name, since another file may have replaced it.
    fn refresh(&mut self) {}
}

/// A segment file. Open only while it is read, so that a directory of any size costs few descriptors.
pub struct FileSource {
    path: PathBuf,
    file: RefCell<Option<File>>,
    len: u64,
    /// Detects that another file has replaced this one under the same name.
    inode: u64,
}

impl FileSource {
    #[cfg(feature = "runtime")]
    pub(crate) fn into_file(self) -> io::Result<File> {
        self.file
            .into_inner()
            .map_or_else(|| open_for_reading(&self.path), Ok)
    }

    /// Makes the reads of the open file go through the page cache.
    pub(crate) fn use_page_cache(&self) -> io::Result<()> {
        let file = self.file.borrow();
        let Some(fd) = file.as_ref().map(File::as_raw_fd) else {
            return Ok(());
        };
        // SAFETY: a call on a descriptor of ours, whose only status flag is O_DIRECT.
        match unsafe { libc::fcntl(fd, libc::F_SETFL, 0) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// A source for `path`. Only its metadata is read now. The first read opens the file, with O_DIRECT if the file
    /// system supports it.
    pub fn new(path: &Path) -> io::Result<Self> {
        let found = std::fs::metadata(path)?;
        Ok(Self {
            path: path.to_owned(),
            file: RefCell::new(None),
            len: found.len(),
            inode: found.ino(),
        })
    }
}

/// Opens a file for reading, with O_DIRECT if the file system supports it.
pub(crate) fn open_for_reading(path: &Path) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    let direct = std::fs::OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(path);
    match direct {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => File::open(path),
        other => other,
    }
}

impl SegmentSource for FileSource {
    fn len(&self) -> u64 {
        self.len
    }

    fn read_at(&self, position: u64, out: &mut [u8]) -> io::Result<usize> {
        self.open()?;
        match self.file.borrow().as_ref() {
            Some(file) => read_full(file, position, out),
            None => Ok(0),
        }
    }

    fn open(&self) -> io::Result<()> {
        let mut file = self.file.borrow_mut();
        if file.is_none() {
            let found = open_for_reading(&self.path)?;
            if found.metadata()?.ino() != self.inode {
                let replaced = "the segment's file has been replaced";
                return Err(io::Error::new(io::ErrorKind::NotFound, replaced));
            }
            *file = Some(found);
        }
        Ok(())
    }

    fn close(&self) {
        self.file.borrow_mut().take();
    }

    fn refresh(&mut self) {
        // If the file is gone, the next read reports that.
        if let Ok(found) = std::fs::metadata(&self.path) {
            (self.len, self.inode) = (found.len(), found.ino());
        }
    }
}

/// Reads until `out` is full or the file ends.
fn read_full(file: &File, position: u64, out: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < out.len() {
        match file.read_at(&mut out[done..], position + done as u64) {
            Ok(0) => break,
            // A direct read that ends inside a block has reached the end of the file.
            Ok(n) if n % ALIGN != 0 => return Ok(done + n),
            Ok(n) => done += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

/// A segment's bytes in memory, for tests and fuzzing.
pub struct ImageSource(pub Vec<u8>);

impl SegmentSource for ImageSource {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, position: u64, out: &mut [u8]) -> io::Result<usize> {
        let start = usize::try_from(position)
            .unwrap_or(usize::MAX)
            .min(self.0.len());
        let n = out.len().min(self.0.len() - start);
        out[..n].copy_from_slice(&self.0[start..start + n]);
        Ok(n)
    }
}

/// Bytes read ahead at once.
const READ_AHEAD: usize = 1 << 20;
const BUFFER_BYTES: usize = 2 << 20;

/// A buffered reader of one segment, at arbitrary positions.
pub(crate) struct Window {
    source: Box<dyn SegmentSource>,
    pub read_ahead: usize,
    start: u64,
    bytes: Option<Region>,
    /// One huge page for long reads: faulting in fresh small pages costs more than the read.
    buffers: SlabPool,
    /// The file could not be opened: no descriptors left, or removed since it was listed.
    fault: Option<io::Error>,
}

impl Window {
    pub(crate) fn new(source: Box<dyn SegmentSource>) -> Self {
        Self {
            source,
            read_ahead: READ_AHEAD,
            start: 0,
            bytes: None,
            buffers: SlabPool::new(BUFFER_BYTES, 1),
            fault: None,
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.source.len()
    }

    /// Up to `len` bytes at `position`; fewer only at the end of the file.
    pub(crate) fn get(&mut self, position: u64, len: usize) -> &[u8] {
        let end = position.saturating_add(len as u64).min(self.source.len());
        let held = self.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
        if position < self.start || end > self.start + held || self.bytes.is_none() {
            self.fill(position, len);
        }
        let Some(bytes) = &self.bytes else { return &[] };
        let from = ((position - self.start) as usize).min(bytes.len());
        &bytes.as_ref()[from..bytes.len().min(from + len)]
    }

    /// Frees the buffer and closes the file; the next `get` reads from the file again.
    pub(crate) fn release(&mut self) {
        self.bytes = None;
        self.buffers = SlabPool::new(BUFFER_BYTES, 1);
        self.source.close();
    }

    /// Like `release`, and looks the file up again by name.
    pub(crate) fn refresh(&mut self) {
        self.release();
        self.source.refresh();
    }

    /// Fails if any attempt to open the file failed. `get` then returned no bytes, which must not be taken for the
    /// file's content.
    pub(crate) fn check(&mut self, file: &Path) -> Result<(), StorageError> {
        match self.fault.take() {
            Some(error) => Err(StorageError::io("opening", file, error)),
            None => Ok(()),
        }
    }

    fn fill(&mut self, position: u64, len: usize) {
        let start = position / ALIGN as u64 * ALIGN as u64;
        // Read ahead only two blocks at the start of a file. If there is a segment index, recovery needs just the
        // segment's header and that of its first commit group or frame.
        let ahead = if start == 0 {
            2 * ALIGN
        } else {
            self.read_ahead
        };
        let wanted = (len + (position - start) as usize)
            .max(ahead)
            .min(usize::try_from(self.source.len().saturating_sub(start)).unwrap_or(usize::MAX))
            .next_multiple_of(ALIGN);
        // Drop the old buffer first, so that the pool can reuse it.
        self.bytes = None;
        if let Err(error) = self.source.open() {
            self.fault = Some(error);
            return;
        }
        let mut writer = match wanted {
            READ_AHEAD..=BUFFER_BYTES => self.buffers.take(),
            _ => SlabWriter::new(wanted),
        };
        let read = match self.source.read_at(start, &mut writer.tail()[..wanted]) {
            Ok(read) => read,
            Err(error) => {
                tracing::error!(position = start, %error, "a segment cannot be read; its bytes count as damaged");
                let here = usize::try_from(self.source.len().saturating_sub(start))
                    .unwrap_or(0)
                    .min(wanted);
                self.read_block_by_block(start, &mut writer.tail()[..here])
            }
        };
        self.start = start;
        self.bytes = Some(writer.split(read).freeze());
        self.buffers.retire(writer);
    }

    /// Reads each block separately. An unreadable block is filled with `GROUP_MAGIC` and 0xff, which looks like a
    /// corrupt commit group header. Recovery then reports damage instead of cutting the block off as a torn tail.
    fn read_block_by_block(&self, start: u64, out: &mut [u8]) -> usize {
        out.fill(0);
        for (i, block) in out.chunks_mut(ALIGN).enumerate() {
            if self
                .source
                .read_at(start + (i * ALIGN) as u64, block)
                .is_err()
            {
                block.fill(0xff);
                let magic = GROUP_MAGIC.to_le_bytes();
                let start = magic.len().min(block.len());
                block[..start].copy_from_slice(&magic[..start]);
            }
        }
        out.len()
    }
}
