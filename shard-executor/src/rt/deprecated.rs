//! Public items of version 0.1 that no core needs any more.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The period of the timer that kept a core's heartbeat moving.
#[deprecated(since = "0.2.0", note = "an idle core has no periodic timer")]
pub const HEARTBEAT_PERIOD: Duration = Duration::from_millis(5);

/// Name of the warm-up file in a data directory.
#[deprecated(since = "0.2.0", note = "a core reads no warm-up file")]
pub const WARM_UP_FILE_NAME: &str = ".executor-warm-up";

/// Size of the warm-up file.
#[deprecated(since = "0.2.0", note = "a core reads no warm-up file")]
pub const WARM_UP_FILE_BYTES: usize = 4096;

/// Writes the warm-up file into `dir` and returns its path.
#[deprecated(since = "0.2.0", note = "a core reads no warm-up file")]
pub fn prepare_warm_up_file(dir: &Path) -> io::Result<PathBuf> {
    let path = dir.join(WARM_UP_FILE_NAME);
    let mut file = std::fs::File::create(&path)?;
    file.write_all(&[0x5a; WARM_UP_FILE_BYTES])?;
    file.sync_all()?;
    Ok(path)
}

/// How often a core had to be woken because it slept with tasks ready, which no longer happens.
#[deprecated(since = "0.2.0", note = "always 0")]
pub fn guard_wakes() -> u64 {
    0
}
