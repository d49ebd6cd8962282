#![no_main]

use felix_uring_fuzz::backup;

libfuzzer_sys::fuzz_target!(|data: &[u8]| backup::read_backup(data));
