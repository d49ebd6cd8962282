//! The readers of a backup's manifests, data files and blocks.

use felix_uring_machines::backup::{
    Block, DataFile, FileReader, FileWriter, FootprintMeter, Manifest, SavedLog, TimeLimit,
    rebase_groups, renumber,
};
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::ReplicaLog;

/// Reads `data` as each part of the format. It is also given valid checksums, so that it reaches the parsers.
pub fn read_backup(data: &[u8]) {
    let crc = crc32fast::hash(&[b"1", data].concat());
    let checked = [format!("felix-uring backup 1 {crc:08x}\n").as_bytes(), data].concat();
    for manifest in [data, &checked].into_iter().flat_map(Manifest::decode) {
        assert!(
            manifest
                .logs()
                .iter()
                .all(|(_, _, log)| log.base <= log.end)
        );
        assert_eq!(Manifest::decode(&manifest.encode()).unwrap(), manifest);
    }
    read_blocks(data, 0);
    let lengths = [1, 4]
        .map(|it| (it * data.len() as u32).to_be_bytes())
        .concat();
    let crc = crc32fast::hash(&[&lengths, data].concat());
    read_blocks(&[&lengths, &crc.to_be_bytes()[..], data].concat(), crc);

    let Ok(block) = Block::decode(data.to_vec().into()) else {
        return;
    };
    let (mut writer, mut bytes) = (FileWriter::new(5, 0), Vec::new());
    writer.push(block.clone(), &mut bytes).unwrap();
    let input = &mut &bytes[..];
    let mut reader = FileReader::open(writer.finish().unwrap(), input).unwrap();
    assert_eq!(reader.next_block().unwrap().unwrap().1.bytes(), data);
    assert!(reader.next_block().unwrap().is_none());
    TimeLimit::new(1 << 40, 5).apply(5, &block);
    for log in [ReplicaLog::GroupCursors, ReplicaLog::GroupDeadLetters] {
        let rebased = rebase_groups(&block, log, &SavedLog::default(), 1 << 40, Generation(1));
        assert_eq!(rebased.unwrap().count(), block.count());
    }
    for log in (1..=5).filter_map(ReplicaLog::from_code) {
        FootprintMeter::new(log, 0..1 << 40).add(&block);
        assert_eq!(
            renumber(block.clone(), log, 5, 1 << 50).unwrap().count(),
            block.count()
        );
    }
}

fn read_blocks(blocks: &[u8], crc: u32) {
    let bytes = [&b"FLXB\0\0\0\x01"[..], &[0; 8], blocks].concat();
    let name = DataFile {
        end: 3,
        bytes: bytes.len() as u64,
        crc,
        ..DataFile::default()
    };
    let input = &mut &bytes[..];
    let mut reader = FileReader::open(name, input).unwrap();
    while let Ok(Some((first, block))) = reader.next_block() {
        assert!(first + block.count() <= name.end);
    }
}
