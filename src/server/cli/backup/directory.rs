//! A backup directory: `manifests/ID.manifest` and `data/LOG/FILE`.
//!
//! Invariant: a file gets its name only when it is whole and durable, and a manifest only after all its data files.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use storage_uring::file_lock::FileLock;

use super::format::{
    log_directory, Block, DataFile, FileReader, FileWriter, FormatError, Manifest,
};
use super::{CommandError, Exit, Result};
use crate::catalog::policy::{format_time, parse_time};
use crate::ids::ShardId;
use crate::wire::internal::ReplicaLog;

const MANIFEST_SUFFIX: &str = ".manifest";
/// The name of a file while it is written.
const PARTIAL: &str = "next.partial";
/// A data file ends at this size. A killed backup reads at most one file of each job again.
const FILE_BYTES: u64 = 64 << 20;

/// Readers run beside one `create`; `prune` runs alone.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mode {
    Read,
    Create,
    Prune,
}

pub(super) struct Directory {
    manifests: PathBuf,
    data: PathBuf,
    _locks: Vec<FileLock>,
}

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

fn make_dir(dir: &Path) -> Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(io_error(dir))
}

/// The names in a directory, sorted; none if it does not exist.
fn entries(dir: &Path) -> Result<Vec<String>> {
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

fn lock(dir: &Path, is_exclusive: bool) -> Result<FileLock> {
    let file = File::open(dir).map_err(io_error(dir))?;
    match if is_exclusive {
        FileLock::exclusive(file)
    } else {
        FileLock::shared(file)
    } {
        Ok(lock) => Ok(lock),
        Err(TryLockError::Error(error)) => Err(io_error(dir)(error)),
        Err(TryLockError::WouldBlock) => Err(CommandError::failed(format!(
            "another backup command is using {}; try again when it has ended",
            dir.display()
        ))),
    }
}

fn create_partial(dir: &Path) -> Result<File> {
    make_dir(dir)?;
    let path = dir.join(PARTIAL);
    File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path)
        .map_err(io_error(&path))
}

fn finish_partial(file: &File, path: &Path) -> Result<()> {
    file.sync_data()
        .and_then(|()| fs::rename(path.with_file_name(PARTIAL), path))
        .map_err(io_error(path))
}

/// A backup's id is a time, without the colons that some file systems refuse.
fn time_of_id(id: &str) -> Option<u64> {
    let (date, time) = id.split_once('T')?;
    parse_time(&format!("{date}T{}", time.replace('-', ":")))
}

impl Directory {
    pub(super) fn open(root: &Path, mode: Mode) -> Result<Self> {
        let (manifests, data) = (root.join("manifests"), root.join("data"));
        let mut locks = Vec::new();
        if mode == Mode::Create {
            make_dir(&manifests)?;
            make_dir(&data)?;
            sync_dir(root)?;
            locks.push(lock(&data, true)?);
        } else if !manifests.try_exists().map_err(io_error(root))? {
            let root = root.display();
            return Err(CommandError::usage(format!(
                "{root} has no backups; name the directory that `backup create` was given"
            )));
        }
        locks.push(lock(&manifests, mode == Mode::Prune)?);
        Ok(Self {
            manifests,
            data,
            _locks: locks,
        })
    }

    /// The ids of all backups, oldest first; or only `wanted`.
    pub(super) fn ids(&self, wanted: Option<&str>) -> Result<Vec<String>> {
        let names = entries(&self.manifests)?;
        let ids = names
            .iter()
            .filter_map(|it| it.strip_suffix(MANIFEST_SUFFIX));
        let ids = ids.filter(|id| !id.starts_with('.') && wanted.is_none_or(|it| it == *id));
        let ids: Vec<_> = ids.map(str::to_owned).collect();
        match wanted.filter(|_| ids.is_empty()) {
            Some(id) => Err(CommandError::usage(format!(
                "there is no backup {id}; see `felix-uring backup list`"
            ))),
            None => Ok(ids),
        }
    }

    fn manifest_path(&self, id: &str) -> PathBuf {
        self.manifests.join(format!("{id}{MANIFEST_SUFFIX}"))
    }

    pub(super) fn manifest(&self, id: &str) -> Result<Manifest> {
        let path = self.manifest_path(id);
        Manifest::decode(&fs::read(&path).map_err(io_error(&path))?).map_err(format_error(&path))
    }

    /// Completes a backup, and returns its id. Ids grow even if the clock was set back.
    pub(super) fn add_manifest(&self, manifest: &Manifest) -> Result<String> {
        sync_dir(&self.data)?;
        let newest = self.ids(None)?.iter().filter_map(|it| time_of_id(it)).max();
        let id =
            format_time(manifest.started_s.max(newest.map_or(0, |it| it + 1))).replace(':', "-");
        let (mut file, path) = (create_partial(&self.manifests)?, self.manifest_path(&id));
        file.write_all(&manifest.encode())
            .map_err(io_error(&path))?;
        finish_partial(&file, &path)?;
        sync_dir(&self.manifests).map(|()| id)
    }

    /// Deletes manifests, and then data files, so that no backup is ever left without its files.
    pub(super) fn delete(&self, ids: &[String], files: &[PathBuf]) -> Result<()> {
        let remove = |path: &Path| fs::remove_file(path).map_err(io_error(path));
        ids.iter()
            .try_for_each(|id| remove(&self.manifest_path(id)))?;
        sync_dir(&self.manifests)?;
        for path in files {
            remove(path)?;
            // This fails unless the file was the last one of its log.
            let _ = path.parent().map(fs::remove_dir);
        }
        Ok(())
    }

    pub(super) fn log_dir(&self, shard: &ShardId, log: ReplicaLog) -> PathBuf {
        self.data.join(log_directory(shard, log))
    }

    /// The whole and partial data files of all logs.
    pub(super) fn all_files(&self) -> Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        for dir in entries(&self.data)?.iter().map(|it| self.data.join(it)) {
            let ours = entries(&dir)?
                .into_iter()
                .filter(|it| it == PARTIAL || DataFile::parse(it).is_some());
            all.extend(ours.map(|it| dir.join(it)));
        }
        Ok(all)
    }
}

/// The data files of a log that have the size that their names give.
pub(super) fn files_in(dir: &Path) -> Result<Vec<DataFile>> {
    let whole = |name: &String| {
        DataFile::parse(name).filter(|it| {
            fs::metadata(dir.join(name)).is_ok_and(|on_disk| on_disk.len() == it.bytes)
        })
    };
    Ok(entries(dir)?.iter().filter_map(whole).collect())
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
        let mut input = File::open(&path).map_err(io_error(&path))?;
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
    files: Vec<DataFile>,
    open: Option<(File, FileWriter)>,
}

impl LogWriter {
    pub(super) fn new(dir: PathBuf, files: Vec<DataFile>) -> Self {
        Self {
            dir,
            files,
            open: None,
        }
    }

    /// Returns the bytes that the block at offset `first` took. A failed write drops the file that it was for.
    pub(super) fn push(&mut self, first: u64, block: Block) -> Result<u64> {
        let (mut file, mut writer) = match self.open.take() {
            Some(open) => open,
            None => (
                create_partial(&self.dir)?,
                FileWriter::new(first, self.files.last().map_or(0, |it| it.last)),
            ),
        };
        let before = writer.bytes();
        writer.push(block, &mut file).map_err(io_error(&self.dir))?;
        start_writeback(&file, before, writer.bytes());
        let after = writer.bytes();
        self.open = Some((file, writer));
        if after >= FILE_BYTES {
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
