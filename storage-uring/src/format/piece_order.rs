//! The order of the extents in a rewritten segment: as originally written, or grouped by log.
//!
//! In either order the extents of one log ascend by their position in the original segment, which is all that recovery
//! relies on.

use super::get_u32;
use super::rewritten::REWRITTEN_VERSION;
use crate::name::LogId;

/// Version of a rewritten segment whose extents are grouped by log.
const REGROUPED_VERSION: u32 = 5;
/// Extents are grouped by log within each window of this many bytes of the original segment. This bounds the memory for
/// sorting.
pub(crate) const WINDOW_BYTES: u64 = 16 << 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PieceOrder {
    /// In the order in which the extents were originally written.
    #[default]
    ByPosition,
    /// By window (position divided by `WINDOW_BYTES`), then by log, then by position.
    ByLog,
}

/// The sort key of an extent; it ascends through a rewritten file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PieceKey {
    window: u32,
    log: u64,
    position: u32,
}

impl PieceOrder {
    /// The order that a format version implies; `None` if it is not the version of a rewritten file.
    pub(crate) fn of_version(version: u32) -> Option<Self> {
        match version {
            REWRITTEN_VERSION => Some(Self::ByPosition),
            REGROUPED_VERSION => Some(Self::ByLog),
            _ => None,
        }
    }

    /// The order that the format version in a valid segment, frame or group header implies. All three have it at byte
    /// 8.
    pub(crate) fn of_header(header: &[u8]) -> Self {
        let version = header.get(..12).map(|it| get_u32(it, 8));
        version.and_then(Self::of_version).unwrap_or_default()
    }

    pub(crate) fn version(self) -> u32 {
        match self {
            Self::ByPosition => REWRITTEN_VERSION,
            Self::ByLog => REGROUPED_VERSION,
        }
    }

    pub(crate) fn key(self, log: LogId, position: u32) -> PieceKey {
        PieceKey {
            window: position / WINDOW_BYTES as u32,
            log: if self == Self::ByLog { log.0 } else { 0 },
            position,
        }
    }
}

impl PieceKey {
    pub(crate) fn window(self) -> u32 {
        self.window
    }

    pub(crate) fn position(self) -> u32 {
        self.position
    }
}
