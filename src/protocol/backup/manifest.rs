//! The manifest of one backup: the catalog's declarations, and the data files of every log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{digest, DataFile, FormatError, VERSION};
use crate::catalog::engine::key::Name;
use crate::catalog::engine::view::{Snapshot, View};
use crate::ids::ShardId;
use crate::proto::replication::types::logs_of;
use crate::wire::internal::ReplicaLog;

const TITLE: &str = "felix-uring backup ";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// When the backup began, in seconds since the epoch.
    pub started_s: u64,
    /// The names that the command was given; empty for a backup of everything.
    pub selection: Vec<String>,
    /// The cluster, its brokers, and the saved tenants, streams and caches, as etcd stores them.
    pub catalog: Snapshot,
    /// The shards of each stream and cache, in order.
    pub names: BTreeMap<String, Vec<SavedShard>>,
}

/// A shard's logs, in the order of [`logs_of`].
pub type SavedShard = Vec<SavedLog>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedLog {
    /// The log start offset. The first file may begin below it.
    pub base: u64,
    pub end: u64,
    /// Each generation and its first offset, for streams in which a failover can lose delivered records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<(u64, u64)>,
    pub files: Vec<DataFile>,
}

impl SavedLog {
    fn is_covered_by_files(&self) -> bool {
        let Some((first, last)) = self.files.first().zip(self.files.last()) else {
            return self.base == self.end;
        };
        (first.first..first.end).contains(&self.base)
            && last.end == self.end
            && self.files.windows(2).all(|it| it[1].follows(&it[0]))
    }
}

/// The records in the main logs of these shards, and the bytes of all their files.
pub fn totals(shards: &[SavedShard]) -> (u64, u64) {
    let records = shards
        .iter()
        .filter_map(|it| it.first())
        .map(|it| it.end - it.base);
    let bytes = shards
        .iter()
        .flatten()
        .flat_map(|it| &it.files)
        .map(|it| it.bytes);
    (
        records.fold(0, u64::saturating_add),
        bytes.fold(0, u64::saturating_add),
    )
}

/// The directory of a log's data files. It is a digest, because names may be long or differ only in case.
pub fn log_directory(shard: &ShardId, log: ReplicaLog) -> String {
    let name = format!("{}/{}/{}", Name::of(shard), shard.shard, log.code());
    format!("{:016x}", digest(&[name.as_bytes()]))
}

impl Manifest {
    pub fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("the maps of a manifest have text keys");
        [Self::first_line(VERSION, &json).as_bytes(), &json].concat()
    }

    fn first_line(version: u32, json: &[u8]) -> String {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(version.to_string().as_bytes());
        hasher.update(json);
        format!("{TITLE}{version} {:08x}\n", hasher.finalize())
    }

    /// Succeeds only if the manifest lists files for every record of every log of the names that it declares.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let line_end = bytes.iter().position(|byte| *byte == b'\n');
        let (line, json) = bytes.split_at(line_end.ok_or(FormatError::Truncated)? + 1);
        let line = String::from_utf8_lossy(line);
        let version = line
            .strip_prefix(TITLE)
            .and_then(|it| it.split(' ').next()?.parse().ok());
        match version.filter(|version| line == Self::first_line(*version, json)) {
            Some(VERSION) => {}
            Some(other) => return Err(FormatError::Version(other)),
            None => return Err(FormatError::Damaged("it fails its checksum")),
        }
        let manifest = serde_json::from_slice(json).ok().filter(Self::is_complete);
        manifest.ok_or(FormatError::Damaged("it does not describe whole logs"))
    }

    fn is_complete(&self) -> bool {
        let view = View::of(&self.catalog);
        let is_saved = |name: &Name, count: u32| {
            let shards = self.shards(name);
            count > 0
                && shards.len() == count as usize
                && view.tenants.contains_key(&name.tenant)
                && shards.iter().all(|it| it.len() == logs_of(name.kind).len())
                && shards.iter().flatten().all(SavedLog::is_covered_by_files)
        };
        view.unreadable.is_empty()
            && view.specs.len() == self.names.len()
            && view
                .specs
                .iter()
                .all(|(name, spec)| is_saved(name, spec.shards))
    }

    /// Empty if the backup lacks the name.
    pub fn shards(&self, name: &Name) -> &[SavedShard] {
        self.names.get(&name.to_string()).map_or(&[], Vec::as_slice)
    }

    /// The size of all data files that the backup needs.
    pub fn bytes(&self) -> u64 {
        self.names
            .values()
            .map(|it| totals(it).1)
            .fold(0, u64::saturating_add)
    }

    /// Every log of the backup.
    pub fn logs(&self) -> Vec<(ShardId, ReplicaLog, &SavedLog)> {
        let mut all = Vec::new();
        for name in self.names.keys().filter_map(|it| Name::parse(it)) {
            for (number, shard) in (0..).zip(self.shards(&name)) {
                let logs = logs_of(name.kind).iter().zip(shard);
                all.extend(logs.map(|(log, saved)| (name.shard(number), *log, saved)));
            }
        }
        all
    }
}
