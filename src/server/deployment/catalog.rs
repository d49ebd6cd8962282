//! Whether the broker could read its catalog and, with etcd, join that cluster. Nothing is written to etcd.

use felix_uring_catalog::CatalogFile;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::StoreError;
use felix_uring_catalog::etcd::values::Id;
use felix_uring_catalog::etcd::view::View;

use crate::config::{Config, IfCopied};
use crate::etcd::{BlockingClient, OpenEtcd, Settings};
use crate::lifecycle::disks::Disks;
use crate::lifecycle::identity::membership::{read_remembered, storage_id};
use crate::preflight::{Check, Remedy};

const NAME: &str = "catalog";

/// A cause and its remedy.
type Objection = (String, String);

/// Returns the cluster too, if etcd has answered.
pub(super) fn check_catalog(config: &Config) -> (Check, Option<View>) {
    let Some(settings) = &config.etcd else {
        return (check_file(config), None);
    };
    let needed = "an etcd that answers, with a cluster that this broker can join";
    let check = Check::ok(NAME, settings.url.to_string(), needed);
    let (view, silent) = match read(settings, config.trusts_network) {
        Ok(found) => found,
        Err((cause, remedy)) => return (check.fail(cause, Remedy::new(remedy, "", "")), None),
    };
    let check = match objection(config, &view) {
        Some((cause, remedy)) => check.fail(cause, Remedy::new(remedy, "", "")),
        None if silent.is_empty() => check,
        None => check.warn(
            format!("etcd does not answer at {}", silent.join(", ")),
            Remedy::new(
                "check those members, and their addresses in catalog",
                "",
                "",
            ),
        ),
    };
    (check, Some(view))
}

fn check_file(config: &Config) -> Check {
    let path = config.catalog.display().to_string();
    let check = Check::ok(NAME, &path, "a valid catalog file");
    match CatalogFile::load(&config.catalog) {
        Ok(_) => check,
        Err(errors) => {
            let errors = errors.to_string();
            let remedy = format!("`felix-uring catalog show {path}` lists every mistake");
            let first = errors.lines().next().unwrap_or_default();
            check.fail(first, Remedy::new(remedy, "", ""))
        }
    }
}

/// Returns the cluster, and the endpoints that do not answer.
fn read(settings: &Settings, trusts_network: bool) -> Result<(View, Vec<String>), Objection> {
    let client = BlockingClient::new(settings.clone()).map_err(|error| {
        let remedy = "raise the limit on open files".to_owned();
        (format!("no client for etcd can be made: {error}"), remedy)
    })?;
    let unreadable = |error: StoreError| {
        let remedy = match error {
            StoreError::Denied(_) => {
                "correct catalog-user, catalog-password-file or catalog-cert, and let that user read and write the prefix"
            }
            _ => "start etcd, open its port to this host, or correct catalog and catalog-ca",
        };
        (error.to_string(), remedy.to_owned())
    };
    if !trusts_network && let Some(open) = client.find_open().map_err(unreadable)? {
        return Err((open.cause(), OpenEtcd::REMEDY.to_owned()));
    }
    let view = client.load().map_err(unreadable)?;
    let members = client.health().into_iter();
    let silent = members.filter(|(_, health)| matches!(health, Err(StoreError::Unavailable(_))));
    Ok((view, silent.map(|(addr, _)| addr.to_string()).collect()))
}

/// What the data directory says of itself. A directory that cannot be read fails another check.
#[derive(Default)]
struct Stored {
    cluster: Option<Id>,
    storage: Option<Id>,
}

impl Stored {
    fn read(config: &Config) -> Self {
        let Ok(disks) = Disks::find(&config.data_dirs()) else {
            return Self::default();
        };
        let remembered = read_remembered(disks.main()).ok().flatten();
        Self {
            cluster: remembered.and_then(|copy| Some(View::of(&copy.snapshot).cluster?.id)),
            storage: storage_id(disks.main()).ok(),
        }
    }
}

fn objection(config: &Config, view: &View) -> Option<Objection> {
    if let Some(why) = view.unreadable.get(&Key::Cluster) {
        let remedy = "see `felix-uring cluster status`";
        return Some((format!("the key `cluster` {why}"), remedy.to_owned()));
    }
    let is_broker = ["node-id", "data-dir"].map(|key| config.text(key).is_some()) == [true; 2];
    let stored = if is_broker {
        Stored::read(config)
    } else {
        Stored::default()
    };
    let Some(cluster) = &view.cluster else {
        let remedy = match stored.cluster {
            // A copy for a drill is meant to start beside an empty etcd.
            Some(_) if config.if_copied == IfCopied::Detach => return None,
            Some(_) => {
                "correct catalog; if etcd has lost the cluster, start the brokers and run `felix-uring cluster recover`"
            }
            None => "correct catalog, or run `felix-uring cluster init` for a new cluster",
        };
        let cause = "there is no cluster under this prefix";
        return Some((cause.to_owned(), remedy.to_owned()));
    };
    if let Some(own) = stored.cluster.filter(|own| *own != cluster.id) {
        return Some((
            format!(
                "the data directory belongs to cluster {own}, but this is cluster {}",
                cluster.id
            ),
            "correct catalog or data-dir".to_owned(),
        ));
    }
    if !is_broker {
        return None;
    }
    let me = &config.node_id;
    let registered = view.live.get(me);
    if registered.is_some_and(|live| Some(live.storage) != stored.storage) {
        return Some((
            format!("a broker with another data directory is registered as {me}"),
            "give each broker its own node-id; if that one has just died, wait until its lease has ended".to_owned(),
        ));
    }
    wrong_address(config, view)
}

/// Finds an address that the broker would register, and at which nobody could reach it.
fn wrong_address(config: &Config, view: &View) -> Option<Objection> {
    let member = &config.member;
    let sides = [
        ("client", config.client_listen, &member.client_advertise),
        (
            "internal",
            config.internal_listen,
            &member.internal_advertise,
        ),
    ];
    sides.into_iter().find_map(|(side, listen, advertised)| {
        let address = match advertised {
            Some(address) => address.to_string(),
            // The broker may keep the address that the catalog has.
            None if view.nodes.contains_key(&config.node_id) => return None,
            None if listen.ip().is_unspecified() => {
                return Some((
                    format!("{side}-listen = {listen} is no address that others can dial"),
                    format!("set {side}-advertise"),
                ));
            }
            None => listen.to_string(),
        };
        let (other, _) = view.nodes.iter().find(|(id, node)| {
            let is_running = **id != config.node_id && view.live.contains_key(*id);
            is_running && (node.client == address || node.internal == address)
        })?;
        Some((
            format!("{other} is registered at {address} already"),
            format!("correct {side}-advertise or {side}-listen"),
        ))
    })
}
