//! Parses the settings' text values into a `Config`. Each value is validated on its own, not against the others.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;
use shard_executor::topology::{CoreRequest, CoreRequestError};
use storage_uring::{StorageConfig, SyncMethod};
use tracing_subscriber::filter::LevelFilter;

use super::core_settings::read_core;
use super::error::ConfigError;
use super::etcd;
use super::gather::{Found, Origin, Values, about};
use super::model::{Config, ExecutorSettings, IfCopied};
use super::settings::{Absent, Kind, Setting, Unit};
use crate::tls::PeerTlsPaths;

/// The most cores that are accepted here. The host's checks, which can name a remedy, refuse more than 256.
const MAX_CORES: usize = 1_024;

/// Parses values by name, and records the mistakes and which settings were read.
pub(super) struct ValueReader<'a> {
    values: &'a Values,
    pub(super) errors: RefCell<Vec<ConfigError>>,
    pub(super) asked: RefCell<BTreeSet<&'static str>>,
}

impl<'a> ValueReader<'a> {
    pub(super) fn new(values: &'a Values) -> Self {
        Self {
            values,
            errors: RefCell::default(),
            asked: RefCell::default(),
        }
    }

    pub(super) fn find(&self, name: &'static str) -> Option<&'a Found> {
        self.asked.borrow_mut().insert(name);
        let found = self.values.get(name);
        if found.is_some_and(|found| found.text.trim().is_empty()) {
            self.wrong(
                name,
                "must not be empty",
                "give it a value, or leave it out",
            );
            return None;
        }
        if let (None, Some(Absent::Required(example))) =
            (found, Setting::find(name).map(|setting| setting.absent))
        {
            let remedy = format!("give --{name}, for example --{name} {example}");
            self.wrong(name, "must be set", &remedy);
        }
        found
    }

    pub(super) fn wrong(&self, name: &str, rule: &str, remedy: &str) {
        let error = about(self.values, name, rule, remedy);
        self.errors.borrow_mut().push(error);
    }

    /// Parses a whole number within the setting's range. For an invalid value it records an error and returns the
    /// default, so that the other settings can still be validated.
    pub(super) fn whole(&self, name: &'static str) -> u64 {
        let Some(
            setting @ &Setting {
                kind: Kind::Whole(min, max),
                ..
            },
        ) = Setting::find(name)
        else {
            return 0;
        };
        let stand_in = match setting.absent {
            Absent::Default(text) => setting.number(text).unwrap_or(min),
            _ => min,
        };
        let Some(found) = self.find(name) else {
            return stand_in;
        };
        let in_range = setting
            .number(&found.text)
            .filter(|n| (min..=max).contains(n));
        in_range.unwrap_or_else(|| {
            let rule = format!("must be a whole number from {min} to {max}");
            let remedy = match setting.unit() {
                Unit::Count => "choose a number in this range",
                Unit::Bytes => "choose a number in this range, or write a size such as 64MiB",
                Unit::Time(_) => {
                    "choose a number in this range, or write a time in it with its unit, such as ms, s or d"
                }
            };
            self.wrong(name, &rule, remedy);
            stand_in
        })
    }

    pub(super) fn size(&self, name: &'static str) -> usize {
        // Every setting's range fits a 64-bit `usize`, and only 64-bit machines are supported.
        usize::try_from(self.whole(name)).unwrap_or(usize::MAX)
    }

    pub(super) fn small(&self, name: &'static str) -> u32 {
        u32::try_from(self.whole(name)).unwrap_or(u32::MAX)
    }

    pub(super) fn ms(&self, name: &'static str) -> Duration {
        Duration::from_millis(self.whole(name))
    }

    pub(super) fn path(&self, name: &'static str) -> Option<PathBuf> {
        self.path_of(name, &self.find(name)?.text)
    }

    fn paths(&self, name: &'static str) -> Vec<PathBuf> {
        let Some(found) = self.find(name) else {
            return Vec::new();
        };
        let texts = super::dirs::split(&found.text);
        if texts.is_empty() || texts.iter().any(|text| text.trim().is_empty()) {
            self.wrong(name, "must not be empty", "name a directory");
        }
        let paths: Vec<_> = texts
            .iter()
            .filter_map(|text| self.path_of(name, text))
            .collect();
        if paths.iter().collect::<BTreeSet<_>>().len() < paths.len() {
            self.wrong(name, "has the same directory twice", "name each once");
        }
        paths
    }

    fn path_of(&self, name: &str, text: &str) -> Option<PathBuf> {
        if text.contains('\n') || text.contains("-----BEGIN") {
            self.wrong(
                name,
                "must be the path of a file",
                "write the text into a file and name that",
            );
            return None;
        }
        let path = super::home::expand(text.as_ref());
        if path.is_none() {
            self.wrong(
                name,
                "must not begin with ~ while HOME is not set",
                "write the absolute path",
            );
        }
        path
    }

    pub(super) fn text(&self, name: &'static str) -> Option<String> {
        Some(self.find(name)?.text.trim().to_owned())
    }

    fn address(&self, name: &'static str) -> SocketAddr {
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let Some(found) = self.find(name) else {
            return nowhere;
        };
        found.text.trim().parse().unwrap_or_else(|_| {
            let rule = "must be an IP address and a port";
            self.wrong(name, rule, "write it like 127.0.0.1:5000 or [::1]:5000");
            nowhere
        })
    }

    pub(super) fn switch(&self, name: &'static str) -> bool {
        let Some(found) = self.find(name) else {
            return false;
        };
        found.text.trim().parse().unwrap_or_else(|_| {
            self.wrong(name, "must be true or false", "write one of the two");
            false
        })
    }

    fn word(&self, name: &'static str) -> Option<&'static str> {
        let Some(Kind::Choice(words)) = Setting::find(name).map(|setting| setting.kind) else {
            return None;
        };
        let found = self.find(name)?;
        let word = words.iter().find(|word| **word == found.text.trim());
        if word.is_none() {
            let rule = format!("must be one of: {}", words.join(", "));
            self.wrong(name, &rule, "write one of these words");
        }
        word.copied()
    }

    fn cores(&self, name: &'static str) -> CoreRequest {
        let Some(found) = self.find(name) else {
            return CoreRequest::Count(1);
        };
        let rule = match found.text.parse::<CoreRequest>() {
            Ok(cores) if cores.count() <= MAX_CORES => return cores,
            Ok(_) | Err(CoreRequestError::Zero) => "must be 1 to 256 cores".to_owned(),
            Err(CoreRequestError::Malformed(_)) => {
                "must be a number of cores or a list of CPUs".to_owned()
            }
            Err(error) => format!("is invalid: {error}"),
        };
        let remedy = "write a number like 4, or a list of CPUs like 0-3,6 (one CPU: 6-6)";
        self.wrong(name, &rule, remedy);
        CoreRequest::Count(1)
    }

    /// The broker's name, `None` when it is missing or wrong.
    pub(super) fn node_id(&self, name: &'static str) -> Option<NodeId> {
        let found = self.find(name)?;
        let is_address = found.text.parse::<std::net::IpAddr>().is_ok();
        match NodeId::new(&found.text) {
            Ok(node) if !is_address => Some(node),
            Ok(_) | Err(_) => {
                let rule = "must be a DNS name: the broker's certificate carries it";
                let remedy = "use letters, digits, '-' and '.', for example broker-1";
                self.wrong(name, rule, remedy);
                None
            }
        }
    }

    /// The paths of settings that must be given together. Giving only some is a mistake.
    pub(super) fn together<const N: usize>(
        &self,
        names: [&'static str; N],
    ) -> Option<[PathBuf; N]> {
        let found = names.map(|name| self.path(name));
        if found.iter().all(Option::is_none) {
            return None;
        }
        let (given, missing): (Vec<&str>, Vec<&str>) = names
            .iter()
            .partition(|name| self.values.contains_key(*name));
        for name in missing {
            let rule = format!("must be set when {} is", given.join(" and "));
            let remedy = format!("set all of {}, or none of them", names.join(", "));
            self.wrong(name, &rule, &remedy);
        }
        let paths: Vec<PathBuf> = found.into_iter().flatten().collect();
        paths.try_into().ok()
    }
}

/// A configuration that may have mistakes. A missing or invalid setting is reported and replaced by
/// a placeholder, so that the rest can still be checked in the same run.
pub(super) struct Draft {
    pub config: Config,
    /// The node id is valid, not a placeholder.
    pub has_node_id: bool,
    /// The operator has named a catalog file.
    pub has_catalog: bool,
}

/// Reads every setting.
pub(super) fn read_config(reader: &ValueReader, values: &Values) -> Draft {
    let node_id = reader.node_id("node-id");
    let mut data_dirs = reader.paths("data-dir").into_iter();
    // It has gone into `data-dir` already, and is read here to report its mistakes.
    reader.path(super::dirs::DEFAULT_DATA_DIR);
    let catalog = reader.path("catalog");
    let (has_node_id, has_catalog) = (
        node_id.is_some(),
        catalog.is_some() && etcd::url(values).is_none(),
    );
    check_logging(reader);
    let node_id = node_id.unwrap_or_else(|| NodeId::new("unset").expect("a DNS name"));
    let executor = read_executor(reader);
    let storage = read_storage(reader, &executor);
    let peer_files = reader.together(["internal-tls-cert", "internal-tls-key", "internal-tls-ca"]);
    let client_files = reader.together(["client-cert", "client-key"]);
    let config = Config {
        core: read_core(reader, node_id.clone(), &storage),
        node_id,
        data_dir: data_dirs.next().unwrap_or_default(),
        more_data_dirs: data_dirs.collect(),
        catalog: catalog.unwrap_or_default(),
        client_listen: reader.address("client-listen"),
        internal_listen: reader.address("internal-listen"),
        admin_listen: reader.address("admin-listen"),
        executor,
        oversubscribe: reader.switch("oversubscribe"),
        storage,
        peer_tls: peer_files.map(|[cert, key, ca]| PeerTlsPaths { cert, key, ca }),
        client_cert_and_key: client_files.map(|[cert, key]| (cert, key)),
        require_alpn: reader.switch("require-alpn"),
        tls_cert_export: reader.path("tls-cert-export"),
        etcd: etcd::read_etcd(reader, values),
        admin: super::admin::read_admin(reader),
        trusts_network: reader.switch("trusted-network"),
        disk_stall: reader.ms("disk-stall-ms"),
        member: etcd::read_member(reader),
        if_copied: match reader.word("if-copied") {
            Some("detach") => IfCopied::Detach,
            Some("rejoin") => IfCopied::Rejoin,
            _ => IfCopied::Refuse,
        },
        values: values.clone(),
    };
    Draft {
        config,
        has_node_id,
        has_catalog,
    }
}

fn check_logging(reader: &ValueReader) {
    reader.word("log-format");
    let Some(found) = reader.find("log") else {
        return;
    };
    let (text, remedy) = (
        found.text.trim(),
        "write error, warn, info, debug or trace, or module=level pairs",
    );
    // A filter reads any word that is not a level as a module name, so "warning" would turn logging off.
    let is_stray_word = !text.contains(['=', ',']) && text.parse::<LevelFilter>().is_err();
    if let Err(error) = crate::logging::parse_filter(text) {
        reader.wrong("log", &format!("is not a filter: {error}"), remedy);
    } else if is_stray_word && matches!(found.origin, Origin::File(..)) {
        reader.wrong("log", "is not a level", remedy);
    }
}

fn read_executor(reader: &ValueReader) -> ExecutorSettings {
    // It has no effect, and is accepted so that existing configurations stay valid.
    reader.size("io-memory-bytes");
    ExecutorSettings {
        cores: reader.cores("cores"),
        queue_depth: reader.small("queue-depth"),
        preempt: reader.ms("preempt-ms"),
        lane_capacity: reader.size("lane-capacity"),
        stall: reader.ms("stall-ms"),
    }
}

fn read_storage(reader: &ValueReader, executor: &ExecutorSettings) -> StorageConfig {
    let prewritten_segments = reader.size("prewritten-segments");
    StorageConfig {
        segment_bytes: reader.whole("segment-bytes"),
        commit_max_bytes: reader.size("commit-max-bytes"),
        commit_max_delay_us: reader.small("commit-max-delay-us"),
        commits_in_flight: reader.size("commits-in-flight"),
        sync: match reader.word("sync-method") {
            Some("fdatasync") => SyncMethod::Fdatasync,
            Some(_) | None => SyncMethod::ODsync,
        },
        max_queued_bytes: reader.size("max-queued-bytes"),
        prewritten_segments,
        refill_below_segments: prewritten_segments.div_ceil(2),
        recent_bytes: reader.size("recent-bytes"),
        reserve_bytes: reader.whole("reserve-bytes"),
        queue_depth: executor.queue_depth,
        ..StorageConfig::new("", 0, executor.cores.count() as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::super::gather::gather;

    use super::super::ServeArgs;
    use super::*;

    #[test]
    fn every_setting_is_read_and_every_default_is_valid() {
        let mut args = ServeArgs::default();
        for (name, value) in [("node-id", "a"), ("data-dir", "/x"), ("catalog", "/c")] {
            assert!(args.set(name, value));
        }
        let mut errors = Vec::new();
        let values = gather(&args, &[], &mut errors);
        let reader = ValueReader::new(&values);
        let draft = read_config(&reader, &values);
        assert!(draft.has_node_id && draft.has_catalog);
        errors.extend(reader.errors.into_inner());
        assert_eq!(errors, []);
        let asked = reader.asked.into_inner();
        let declared: BTreeSet<&str> = Setting::all().map(|setting| setting.name).collect();
        assert_eq!(asked, declared);
        assert_eq!(
            declared.len(),
            Setting::all().count(),
            "a name is declared twice"
        );
    }
}
