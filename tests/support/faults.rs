//! Disks that fill up, clocks that step, and random numbers to choose faults.

use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::brokers::scratch;

/// A small generator that gives the same numbers on every platform.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }

    pub fn span(&mut self, least_ms: u64, most_ms: u64) -> Duration {
        Duration::from_millis(least_ms + self.below(most_ms - least_ms))
    }
}

/// The number in an environment variable, or `default`.
pub fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// A small file system in a file; unmounted when dropped.
pub struct SmallDisk {
    pub at: PathBuf,
    _dir: tempfile::TempDir,
}

pub fn did(program: &str, args: &[&str]) -> Result<(), String> {
    let output = Command::new(program).args(args).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}

impl SmallDisk {
    fn mount(mkfs: &[&str], bytes: u64) -> Self {
        let dir = scratch();
        let image = dir.path().join("image");
        let at = dir.path().join("mounted");
        std::fs::create_dir(&at).unwrap();
        let file = std::fs::File::create(&image).unwrap();
        file.set_len(bytes).unwrap();
        let path = |path: &Path| path.display().to_string();
        did(mkfs[0], &[&mkfs[1..], &[&path(&image)]].concat()).unwrap();
        did("mount", &["-o", "loop", &path(&image), &path(&at)]).unwrap();
        Self { at, _dir: dir }
    }

    /// Creates a file that takes all free space except about `leave` bytes, and returns its path.
    pub fn fill(&self, leave: u64) -> PathBuf {
        let filler = self.at.join("filler");
        let free = self.free();
        let size = free.saturating_sub(leave);
        let file = std::fs::File::create(&filler).expect("a file");
        let taken = did(
            "fallocate",
            &["-l", &size.to_string(), &filler.display().to_string()],
        );
        taken.unwrap_or_else(|e| panic!("{e}"));
        file.sync_all().expect("a flush");
        filler
    }

    /// Lets the file `filler` take every block that is left, as another program would. Returns its path.
    pub fn take_last_block(&self) -> PathBuf {
        let filler = self.at.join("filler");
        let mut options = std::fs::File::options();
        let file = options.create(true).append(true).open(&filler);
        let file = file.expect("a file");
        // Blocks that were just freed become available with the next commit of the journal.
        did("sync", &["-f", &filler.display().to_string()]).expect("a flush");
        let mut bytes = 1 << 30;
        while bytes >= 1024 {
            let end = file.metadata().expect("its length").len() as i64;
            // SAFETY: `file` keeps the descriptor open, and the call takes no pointers.
            if unsafe { libc::fallocate(file.as_raw_fd(), 0, end, bytes) } != 0 {
                bytes /= 2;
            }
        }
        file.sync_all().expect("a flush");
        filler
    }

    pub fn free(&self) -> u64 {
        let path = std::ffi::CString::new(self.at.display().to_string()).expect("a path");
        // SAFETY: all zeros is a valid value of this plain struct, and the call fills it in.
        let mut stat: libc::statvfs = unsafe { std::mem::zeroed() };
        // SAFETY: both pointers are to live values for the length of the call.
        let done = unsafe { libc::statvfs(path.as_ptr(), &mut stat) };
        assert_eq!(done, 0, "statvfs");
        stat.f_bavail * stat.f_frsize
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Ignore errors: a failed clean-up must not hide the test's result.
        let _ = did("umount", &["-l", &self.at.display().to_string()]);
    }
}

/// Mounts an ext4 without blocks that are reserved for root.
pub fn small_disk(bytes: u64) -> SmallDisk {
    small_ext4(bytes, &["-m", "0"])
}

/// Mounts an ext4 that `mkfs.ext4` has made with these further options.
pub fn small_ext4(bytes: u64, options: &[&str]) -> SmallDisk {
    SmallDisk::mount(&[&["mkfs.ext4", "-q", "-F"], options].concat(), bytes)
}

/// Mounts the smallest XFS that can be made.
pub fn small_xfs() -> SmallDisk {
    SmallDisk::mount(&["mkfs.xfs", "-q"], 300 << 20)
}

/// An adjustable wall clock (libfaketime) for the processes that are started with the variables from `env`.
pub struct WallClock {
    library: String,
    dir: tempfile::TempDir,
}

impl WallClock {
    pub fn start() -> Self {
        let args = ["-m", "-f", "+0", "printenv", "LD_PRELOAD"];
        // Retry, because `faketime` fails if a killed process with the same pid has left its shared memory behind.
        let mut tries = (0..20).map_while(|_| Command::new("faketime").args(args).output().ok());
        let library = tries.find(|it| it.status.success());
        let library = library.expect("faketime runs");
        let clock = Self {
            library: String::from_utf8(library.stdout).unwrap(),
            dir: scratch(),
        };
        clock.set_offset(0);
        clock
    }

    pub fn env(&self) -> [(String, String); 4] {
        let offset = self.dir.path().join("offset");
        [
            ("LD_PRELOAD", self.library.trim()),
            ("FAKETIME_TIMESTAMP_FILE", offset.to_str().unwrap()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ]
        .map(|(name, value)| (name.into(), value.into()))
    }

    /// Shifts the clock. Running processes see the change within two seconds.
    pub fn set_offset(&self, seconds: i64) {
        let next = self.dir.path().join("next");
        std::fs::write(&next, format!("{seconds:+}")).unwrap();
        std::fs::rename(next, self.dir.path().join("offset")).unwrap();
    }
}
