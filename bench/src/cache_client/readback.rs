//! Reads a cache back after a load of puts.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use super::session::{CachePlan, Session, connect};
use crate::client::{KEYS_OF_A_WRITER, key_of_put};
use crate::record::parse_record;

/// Checks that every key holds its newest put. A writer numbers its values, so its highest stored number tells how many
/// puts it made; those counts must add up to `puts`. Returns the number of keys found.
pub(crate) async fn read_back_puts(
    plan: CachePlan,
    run: u64,
    writers: u32,
    puts: u64,
) -> Result<u64> {
    let connection = connect(&plan).await?;
    let mut session = Session::open(&plan, &connection).await?;
    let (mut read, mut accounted) = (0, 0);
    for writer in 0..writers {
        let mut newest = BTreeMap::new();
        for slot in 0..KEYS_OF_A_WRITER {
            let key = key_of_put(writer, slot);
            let Some(value) = session.value_of(&key).await? else {
                continue;
            };
            let record = parse_record(&value)?;
            let is_own = record.run == run && key_of_put(record.writer, record.sequence) == key;
            ensure!(is_own, "{key} holds another record: {record:?}");
            newest.insert(slot, record.sequence);
        }
        read += newest.len() as u64;
        let Some(last) = newest.values().max().copied() else {
            continue;
        };
        for (slot, sequence) in &newest {
            ensure!(
                sequence + KEYS_OF_A_WRITER > last,
                "w{writer}-{slot} holds {sequence}, and {last} was put after it"
            );
        }
        let expected = (last + 1).min(KEYS_OF_A_WRITER);
        ensure!(
            newest.len() as u64 == expected,
            "keys of w{writer} are missing"
        );
        accounted += last + 1;
    }
    ensure!(
        accounted == puts,
        "{puts} puts were acknowledged, {accounted} are there"
    );
    Ok(read)
}
