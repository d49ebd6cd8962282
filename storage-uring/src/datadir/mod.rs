//! The data directory: its lock, its identity, its boot epoch, and where things lie in it.
//!
//! ```text
//! <data>/lock                            flock held while a broker runs; holds its process id
//! <data>/meta                            uuid, format version, boot epoch
//! <data>/meta.spare                      takes the next `meta` if the disk has no free block
//! <data>/core-log/<core>/seg-<seq>.fxl   segments, sequence in 16 hex digits
//! <data>/core-log/<core>/freed           list of freed segments
//! <data>/core-log/<core>/reserve.spare   becomes a segment if the disk has no free block
//! <data>/core-log/<core>/reserve-<n>.spare  the same, but smaller
//! <data>/core-log/<core>/end-<numbers>   end marker: how far this core log reached
//! <data>/core-log/<core>/accepted-loss   damage that an operator has accepted
//! <data>/core-log/<core>/spare-<n>.fxs   files that are ready to become segments
//! <data>/core-log/<core>/seg-<seq>.short   a start found this segment shorter than it was made
//! <data>/core-log/<core>/rewrite-<seq>.fxs  a rewritten segment that has not taken its place yet
//! ```
//!
//! The boot epoch is raised and made durable before anything is written, so that recovery can tell an earlier run's
//! unfinished writes from this run's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions, TryLockError};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::atomic_file::{lacks_space, replace, replace_with_spare};
use crate::error::StorageError;
use crate::file_lock::FileLock;
use crate::format::segment::SegmentHeader;
use crate::format::{ALIGN, DataUuid};
use crate::own_blocks::own_bytes;

mod meta;

pub use meta::{CoreSet, Meta};

/// Highest sequence number of a segment, more than any device could write. A file with a higher number in its name is
/// not a segment.
pub const SEQUENCE_MAX: u64 = (1 << 48) - 1;

/// How many small reserve files a core has at most, beside its large one.
pub(crate) const SMALL_RESERVE_FILES: usize = 16;

/// Paths inside a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    dir: PathBuf,
    /// The targets of the core directories that are symbolic links.
    linked: BTreeMap<u16, PathBuf>,
}

