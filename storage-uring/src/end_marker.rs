//! The end marker of a core directory: records how far the core log is known to reach, so that recovery can detect a
//! lost end.
//!
//! It is an empty file whose name holds the marker's fields. A rename replaces it atomically and needs no free space.
//!
//! Invariant: the marker names only durable segments and commit groups. It may lag behind the core log.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::datadir::SEQUENCE_MAX;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EndMarker {
    /// The broker's latest run created the segments `first_segment..next_segment`.
    pub first_segment: u64,
    pub next_segment: u64,
    /// Every commit group up to this number was durable.
    pub durable_group: u64,
    /// The sequence of the newest segment known to hold a durable commit group. `durable_group` alone would not reveal
    /// the loss of that segment: group numbers are reused after an undo, so undone groups in the previous segment could
    /// pass for the lost ones.
    pub durable_segment: u64,
}

impl EndMarker {
    /// Stands in for the marker of a directory that lost all its files. It claims a durable group, so recovery sees a
    /// loss.
    pub(crate) const OF_EMPTIED: Self = Self::at_start(1, 1);

    /// The marker of a broker run that has created no segment yet.
    pub(crate) const fn at_start(first_segment: u64, durable_group: u64) -> Self {
        Self {
            first_segment,
            next_segment: first_segment,
            durable_segment: 0,
            durable_group,
        }
    }

    /// The marker once the segments below `next_segment` exist and commit group `group` is durable in segment
    /// `segment`.
    pub(crate) fn advanced(self, next_segment: u64, group: u64, segment: u64) -> Self {
        Self {
            next_segment,
            durable_group: self.durable_group.max(group),
            durable_segment: self.durable_segment.max(segment),
            ..self
        }
    }

    fn file_name(&self) -> String {
        format!(
            "end-{:x}-{:x}-{:x}-{:x}",
            self.first_segment, self.next_segment, self.durable_group, self.durable_segment
        )
    }

    fn parse(name: &str) -> Option<Self> {
        let mut numbers = name.strip_prefix("end-")?.split('-');
        let mut next = || u64::from_str_radix(numbers.next()?, 16).ok();
        let marker = Self {
            first_segment: next()?,
            next_segment: next()?,
            durable_group: next()?,
            durable_segment: next()?,
        };
        let is_sane =
            marker.next_segment <= SEQUENCE_MAX + 1 && marker.durable_group < u64::MAX / 2;
        (is_sane && marker.file_name() == name).then_some(marker)
    }

    /// All markers of a directory, newest last. A backup copied over a directory leaves two.
    fn list(dir: &Path) -> io::Result<Vec<Self>> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            found.extend(entry?.file_name().to_str().and_then(Self::parse));
        }
        found.sort_unstable();
        Ok(found)
    }

    pub(crate) fn read(dir: &Path) -> io::Result<Option<Self>> {
        Ok(Self::list(dir)?.pop())
    }

    /// Makes this the only marker of `dir`. Durable with the next sync of the directory.
    pub(crate) fn store(&self, dir: &Path) -> io::Result<()> {
        let mut older = Self::list(dir)?;
        let Some(newest) = older.pop() else {
            return File::create(dir.join(self.file_name())).map(drop);
        };
        for marker in older {
            std::fs::remove_file(dir.join(marker.file_name()))?;
        }
        self.replace(&newest, dir)
    }

    /// Like [`Self::store`], for a caller that knows the current marker, `old`.
    pub(crate) fn replace(&self, old: &Self, dir: &Path) -> io::Result<()> {
        std::fs::rename(dir.join(old.file_name()), dir.join(self.file_name()))
    }
}
