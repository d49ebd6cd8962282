//! An advisory file lock (`flock`) that is released when its guard is dropped.

use std::fs::{File, TryLockError};

/// Holds a lock on a file or directory.
///
/// Closing the file would not release the lock reliably: a child process that another thread has forked shares the
/// descriptor, and with it the lock, until it calls `exec`.
#[derive(Debug)]
pub struct FileLock(pub(crate) File);

impl FileLock {
    /// Takes an exclusive lock, without waiting.
    pub fn exclusive(file: File) -> Result<Self, TryLockError> {
        file.try_lock().map(|()| Self(file))
    }

    /// Takes a shared lock, without waiting.
    pub fn shared(file: File) -> Result<Self, TryLockError> {
        file.try_lock_shared().map(|()| Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, the lock is still released when the last descriptor is closed.
        drop(self.0.unlock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_lock_is_free_while_a_copy_of_its_descriptor_is_open() {
        let dir = tempfile::tempdir().expect("tempdir");
        let open = || File::open(dir.path()).expect("opens");
        for lock in [FileLock::exclusive, FileLock::shared] {
            let held = lock(open()).expect("is free");
            let _inherited = held.0.try_clone().expect("duplicates");
            let refused = FileLock::exclusive(open());
            assert!(matches!(refused, Err(TryLockError::WouldBlock)));
            drop(held);
            FileLock::exclusive(open()).expect("is free again");
        }
    }
}
