//! Ties a data directory to its node, its cluster and its last catalog: the I/O around
//! [`Guard`], at a start, at a reload and for the commands that only check.

pub mod files;
mod join;
mod keeper;
pub mod membership;
pub(super) mod origin;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use felix_uring_catalog::guard::{Grace, Guard, Identity, Limits, Lowered, Stored, fingerprint};
use felix_uring_catalog::{Catalog, CatalogErrors, check_accepted};
use felix_uring_engine::event_loop::shard_of;
use felix_uring_machines::MonoTime;
use felix_uring_machines::backup::is_unused_log;
use felix_uring_protocol::ids::{Generation, ShardId};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use storage_uring::offline::Reader;
use storage_uring::{LogName, RecoveredSet};

use super::ServeError;
use super::disks::Disks;
use super::serve::start_error;
use crate::admin::SharedState;
use crate::config::Config;

pub(super) use keeper::CatalogKeeper;

/// Judges `catalog` as a start would, and writes nothing. Returns warnings.
pub fn check(config: &Config, catalog: &Catalog) -> Result<Vec<String>, ServeError> {
    let node = config.node_id.as_str();
    let found = Disks::find(&config.data_dirs()).and_then(|disks| {
        disks.check_whole()?;
        Ok((inspect(disks.main(), catalog)?, disks))
    });
    let ((identity, stored), disks) = match found {
        // The check also runs as a user who may not read the data.
        Err(ServeError::Start(why)) => {
            return Ok(vec![format!(
                "the catalog was not checked against the data directory: {why}"
            )]);
        }
        found => found?,
    };
    let dir = disks.main();
    origin::check(config, dir, catalog)?;
    if config.etcd.is_some() {
        check_node(config, identity.as_ref())?;
        return membership::read_remembered(dir).map(|_| Vec::new());
    }
    let mut guard = Guard::new(
        node,
        authorities(config),
        identity,
        stored.clone(),
        Grace::default(),
    );
    judge(&guard, dir, node, catalog, &|shard| {
        stored.get(shard).copied()
    })
    .map_err(refused)?;
    guard.accept(catalog, MonoTime::ZERO);
    Ok(guard.refusals(catalog))
}

pub(super) fn check_node(config: &Config, identity: Option<&Identity>) -> Result<(), ServeError> {
    match identity.filter(|known| known.node != config.node_id.as_str()) {
        None => Ok(()),
        Some(known) => Err(ServeError::CatalogTooOld(format!(
            "the data directory belongs to {}, but this broker is {}; correct data-dir or node-id",
            known.node, config.node_id
        ))),
    }
}

/// The guard of a start, and what the identity file holds. `recovered` holds the lock of the directory.
pub(super) fn open_guard(
    config: &Config,
    recovered: &RecoveredSet,
    state: &SharedState,
) -> Result<(Guard, Option<Identity>), ServeError> {
    let (dir, node) = (&config.data_dir, config.node_id.as_str());
    let accepted = stored_shards(recovered.accepted().into_iter());
    // A deleted log keeps its generation, but has no data to protect.
    let with_data = recovered.logs_with_data(is_unused_log);
    let mut stored = stored_shards(with_data.into_iter().map(|log| (log, 0)));
    for (shard, generation) in accepted {
        state.note_accepted(&shard, generation);
        stored.entry(shard).and_modify(|known| *known = generation);
    }
    let saved = files::read_identity(dir)?;
    if saved.is_none() && stored.is_empty() {
        let path = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
        tracing::info!(
            "{} is a new data directory: it holds no records",
            path.display()
        );
    }
    let grace = Grace::new(config.core.retention_grace, default_retention(config));
    let guard = Guard::new(node, authorities(config), saved.clone(), stored, grace);
    Ok((guard, saved))
}

