//! Every durable record can be read, however little memory is set aside for recent ones.

use storage_uring::{Append, StorageConfig};

use crate::common::{config, disk_dir, name, on_core, outcomes};

#[test]
fn commits_larger_than_the_memory_for_recent_records_are_read_from_disk() {
    const LENGTHS: [usize; 6] = [10, 100_000, 20, 6_000, 100_000, 30];
    for recent_bytes in [0, 1, 4096, 8192, 64 << 10, 1 << 20] {
        let dir = disk_dir();
        let config = StorageConfig {
            recent_bytes,
            ..config(dir.path())
        };
        on_core(config, move |storage| async move {
            let log = storage.open_log(&name(0)).expect("opens");
            for (newest, len) in LENGTHS.into_iter().enumerate() {
                let record = vec![7; len];
                let records = [record.as_slice()].into_iter();
                storage
                    .append(Append::new(log, 1, 1, records, 0))
                    .expect("is taken");
                storage.kick();
                outcomes(&storage, 1).await;
                for (from, len) in (0..).zip(&LENGTHS[..=newest]) {
                    let batch = storage.read(log, from, 1 << 20).await.expect("reads");
                    assert_eq!(
                        batch.records.first().map(|record| record.len()),
                        Some(*len),
                        "record {from} with {recent_bytes} recent bytes"
                    );
                }
            }
        });
    }
}
