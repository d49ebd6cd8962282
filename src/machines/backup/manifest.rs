//! The manifest of one backup: the catalog's declarations, and the data files of every log.

use std::collections::BTreeMap;
use std::fmt;

use felix_uring_catalog::etcd::view::{Snapshot, View};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::internal::ReplicaLog;
use serde::{Deserialize, Serialize};

use super::{DataFile, FormatError, VERSION, digest};
use crate::replication::types::logs_of;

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

/// The optional fields of a manifest, which older releases neither write nor read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notes {
    /// What the backup was asked for and could not save.
    pub gaps: Vec<Gap>,
    /// Earlier backups whose ids sort after this one's, because a clock was wrong.
    pub follows: Vec<String>,
    /// Tells apart the clusters that have a catalog file, and so no id.
    pub lineage: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// A stream, a cache or a tenant.
    pub name: String,
    /// `None` for all of it.
    pub shard: Option<u32>,
    pub cause: String,
    /// The earlier backup whose records of the shard stand in.
    pub filled_from: Option<String>,
}

impl Gap {
    pub fn new(name: impl ToString, shard: Option<u32>, cause: impl ToString) -> Self {
        Self {
            name: name.to_string(),
            shard,
            cause: cause.to_string(),
            filled_from: None,
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let Some(shard) = self.shard {
            write!(f, "/{shard}")?;
        }
        match &self.filled_from {
            Some(id) => write!(f, " is only saved as of backup {id}: {}", self.cause),
            None => write!(f, " is not saved: {}", self.cause),
        }
    }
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
        self.encode_with(&Notes::default())
    }

    pub fn encode_with(&self, notes: &Notes) -> Vec<u8> {
        #[derive(Serialize)]
        struct Fields<'a> {
            #[serde(flatten)]
            manifest: &'a Manifest,
            #[serde(flatten)]
            notes: &'a Notes,
        }
        let fields = Fields {
            manifest: self,
            notes,
        };
        let json = serde_json::to_vec(&fields).expect("the maps of a manifest have text keys");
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
        Self::decode_with_notes(bytes).map(|it| it.0)
    }

    pub fn decode_with_notes(bytes: &[u8]) -> Result<(Self, Notes), FormatError> {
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
        manifest
            .zip(serde_json::from_slice(json).ok())
            .ok_or(FormatError::Damaged("it does not describe whole logs"))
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
