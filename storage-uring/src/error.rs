//! The storage's errors, and what a caller should do about them.

use std::path::PathBuf;

use crate::name::LogName;

/// Opening the data directory or a core log failed; the broker does not start.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// Another process holds the data directory.
    #[error("data directory {} is in use by another broker{}; stop that one or choose another --data-dir", dir.display(), holder.as_deref().map(|pid| format!(" (process {pid})")).unwrap_or_default())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// Process id written by the holder, if readable.
        holder: Option<String>,
    },
    /// The data was written by a version this build does not know.
    #[error("{} has format version {found}, this build reads version {known}; use the build that wrote it", file.display())]
    UnknownVersion {
        /// The file.
        file: PathBuf,
        /// Version found.
        found: u32,
        /// The format version that this build reads.
        known: u32,
    },
    /// The metadata file that holds the data directory's UUID is damaged.
    #[error("{} is damaged ({reason}); restore it from a copy: without it no segment can be checked", file.display())]
    MetaDamaged {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// Segments exist, but the metadata file that holds the data directory's UUID does not.
    #[error("{} is missing although core logs exist in {}; restore it from a copy", file.display(), dir.display())]
    MetaMissing {
        /// The missing file.
        file: PathBuf,
        /// The directory that holds the core logs.
        dir: PathBuf,
    },
    /// A directory with a core's log is gone.
    #[error("{} is missing although there were core logs in it; restore it from a copy: without it offsets that were acknowledged would be given out again (to give up what was in it, create an empty directory in its place and run `felix-uring log accept-loss` on the data directory)", dir.display())]
    CoreMissing {
        /// The missing directory.
        dir: PathBuf,
    },
    /// A core's directory is there and has lost all its files.
    #[error("{} is empty although a core log was in it: is its disk mounted? Mount or restore it; to give up what was in it, run `felix-uring log accept-loss` on the data directory", dir.display())]
    CoreEmpty {
        /// The empty directory.
        dir: PathBuf,
    },
    /// A directory or special file has the name of one of the broker's files.
    #[error("{} is not a regular file; move it out of the data directory", path.display())]
    NotAFile {
        /// The offending path.
        path: PathBuf,
    },
    /// The newest segment has the highest possible sequence number.
    #[error("{} holds a segment with the highest possible number, which no broker reaches: look for a file that does not belong there", dir.display())]
    SequencesUsedUp {
        /// The core's directory.
        dir: PathBuf,
    },
    /// An operating-system call failed.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// What was attempted.
        what: &'static str,
        /// On which path.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A configuration value is out of range.
    #[error("storage configuration: {0}")]
    Config(String),
    /// The storage's io_uring could not be set up.
    #[error("io_uring cannot be set up: {0}; check kernel.io_uring_disabled and the memlock limit")]
    Ring(std::io::Error),
    /// The core log failed while it was in use.
    #[error("the core log has failed: {0}")]
    Failed(String),
    /// A helper thread of the storage could not be started.
    #[error("segment thread: {0}")]
    SegmentThread(String),
}

impl StorageError {
    pub(crate) fn unknown_version(file: impl Into<PathBuf>, found: u32) -> Self {
        let (file, known) = (file.into(), crate::format::FORMAT_VERSION);
        Self::UnknownVersion { file, found, known }
    }

    /// The failure of `what`, such as "reading", on `path`.
    pub fn io(what: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> Self {
        Self::Io {
            what,
            path: path.into(),
            source,
        }
    }
}

/// A log cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// Recovery found damage that an unfinished write does not explain. Do not serve the shard; alert the operator.
    #[error("log {log} is damaged: {detail}")]
    Damaged {
        /// The log.
        log: String,
        /// The location and nature of the damage.
        detail: String,
    },
    /// Two log names hash to the same 64-bit id. Rename one of them.
    #[error("log {log} has the same id as {other}")]
    IdCollision {
        /// The refused log.
        log: String,
        /// The log that already has this id.
        other: String,
    },
    /// Another core of this process has already opened the log.
    #[error("log {0} is open on another core")]
    OpenElsewhere(String),
    /// The log's name is too long for the on-disk format.
    #[error("the name of log {0} is too long")]
    NameTooLong(String),
}

impl LogError {
    pub(crate) fn too_long(name: &LogName) -> Self {
        Self::NameTooLong(name.to_string())
    }
}

/// An append was refused. Nothing was queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The queue of bytes not yet durable is full. Retry later.
    #[error("the storage queue is full")]
    Overloaded,
    /// No space is left for another segment. Refuse the write; appends succeed again when space returns.
    #[error("the disk is full")]
    DiskFull,
    /// The core log failed. Do not retry on this broker before a restart.
    #[error("the core log has failed")]
    Failed,
    /// A record or label exceeds its size limit, so a retry cannot succeed.
    #[error("a record of {bytes} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// Size of the record or label, in bytes.
        bytes: u64,
        /// Largest size allowed, in bytes.
        limit: u64,
    },
    /// The log is refused because of damage found by recovery.
    #[error("the log is damaged")]
    Damaged,
    /// A `ControlEvent`, such as a truncation, names an offset outside the log, or a leader whose name is too long.
    #[error("the offset is outside the log")]
    OutOfRange,
    /// The log has accepted a later generation, so the caller is a fenced leader. Never retry.
    #[error("the log accepted generation {accepted} before")]
    StaleGeneration {
        /// The accepted generation.
        accepted: u64,
    },
}

/// A queued append did not become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// A write or flush failed, and the core log is unusable until a restart; or the append spanned several commit
    /// groups, and the disk filled up after some of them were stored. Any prefix of the records may survive.
    #[error("storage failed")]
    StorageFailed,
    /// The disk filled up before the records were stored. The whole append is undone.
    #[error("the disk is full")]
    DiskFull,
}

/// A read could not be answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The offset is below the log's base.
    #[error("offset {offset} was trimmed, the oldest is {base}")]
    Trimmed {
        /// The requested offset.
        offset: u64,
        /// The log start offset.
        base: u64,
    },
    /// The stored bytes are not the ones that were written. Refuse the read; never serve them.
    #[error("damaged bytes at segment {segment} of core {core}, position {position}: {detail}")]
    Damaged {
        /// Number of the core whose directory holds the segment.
        core: u16,
        /// The segment's sequence number.
        segment: u64,
        /// The byte position of the damaged data in the segment.
        position: u64,
        /// What is wrong.
        detail: &'static str,
    },
    /// A segment file could not be opened or read.
    #[error("read failed: {0}")]
    Io(String),
    /// Too many reads are waiting. Retry later.
    #[error("too many reads are waiting")]
    Overloaded,
    /// The log is refused because of damage found by recovery.
    #[error("the log is damaged")]
    LogDamaged,
}
