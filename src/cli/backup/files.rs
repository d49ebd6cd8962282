//! Reads and writes the files of a backup directory.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::format::{Block, DataFile, FileReader, FileWriter, FormatError};
use super::{CommandError, Exit, Result};

/// The name of a file while it is written.
pub(super) const PARTIAL: &str = "next.partial";
/// A data file ends at this size. A killed backup reads at most one file of each job again.
const FILE_BYTES: u64 = 64 << 20;

pub(super) fn io_error(path: &Path) -> impl Fn(io::Error) -> CommandError + '_ {
    move |error| CommandError::failed(format!("{}: {error}", path.display()))
}

pub(super) fn format_error(path: &Path) -> impl Fn(FormatError) -> CommandError + '_ {
    move |error| {
        let exit = match error {
            FormatError::Io(_) | FormatError::Version(_) => Exit::Failed,
            _ => Exit::Damaged,
        };
        CommandError::new(exit, format!("{} {error}", path.display()))
    }
}

pub(super) fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir)
        .and_then(|it| it.sync_all())
        .map_err(io_error(dir))
}

pub(super) fn make_dir(dir: &Path) -> Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(io_error(dir))
}

/// The names in a directory, sorted; none if it does not exist.
pub(super) fn entries(dir: &Path) -> Result<Vec<String>> {
    let listed = match fs::read_dir(dir) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(Vec::new())
        }
        listed => listed.and_then(|all| {
            all.map(|it| Ok(it?.file_name().to_string_lossy().into_owned()))
                .collect()
        }),
    };
    let mut names: Vec<String> = listed.map_err(io_error(dir))?;
    names.sort();
    Ok(names)
}

pub(super) fn create_partial(dir: &Path) -> Result<File> {
    make_dir(dir)?;
    let path = dir.join(PARTIAL);
    // What an interrupted command has left may be another user's, or a link.
    let _ = fs::remove_file(&path);
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .map_err(io_error(&path))
}

pub(super) fn finish_partial(file: &File, path: &Path) -> Result<()> {
    file.sync_data()
        .and_then(|()| fs::rename(path.with_file_name(PARTIAL), path))
        .map_err(io_error(path))
}

/// Checks a data file's checksums, and with `is_deep` also its records.
pub(super) fn check_file(
    path: &Path,
    file: DataFile,
    is_deep: bool,
) -> std::result::Result<(), FormatError> {
    let mut input = File::open(path)?;
    let mut reader = FileReader::open(file, &mut input)?;
    while is_deep && reader.next_block()?.is_some() {}
    reader.check()
}

/// Passes a log's blocks from the offset `from` on to `visit`, each with its first offset, until that returns false.
pub(super) fn read_blocks<E: From<CommandError>>(
    dir: &Path,
    files: &[DataFile],
    from: u64,
    mut visit: impl FnMut(u64, Block) -> std::result::Result<bool, E>,
) -> std::result::Result<(), E> {
    for file in files.iter().filter(|it| it.end > from) {
        let path = dir.join(file.to_string());
        let mut input = File::open(&path).map_err(|it| format_error(&path)(it.into()))?;
        let mut reader = FileReader::open(*file, &mut input).map_err(format_error(&path))?;
        while let Some((first, block)) = reader.next_block().map_err(format_error(&path))? {
            let block = block.skip(from.saturating_sub(first));
            if !block.map_or(Ok(true), |it| visit(first.max(from), it))? {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Appends blocks to a log's chain of data files.
pub(super) struct LogWriter {
    dir: PathBuf,
    /// The fingerprint of the record before the first one written.
    previous: u64,
    file_bytes: u64,
    files: Vec<DataFile>,
    open: Option<(File, FileWriter)>,
}

impl LogWriter {
    /// Continues the chain that ends with `last`, or starts one.
    pub(super) fn after(dir: &Path, last: Option<&DataFile>) -> Self {
        Self {
            dir: dir.to_owned(),
            previous: last.map_or(0, |it| it.last),
            file_bytes: FILE_BYTES,
            files: Vec::new(),
            open: None,
        }
    }

    /// Writes one file, which takes the place of `lost` in its chain.
    pub(super) fn replacing(dir: &Path, lost: &DataFile) -> Self {
        Self {
            previous: lost.previous,
            file_bytes: u64::MAX,
            ..Self::after(dir, None)
        }
    }

    /// Returns the bytes that the block at offset `first` took. A failed write drops the file that it was for.
    pub(super) fn push(&mut self, first: u64, block: Block) -> Result<u64> {
        let (mut file, mut writer) = match self.open.take() {
            Some(open) => open,
            None => (
                create_partial(&self.dir)?,
                FileWriter::new(first, self.files.last().map_or(self.previous, |it| it.last)),
            ),
        };
        let before = writer.bytes();
        writer.push(block, &mut file).map_err(io_error(&self.dir))?;
        start_writeback(&file, before, writer.bytes());
        let after = writer.bytes();
        self.open = Some((file, writer));
        if after >= self.file_bytes {
            self.close_file()?;
        }
        Ok(after - before)
    }

    fn close_file(&mut self) -> Result<()> {
        if let Some((file, Some(name))) = self
            .open
            .take()
            .map(|(file, writer)| (file, writer.finish()))
        {
            finish_partial(&file, &self.dir.join(name.to_string()))?;
            self.files.push(name);
        }
        Ok(())
    }

    /// Returns the new files.
    pub(super) fn finish(mut self) -> Result<Vec<DataFile>> {
        self.close_file()?;
        if !self.files.is_empty() {
            sync_dir(&self.dir)?;
        }
        Ok(self.files)
    }
}

/// Spreads a file's writes over time: flushed at once, they would delay the commits of a broker on the same disk.
fn start_writeback(file: &File, from: u64, to: u64) {
    use std::os::fd::AsRawFd;
    // SAFETY: the call takes no pointers. Its errors are reported again by the final sync.
    unsafe {
        libc::sync_file_range(
            file.as_raw_fd(),
            from as _,
            (to - from) as _,
            libc::SYNC_FILE_RANGE_WRITE,
        )
    };
}
