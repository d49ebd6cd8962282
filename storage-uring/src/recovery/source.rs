//! Where recovery reads segments from: files, or the images of the tests.

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::unchanged::Trailer;
use crate::error::StorageError;
use crate::format::ALIGN;
use crate::format::group::GROUP_MAGIC;
use crate::slab::SlabWriter;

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
pub(crate) struct FileSource {
    path: PathBuf,
    file: RefCell<Option<File>>,
    len: u64,
    /// Detects that another file has replaced this one under the same name.
    inode: u64,
    /// The most that one system call reads; whole blocks.
    pub(crate) transfer_bytes: usize,
}

impl FileSource {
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
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        let found = std::fs::metadata(path)?;
        Ok(Self {
            path: path.to_owned(),
            file: RefCell::new(None),
            len: found.len(),
            inode: found.ino(),
            transfer_bytes: usize::MAX,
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
            Some(file) => read_full(file, position, out, self.transfer_bytes),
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
fn read_full(
    file: &File,
    position: u64,
    out: &mut [u8],
    transfer_bytes: usize,
) -> io::Result<usize> {
    let mut done = 0;
    while done < out.len() {
        let len = transfer_bytes.min(out.len() - done);
        match file.read_at(&mut out[done..][..len], position + done as u64) {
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
pub(crate) struct ImageSource(pub Vec<u8>);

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

/// The most attempts to open a segment file while rewrites replace it. A few suffice, as rewrites are rare.
const LOOK_UPS_MAX: u32 = 4;

/// Opens the file that now has the source's name.
pub(crate) fn open_current(source: &mut dyn SegmentSource) -> io::Result<()> {
    let mut left = LOOK_UPS_MAX;
    loop {
        source.refresh();
        left -= 1;
        match source.open() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && left > 0 => {}
            opened => return opened,
        }
    }
}

/// Bytes read ahead at once.
const READ_AHEAD: usize = 1 << 20;
/// One huge page, for long reads: faulting in fresh small pages costs more than the read.
const BUFFER_BYTES: usize = 2 << 20;

/// A buffered reader of one segment, at arbitrary positions.
pub(crate) struct Window {
    source: Box<dyn SegmentSource>,
    pub read_ahead: usize,
    /// The buffer holds `held` bytes of the file, from the position `start`.
    buffer: Option<SlabWriter>,
    start: u64,
    held: usize,
    /// The file could not be opened: no descriptors left, or removed since it was listed.
    fault: Option<io::Error>,
    pub(super) trailer: Trailer,
}

impl Window {
    pub(crate) fn new(source: Box<dyn SegmentSource>) -> Self {
        Self {
            source,
            read_ahead: READ_AHEAD,
            buffer: None,
            start: 0,
            held: 0,
            fault: None,
            trailer: Trailer::default(),
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.source.len()
    }

    /// Up to `len` bytes at `position`; fewer only at the end of the file.
    pub(crate) fn get(&mut self, position: u64, len: usize) -> &[u8] {
        let end = position.saturating_add(len as u64).min(self.source.len());
        if position < self.start || end > self.start + self.held as u64 || self.held == 0 {
            self.fill(position, len);
        }
        let Some(buffer) = &mut self.buffer else {
            return &[];
        };
        let from = ((position - self.start) as usize).min(self.held);
        &buffer.tail()[from..self.held.min(from + len)]
    }

    /// Reads one block without disturbing the buffer; empty if that fails.
    pub(super) fn read_block(&mut self, position: u64) -> Vec<u8> {
        let mut block = SlabWriter::new(ALIGN);
        let read = self.source.read_at(position, &mut block.tail()[..ALIGN]);
        block.tail()[..read.unwrap_or(0)].to_vec()
    }

    /// Frees the buffer; the next `get` reads from the file again.
    pub(super) fn drop_buffer(&mut self) {
        (self.buffer, self.held) = (None, 0);
        self.trailer = Trailer::default();
    }

    /// Frees the buffer and closes the file.
    pub(crate) fn release(&mut self) {
        self.drop_buffer();
        self.source.close();
    }

    /// Opens the file that now has the segment's name. Returns whether its length has changed, as in every rewrite.
    pub(crate) fn reopen(&mut self) -> io::Result<bool> {
        let before = self.len();
        self.release();
        open_current(&mut *self.source)?;
        Ok(self.len() != before)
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
        if let Err(error) = self.source.open() {
            self.fault = Some(error);
            return self.release();
        }
        let (mut buffer, kept) = self.take_buffer(start, wanted);
        let (from, out) = (start + kept as u64, &mut buffer.tail()[kept..wanted]);
        let read = self.source.read_at(from, out).unwrap_or_else(|error| {
            tracing::error!(position = from, %error, "a segment cannot be read; its bytes count as damaged");
            let here = self.source.len().saturating_sub(from).min(out.len() as u64);
            self.read_block_by_block(from, &mut out[..here as usize])
        });
        (self.buffer, self.start, self.held) = (Some(buffer), start, kept + read);
    }

    /// A buffer for `wanted` bytes at `start`, and how many of them it already holds. Reading a large commit group's
    /// header also reads ahead most of its body, which must not be read from the disk twice.
    fn take_buffer(&mut self, start: u64, wanted: usize) -> (SlabWriter, usize) {
        let Some(mut buffer) = self.buffer.take().filter(|it| it.room() >= wanted) else {
            let least = if wanted < READ_AHEAD { 0 } else { BUFFER_BYTES };
            return (SlabWriter::new(wanted.max(least)), 0);
        };
        let whole_blocks = self.held / ALIGN * ALIGN;
        let skipped = start.checked_sub(self.start).unwrap_or(u64::MAX);
        let skipped = skipped.min(whole_blocks as u64) as usize;
        let kept = (whole_blocks - skipped).min(wanted);
        buffer.tail().copy_within(skipped..skipped + kept, 0);
        (buffer, kept)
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    struct Counted(ImageSource, Arc<AtomicUsize>);

    impl SegmentSource for Counted {
        fn len(&self) -> u64 {
            self.0.len()
        }

        fn read_at(&self, position: u64, out: &mut [u8]) -> io::Result<usize> {
            let alignments = [position as usize, out.as_ptr() as usize, out.len()];
            assert_eq!(alignments.map(|it| it % ALIGN), [0; 3]);
            self.1.fetch_add(out.len(), Ordering::Relaxed);
            self.0.read_at(position, out)
        }
    }

    /// A window over a file that ends inside a block, the file's content, and the count of bytes read from it.
    fn window() -> (Window, Vec<u8>, Arc<AtomicUsize>) {
        let image: Vec<u8> = (0..2_000_001u32).flat_map(u32::to_le_bytes).collect();
        let read = Arc::default();
        let source = Counted(ImageSource(image.clone()), Arc::clone(&read));
        (Window::new(Box::new(source)), image, read)
    }

    #[test]
    fn a_scan_reads_each_byte_once_whatever_the_size_of_the_groups() {
        for group_bytes in [3 * ALIGN, 600 << 10, READ_AHEAD + ALIGN] {
            let (mut window, image, read) = window();
            for (index, group) in image[ALIGN..].chunks(group_bytes).enumerate() {
                let position = (ALIGN + index * group_bytes) as u64;
                assert!(window.get(position, 4) == &group[..4]);
                assert!(window.get(position, group_bytes) == group);
            }
            assert!(read.load(Ordering::Relaxed) <= image.len(), "{read:?}");
        }
    }

    #[test]
    fn reads_in_any_order_return_the_bytes_of_the_file() {
        let (mut window, image, _) = window();
        let positions = [0, 5000, 900_001, 4 << 20, 7_999_999, 9 << 20];
        let reads = positions.map(|at| [1, 9000, 1 << 20, 3 << 20].map(|len| (at, len)));
        let reads = reads.as_flattened();
        for (at, len) in reads
            .iter()
            .flat_map(|a| reads.iter().flat_map(|b| [*a, *b]))
        {
            let expected = &image[at.min(image.len())..image.len().min(at + len)];
            assert!(window.get(at as u64, len) == expected, "{len} at {at}");
        }
    }
}