impl Layout {
    /// The layout of `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            linked: BTreeMap::new(),
        }
    }

    /// Resolves symbolic links once, so that a core directory on another disk stays reachable if the disk that holds
    /// its symlink fails.
    fn with_links_resolved(mut self) -> Result<Self, StorageError> {
        for core in self.cores()? {
            if let Ok(target) = self.core(core).read_link() {
                self.linked.insert(core, self.core_logs().join(target));
            }
        }
        Ok(self)
    }

    /// The directory itself.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn meta(&self) -> PathBuf {
        self.dir.join("meta")
    }

    fn spare_block(&self) -> PathBuf {
        self.meta().with_extension("spare")
    }

    /// Durably replaces or creates a small file beside `meta`, also on a disk without a free block. The caller holds
    /// the directory's lock.
    pub fn replace_small_file(&self, path: &Path, content: &[u8]) -> std::io::Result<()> {
        match replace(path, content) {
            Err(error) if lacks_space(&error) => {}
            stored => return stored,
        }
        let spare = self.spare_block();
        for core in self.cores().unwrap_or_default() {
            self.provide_spare(core, &spare, content.len() as u64);
        }
        replace_with_spare(path, content, &spare).inspect_err(|error| {
            if lacks_space(error) {
                tracing::error!(
                    dir = %self.dir.display(),
                    "the disk is full, and the files set aside for that have no blocks of their own, as after a copy \
                     of the directory; free a few megabytes"
                );
            }
        })
    }

    /// Unless the file `spare` can take `bytes` without a new block, replaces it with a small file of `core` that can.
    pub(crate) fn provide_spare(&self, core: u16, spare: &Path, bytes: u64) {
        let has_room = |path: &Path| own_bytes(path) >= bytes.max(1);
        if has_room(spare) {
            return;
        }
        // Earlier releases kept only the spare list.
        let small_files = self.reserve_files(core).skip(1);
        let mut others = small_files.chain([self.spare_list(core)]);
        if let Some(other) = others.find(|other| has_room(other)) {
            // This fails for a core on another disk.
            drop(std::fs::rename(other, spare));
        }
    }

    /// The directory above all cores' logs.
    pub fn core_logs(&self) -> PathBuf {
        self.dir.join("core-log")
    }

    /// The directory of one core's log.
    pub fn core(&self, core: u16) -> PathBuf {
        let linked = self.linked.get(&core).cloned();
        linked.unwrap_or_else(|| self.core_logs().join(core.to_string()))
    }

    /// The path of a segment file.
    pub fn segment(&self, core: u16, seq: u64) -> PathBuf {
        self.core(core).join(format!("seg-{seq:016x}.fxl"))
    }

    /// The file that lists a core's freed segments.
    pub fn freed(&self, core: u16) -> PathBuf {
        self.core(core).join("freed")
    }

    /// The file that takes a core's next list of freed segments if the disk has no free block.
    pub(crate) fn spare_list(&self, core: u16) -> PathBuf {
        self.freed(core).with_extension("spare")
    }

    /// The file that becomes a core's next segment if the disk has no free block.
    pub(crate) fn reserve_file(&self, core: u16) -> PathBuf {
        self.core(core).join("reserve.spare")
    }

    /// The large reserve file of a core, and then the small ones.
    pub(crate) fn reserve_files(&self, core: u16) -> impl Iterator<Item = PathBuf> + use<> {
        let dir = self.core(core);
        let small = move |number| dir.join(format!("reserve-{number}.spare"));
        std::iter::once(self.reserve_file(core)).chain((1..=SMALL_RESERVE_FILES).map(small))
    }

    /// The one spare of a core that recovery does not remove.
    pub(crate) fn kept_spare(&self, core: u16) -> PathBuf {
        self.core(core).join("spare-kept.fxs")
    }

    /// The temporary file into which a segment is rewritten.
    pub fn rewriting(&self, core: u16, seq: u64) -> PathBuf {
        self.core(core).join(format!("rewrite-{seq:016x}.fxs"))
    }

    /// Core directories present, ascending.
    pub fn cores(&self) -> Result<Vec<u16>, StorageError> {
        let root = self.core_logs();
        let mut cores = Vec::new();
        for entry in read_dir(&root)? {
            let core: Option<u16> = entry.parse().ok();
            // Ignore other spellings of the number, such as `01`, and entries that are not directories.
            let Some(core) = core.filter(|core| entry == core.to_string()) else {
                continue;
            };
            if is_dir(&root.join(&entry))? {
                cores.push(core);
            }
        }
        cores.sort_unstable();
        Ok(cores)
    }

    /// Sequence numbers of the segment files of a core, ascending.
    pub fn segments(&self, core: u16) -> Result<Vec<u64>, StorageError> {
        let names = read_dir(&self.core(core))?;
        let mut seqs = Vec::from_iter(names.iter().filter_map(|name| parse_segment_name(name)));
        seqs.sort_unstable();
        Ok(seqs)
    }

    /// Fails if a directory or special file has the name of one of the broker's files: recovery could neither read nor
    /// remove it.
    pub fn check_files(&self, core: u16) -> Result<(), StorageError> {
        let dir = self.core(core);
        for name in &read_dir(&dir)? {
            let path = dir.join(name);
            let found = match std::fs::metadata(&path) {
                Ok(found) => found,
                // A running broker removed the file after it was listed.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => return Err(StorageError::io("looking at", path, error)),
            };
            let is_odd = match parse_segment_name(name) {
                // A segment must be a regular file: reading a pipe would block.
                Some(_) => !found.is_file(),
                None => found.is_dir() && is_name_of_file(name),
            };
            if is_odd {
                return Err(StorageError::NotAFile { path });
            }
        }
        Ok(())
    }

    /// The segments of a core that an earlier recovery found shorter than they were created.
    pub fn shortened(&self, core: u16) -> Result<BTreeSet<u64>, StorageError> {
        let names = read_dir(&self.core(core))?.into_iter();
        Ok(names.filter_map(|it| parse_name(&it, ".short")).collect())
    }

    /// Removes the `.short` files of segments that have since been restored or removed. A stale file would make a
    /// segment look damaged once recovery has cut a torn tail off it.
    pub(crate) fn forget_restored(&self, core: u16) -> Result<(), StorageError> {
        let dir = self.core(core);
        for seq in self.shortened(core)? {
            let path = self.segment(core, seq);
            let is_short = is_short(&path);
            if is_short.map_err(|error| StorageError::io("looking at", path, error))? {
                continue;
            }
            let mark = dir.join(format!("seg-{seq:016x}.short"));
            std::fs::remove_file(&mark)
                .and_then(|()| sync_dir(&dir))
                .map_err(|error| StorageError::io("removing", mark, error))?;
        }
        Ok(())
    }

    /// Durably records, in a `.short` file, that a segment was already too short when recovery found it, as opposed to
    /// shortened by recovery cutting off a torn tail.
    pub(crate) fn note_shortened(&self, core: u16, seq: u64) -> Result<(), StorageError> {
        let dir = self.core(core);
        let path = dir.join(format!("seg-{seq:016x}.short"));
        File::create(&path)
            .and_then(|_| sync_dir(&dir))
            .map_err(|error| StorageError::io("creating", path, error))
    }

    /// The temporary files of a core directory: spares and unfinished rewrites.
    pub fn spares(&self, core: u16) -> Result<Vec<PathBuf>, StorageError> {
        let dir = self.core(core);
        let spares = read_dir(&dir)?.into_iter().filter(|name| is_spare(name));
        Ok(spares.map(|name| dir.join(name)).collect())
    }
}