pub(super) fn warn_lowered(streams: Vec<Lowered>, grace: Duration) {
    for lowered in streams {
        tracing::warn!(
            "the retention of {} is lowered: in {} s it will delete {} (until now: {}); restore the old \
             value before then to keep these records",
            lowered.title,
            grace.as_secs(),
            lowered.to,
            lowered.from
        );
    }
}

/// True when a grace period has ended.
pub(super) fn tick_retention(guard: &mut Guard, now: MonoTime) -> bool {
    let titles = guard.on_time(now);
    for title in &titles {
        tracing::warn!("the lower retention of {title} is now in force");
    }
    !titles.is_empty()
}

/// What a directory holds, read beside a running broker too. The logs are scanned only if the verdict on
/// `catalog` depends on them.
pub fn inspect(dir: &Path, catalog: &Catalog) -> Result<(Option<Identity>, Stored), ServeError> {
    let identity = files::read_identity(dir)?;
    let needs_logs = identity
        .as_ref()
        .is_none_or(|known| known.may_hold_old_data(catalog));
    if !needs_logs || is_unused(dir) {
        return Ok((identity, Stored::new()));
    }
    let reader =
        Reader::open(dir, 1).map_err(|error| start_error("cannot read the logs", &error))?;
    let logs = reader.logs().into_iter();
    let logs = logs.filter(|log| !is_unused_log(&(log.base..log.tail)) || log.damage.is_some());
    let logs = logs.filter_map(|log| Some((log.name?, log.accepted)));
    Ok((identity, stored_shards(logs)))
}

/// Whether no broker has opened the directory yet.
pub(crate) fn is_unused(dir: &Path) -> bool {
    !dir.join("meta").exists()
}

/// An override waives the guard's rules, but no generation that a log has `accepted`.
fn judge(
    guard: &Guard,
    dir: &Path,
    node: &str,
    next: &Catalog,
    accepted: &dyn Fn(&ShardId) -> Option<Generation>,
) -> Result<(), CatalogErrors> {
    let mut errors = match is_overridden(guard, dir, node, next) {
        true => Vec::new(),
        false => guard.judge(next),
    };
    if let Err(older) = check_accepted(next, accepted) {
        errors.extend(older.0);
    } else if !errors.is_empty() {
        let remedy = format!(
            "if the change is intended, see `felix-uring catalog accept {} --data-dir {} --node-id {node} --dry-run`",
            next.source().display(),
            dir.display()
        );
        errors.push(next.error(None, "refused to protect the stored data".into(), remedy));
    }
    CatalogErrors::unless_empty(errors)
}

fn is_overridden(guard: &Guard, dir: &Path, node: &str, next: &Catalog) -> bool {
    files::read_override(dir).is_some_and(|text| match text == files::NEW_CLUSTER {
        true => guard.identity().is_none(),
        false => text == files::override_for(node, next),
    })
}

fn refused(errors: CatalogErrors) -> ServeError {
    ServeError::CatalogTooOld(errors.to_string())
}

/// Fingerprints of the peer CAs. The file was validated with the configuration.
fn authorities(config: &Config) -> BTreeSet<String> {
    let paths = config.peer_tls.as_ref();
    let pem = paths.and_then(|paths| std::fs::read_to_string(&paths.ca).ok());
    let pem = pem.unwrap_or_default().replace('\u{feff}', "");
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    certificates.map(|der| fingerprint(&der)).collect()
}

fn stored_shards(logs: impl Iterator<Item = (LogName, u64)>) -> Stored {
    let mut stored = Stored::new();
    for (shard, accepted) in logs.filter_map(|(log, accepted)| Some((shard_of(&log)?, accepted))) {
        let highest = stored.entry(shard).or_default();
        *highest = Generation(accepted).max(*highest);
    }
    stored
}

pub(super) fn default_retention(config: &Config) -> Limits {
    Limits {
        bytes: Some(config.core.retention.bytes),
        age_s: Some(config.core.retention.age_us / 1_000_000),
    }
}
