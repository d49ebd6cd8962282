//! One durable direct write and read in a directory.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use storage_uring::slab::SlabWriter;

const BLOCK_BYTES: usize = 4096;

type Failure = (&'static str, i32);

/// Makes a file in `dir`, writes and reads back one block with direct I/O, and removes the file.
pub(super) fn try_in(dir: &Path) -> Result<(), Failure> {
    if !dir.is_dir() {
        return Err(("look up the directory", libc::ENOTDIR));
    }
    let path = dir.join(format!(".preflight-{:016x}", rand::random::<u64>()));
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(&path);
    let result = match file {
        Ok(file) => write_and_read(&file),
        Err(error) => Err(failed("create a file for direct I/O", &error)),
    };
    // Some file systems make the file and then refuse the flag.
    match std::fs::remove_file(&path) {
        Err(error) if result.is_ok() => Err(failed("remove a file", &error)),
        _ => result,
    }
}

fn write_and_read(file: &File) -> Result<(), Failure> {
    let mut block = SlabWriter::new(BLOCK_BYTES);
    block.tail().fill(0xa5);
    file.write_all_at(block.tail(), 0)
        .map_err(|error| failed("write directly", &error))?;
    block.tail().fill(0);
    file.read_exact_at(block.tail(), 0)
        .map_err(|error| failed("read directly", &error))?;
    if block.tail().iter().any(|&byte| byte != 0xa5) {
        return Err(("compare what was read with what was written", libc::EIO));
    }
    Ok(())
}

fn failed(step: &'static str, error: &io::Error) -> Failure {
    (step, error.raw_os_error().unwrap_or(libc::EIO))
}