/// Whether a segment is there and shorter than its header says, or too short to have one.
fn is_short(path: &Path) -> std::io::Result<bool> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    };
    let len = file.metadata()?.len();
    if len < ALIGN as u64 {
        return Ok(true);
    }
    let mut block = [0; ALIGN];
    file.read_exact_at(&mut block, 0)?;
    // Without a readable header the full length is unknown, so assume that the segment is short.
    Ok(SegmentHeader::decode(&block).map_or(true, |header| len < header.file_bytes(&block)))
}

/// Whether `path` is a directory. A path that cannot be examined is an error, since it may be a directory.
fn is_dir(path: &Path) -> Result<bool, StorageError> {
    match std::fs::metadata(path) {
        Ok(found) => Ok(found.is_dir()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(StorageError::io("looking at", path, error)),
    }
}

/// The names in `dir`, which may be missing. Names that are not UTF-8 are not the broker's and are left out.
fn read_dir(dir: &Path) -> Result<Vec<String>, StorageError> {
    let name = |entry: std::fs::DirEntry| entry.file_name().into_string().ok();
    let names = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        all => all.and_then(|all| all.filter_map(|it| it.map(name).transpose()).collect()),
    };
    names.map_err(|error| StorageError::io("listing", dir, error))
}

/// Whether `name` is that of the `freed` list, a spare or an unfinished rewrite.
fn is_name_of_file(name: &str) -> bool {
    name == "freed" || is_spare(name)
}

fn is_spare(name: &str) -> bool {
    name.starts_with("spare-") || name.starts_with("rewrite-")
}

fn parse_segment_name(name: &str) -> Option<u64> {
    parse_name(name, ".fxl")
}

fn parse_name(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_prefix("seg-")?.strip_suffix(suffix)?;
    (digits.len() == 16)
        .then(|| u64::from_str_radix(digits, 16).ok())?
        .filter(|seq| (1..=SEQUENCE_MAX).contains(seq))
}

/// Makes a directory's entries durable.
pub(crate) fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Makes the entry of `dir` in `parent` durable. If the parent lacks read permission it cannot be opened for a sync,
/// so the whole file system is synced instead.
pub(crate) fn sync_entry(parent: &Path, dir: &Path) -> std::io::Result<()> {
    match sync_dir(parent) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            let dir = File::open(dir)?;
            // SAFETY: a system call on a descriptor we own.
            match unsafe { libc::syncfs(dir.as_raw_fd()) } {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        }
        synced => synced,
    }
}

/// A locked data directory, with the boot epoch of this start.
#[derive(Debug)]
pub struct DataDir {
    /// The paths inside the directory.
    pub layout: Layout,
    /// The directory's identity, and the boot epoch of this start.
    pub meta: Meta,
    /// The cores that the `meta` file currently records.
    noted: Mutex<CoreSet>,
    /// The id of this run's [`Placement`](crate::Placement), if it has one.
    pub(crate) placement: std::sync::OnceLock<u16>,
    _lock: FileLock,
}

impl DataDir {
    /// What segment headers record of a run with `core_count` cores. It is 0 where no data core writes.
    pub(crate) fn placement_id(&self, core_count: u16) -> u16 {
        *self
            .placement
            .get()
            .filter(|_| core_count > 0)
            .unwrap_or(&core_count)
    }

