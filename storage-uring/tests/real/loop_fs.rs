//! A small file system on a loop device, with a chosen kind and sector size, on which power cuts can be simulated.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The kind of file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Ext4,
    Xfs,
}

/// A mounted file system in a file; gone when dropped.
pub struct LoopFs {
    image: PathBuf,
    device: String,
    pub at: PathBuf,
    _dir: tempfile::TempDir,
}

fn did(program: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(program)
        .args(args)
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    } else {
        let said = String::from_utf8_lossy(&output.stderr);
        Err(format!("{program} {args:?}: {said}"))
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

impl LoopFs {
    /// Creates and mounts a file system of `bytes` with sectors of `sector` bytes.
    pub fn make(kind: Kind, bytes: u64, sector: u32) -> Self {
        Self::try_make(kind, bytes, sector).unwrap_or_else(|why| {
            panic!("a {kind:?} with {sector}-byte sectors cannot be mounted: {why}")
        })
    }

    fn try_make(kind: Kind, bytes: u64, sector: u32) -> Result<Self, String> {
        let dir = crate::common::disk_dir();
        let (image, at) = (dir.path().join("image"), dir.path().join("mounted"));
        std::fs::create_dir(&at).map_err(|error| error.to_string())?;
        let file = std::fs::File::create(&image).map_err(|error| error.to_string())?;
        file.set_len(bytes).map_err(|error| error.to_string())?;
        let device = attach(&image, sector)?;
        // From here on, `Drop` detaches the device if a later step fails.
        let made = Self {
            image,
            device,
            at,
            _dir: dir,
        };
        match kind {
            Kind::Ext4 => did("mkfs.ext4", &["-q", "-F", "-m", "0", &made.device])?,
            Kind::Xfs => did("mkfs.xfs", &["-q", "-f", &made.device])?,
        };
        made.mount(kind)?;
        Ok(made)
    }

    fn mount(&self, kind: Kind) -> Result<(), String> {
        // Commit the journal every 600 s instead of 5, so that unsynced changes really are lost in a power cut.
        let options = match kind {
            Kind::Ext4 => "commit=600",
            Kind::Xfs => "rw",
        };
        did("mount", &["-o", options, &self.device, &text(&self.at)]).map(drop)
    }

    /// Simulates a power cut: mounts a copy of the device's content, without the changes that this file system holds
    /// only in memory.
    pub fn power_cut(&self, kind: Kind, sector: u32) -> Self {
        let dir = crate::common::disk_dir();
        let (image, at) = (dir.path().join("image"), dir.path().join("mounted"));
        std::fs::create_dir(&at).expect("a directory");
        std::fs::copy(&self.image, &image).expect("copies");
        let device = attach(&image, sector).unwrap_or_else(|e| panic!("{e}"));
        let left = Self {
            image,
            device,
            at,
            _dir: dir,
        };
        let mounted = match kind {
            Kind::Ext4 => left.mount(kind),
            // XFS needs `nouuid`: the copy has the same UUID as the original, which is still mounted.
            Kind::Xfs => did("mount", &["-o", "nouuid", &left.device, &text(&left.at)]).map(drop),
        };
        mounted.unwrap_or_else(|e| panic!("{e}"));
        left
    }

    /// Remounts the file system read-only, as the kernel does after an I/O error.
    pub fn make_read_only(&self) {
        let done = did("mount", &["-o", "remount,ro", &text(&self.at)]);
        done.unwrap_or_else(|e| panic!("{e}"));
    }

    /// Creates a file that takes all free space except about `leave` bytes, and returns its path.
    pub fn fill(&self, leave: u64) -> PathBuf {
        let filler = self.at.join("filler");
        let free = storage_uring::segment_pool::free_bytes(&self.at).expect("statvfs");
        let size = free.saturating_sub(leave).to_string();
        let taken = did("fallocate", &["-l", &size, &text(&filler)]);
        taken.unwrap_or_else(|e| panic!("{e}"));
        filler
    }
}

fn attach(image: &Path, sector: u32) -> Result<String, String> {
    let sector = sector.to_string();
    did(
        "losetup",
        &["--find", "--show", "--sector-size", &sector, &text(image)],
    )
}

impl Drop for LoopFs {
    fn drop(&mut self) {
        // Ignore errors: a failed clean-up must not hide the test's result.
        drop(did("umount", &["-l", &text(&self.at)]));
        drop(did("losetup", &["--detach", &self.device]));
    }
}