    /// Creates the directory if need be, locks it, and raises the boot epoch.
    pub fn open(dir: &Path) -> Result<Self, StorageError> {
        let data_dir = Self::lock(dir)?;
        data_dir.raise()?;
        Ok(data_dir)
    }

    /// Creates the directory if need be, locks it, and picks the next boot epoch. No log may be written until `raise`
    /// has stored that epoch.
    pub(crate) fn lock(dir: &Path) -> Result<Self, StorageError> {
        let layout = Layout::new(dir);
        std::fs::create_dir_all(dir).map_err(|error| StorageError::io("creating", dir, error))?;
        let lock = lock(dir)?;
        let meta = match Meta::read(&layout)? {
            Some(meta) => Meta {
                boot_epoch: meta.boot_epoch + 1,
                ..meta
            },
            None => Meta {
                uuid: fresh_uuid()?,
                boot_epoch: 1,
                cores: CoreSet::default(),
            },
        };
        let core_logs = layout.core_logs();
        std::fs::create_dir_all(&core_logs)
            .map_err(|error| StorageError::io("creating", core_logs, error))?;
        Ok(Self {
            layout: layout.with_links_resolved()?,
            meta,
            noted: Mutex::new(meta.cores),
            placement: Default::default(),
            _lock: lock,
        })
    }

    /// Durably writes the boot epoch that `lock` picked to the `meta` file.
    pub(crate) fn raise(&self) -> Result<(), StorageError> {
        // Sync the data directory first, so that after a power cut `meta` never exists without the `core-log`
        // directory.
        let dir = self.layout.dir();
        sync_dir(dir).map_err(|error| StorageError::io("syncing", dir, error))?;
        self.meta.write(&self.layout)?;
        if let Some(parent) = self.layout.dir().parent() {
            // Make the data directory's own entry durable. A bare relative path has the working directory as its
            // parent.
            let parent = if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            };
            sync_entry(parent, dir).map_err(|error| StorageError::io("syncing", parent, error))?;
        }
        Ok(())
    }

    /// Records in `meta` that a core has a directory and an end marker, once both are durable. This only lets recovery
    /// notice that either is missing, so a failure is just logged and a start on a full disk still succeeds.
    pub(crate) fn note_core(&self, core: u16) {
        let mut noted = self.noted.lock();
        let mut cores = *noted;
        if !cores.add(core) {
            return;
        }
        match (Meta { cores, ..self.meta }).write(&self.layout) {
            Ok(()) => *noted = cores,
            Err(error) => {
                tracing::warn!(core, %error, "cannot record that this core has a directory")
            }
        }
    }
}

fn fresh_uuid() -> Result<DataUuid, StorageError> {
    let mut uuid = [0u8; 16];
    getrandom::fill(&mut uuid).map_err(|error| {
        StorageError::io(
            "reading random bytes for",
            "meta",
            std::io::Error::other(error.to_string()),
        )
    })?;
    Ok(uuid)
}

fn lock(dir: &Path) -> Result<FileLock, StorageError> {
    let path = dir.join("lock");
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| StorageError::io("opening", &path, error))?;
    let lock = FileLock::exclusive(file).map_err(|error| match error {
        TryLockError::Error(error) => StorageError::io("locking", &path, error),
        TryLockError::WouldBlock => {
            // The lock holder's process id only improves the error message, so a failed read is ignored.
            let holder = std::fs::read_to_string(&path).unwrap_or_default();
            StorageError::Locked {
                dir: dir.to_owned(),
                holder: Some(holder.trim().to_owned()).filter(|it| !it.is_empty()),
            }
        }
    })?;
    let file = &lock.0;
    let pid = std::process::id().to_string();
    let written = file.write_all_at(pid.as_bytes(), 0);
    match written.and_then(|()| file.set_len(pid.len() as u64)) {
        // The process id only improves a message, and must not keep a broker from starting on a full disk.
        Err(error) if !lacks_space(&error) => Err(StorageError::io("writing", &path, error)),
        _ => Ok(lock),
    }
}

#[cfg(test)]
mod tests {
    use super::meta::CRC_AT;
    use super::*;
    use crate::format::put_u32;

    #[test]
    fn a_second_holder_is_refused_and_epochs_rise() {
        let dir = tempfile::tempdir().expect("tempdir");
        let first = DataDir::open(dir.path()).expect("opens");
        assert_eq!(first.meta.boot_epoch, 1);
        let refused = DataDir::open(dir.path()).expect_err("is locked");
        let text = refused.to_string();
        assert!(text.contains("in use by another broker"), "{text}");
        assert!(text.contains(&std::process::id().to_string()), "{text}");
        let uuid = first.meta.uuid;
        drop(first);
        let second = DataDir::open(dir.path()).expect("opens");
        assert_eq!((second.meta.boot_epoch, second.meta.uuid), (2, uuid));
    }

    #[test]
    fn damaged_missing_and_unknown_meta_are_told_apart() {
        let dir = tempfile::tempdir().expect("tempdir");
        drop(DataDir::open(dir.path()).expect("opens"));
        let path = dir.path().join("meta");
        let good = std::fs::read(&path).expect("meta");
        let mut bad = good.clone();
        bad[20] ^= 1;
        std::fs::write(&path, &bad).expect("write");
        assert!(matches!(
            DataDir::open(dir.path()),
            Err(StorageError::MetaDamaged { .. })
        ));
        let mut newer = good;
        put_u32(&mut newer, 8, 7);
        let crc = crc32c::crc32c(&newer[..CRC_AT]);
        put_u32(&mut newer, CRC_AT, crc);
        std::fs::write(&path, &newer).expect("write");
        assert!(matches!(
            DataDir::open(dir.path()),
            Err(StorageError::UnknownVersion { found: 7, .. })
        ));
        std::fs::remove_file(&path).expect("remove");
        let layout = Layout::new(dir.path());
        std::fs::create_dir_all(layout.core(0)).expect("mkdir");
        std::fs::write(layout.segment(0, 1), b"x").expect("write");
        assert!(matches!(
            DataDir::open(dir.path()),
            Err(StorageError::MetaMissing { .. })
        ));
    }

    #[test]
    fn a_missing_core_directory_is_refused_and_nothing_is_made_in_its_place() {
        let dir = tempfile::tempdir().expect("tempdir");
        let data_dir = DataDir::open(dir.path()).expect("opens");
        let layout = data_dir.layout.clone();
        for core in [0, 3, 1023, 1024] {
            std::fs::create_dir(layout.core(core)).expect("mkdir");
            data_dir.note_core(core);
        }
        drop(data_dir);
        // `meta` keeps listing a core's directory across starts that do not use that core.
        for epoch in 2..4 {
            let again = DataDir::open(dir.path()).expect("opens");
            assert_eq!(again.meta.boot_epoch, epoch);
            assert_eq!(again.meta.cores.iter().collect::<Vec<_>>(), [0, 3, 1023]);
        }
        let is_refused = |missing: &Path| {
            for _ in 0..2 {
                assert!(
                    matches!(DataDir::open(dir.path()), Err(StorageError::CoreMissing { dir }) if dir == missing)
                );
                assert!(Meta::read(&layout).is_err());
                assert!(!missing.exists());
            }
        };
        for core in [0, 3, 1023] {
            std::fs::remove_dir(layout.core(core)).expect("rmdir");
            is_refused(&layout.core(core));
            std::fs::create_dir(layout.core(core)).expect("mkdir");
            assert!(DataDir::open(dir.path()).is_ok(), "given up on purpose");
        }
        std::fs::remove_dir_all(layout.core_logs()).expect("rm");
        is_refused(&layout.core_logs());
    }

    #[test]
    fn a_directory_of_a_build_that_noted_no_cores_is_taken() {
        let dir = tempfile::tempdir().expect("tempdir");
        drop(DataDir::open(dir.path()).expect("opens"));
        let again = DataDir::open(dir.path()).expect("nothing was ever written");
        assert_eq!(again.meta.cores, CoreSet::default());
    }

    #[test]
    fn a_core_has_one_directory_whatever_else_reads_as_its_number() {
        let dir = tempfile::tempdir().expect("tempdir");
        let layout = DataDir::open(dir.path()).expect("opens").layout.clone();
        for name in [
            "0", "00", "+0", "12", "012", "+12", "65535", "65536", "-1", "x",
        ] {
            std::fs::create_dir(layout.core_logs().join(name)).expect("mkdir");
        }
        std::fs::write(layout.core(7), b"no directory").expect("writes");
        assert_eq!(layout.cores().expect("lists"), [0, 12, 65535]);
    }
}
