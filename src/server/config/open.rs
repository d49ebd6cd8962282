//! Validates the settings, singly and against each other, and the files that they name. Writes no file.

use std::net::SocketAddr;

use felix_uring_catalog::{Catalog, CatalogFile, HostPort};

use super::args::ServeArgs;
use super::cross;
use super::error::{ConfigError, ConfigErrors, from_catalog, from_tls};
use super::gather::{Origin, about, gather, is_file_unread, overridden_catalog};
use super::model::Config;
use super::read::{Draft, ValueReader, read_config};
use super::variables::ignored_warning;
use crate::tls::{ClientCertSource, ClientTls, PeerTls};

/// A configuration that passed every check, with the files that were read to check it.
#[derive(Debug)]
pub struct Loaded {
    /// The validated settings.
    pub config: Config,
    /// The catalog file, ready to be watched for changes; empty if the catalog is on etcd.
    pub catalog: CatalogFile,
    /// TLS between brokers.
    pub peer_tls: PeerTls,
    /// TLS for clients.
    pub client_tls: ClientTls,
    /// Warnings about settings that are valid but risky.
    pub warnings: Vec<String>,
}

impl Config {
    /// Collects the settings from flags, environment and configuration file, and validates them. Does not open the
    /// files that the settings name.
    pub fn resolve(
        args: &ServeArgs,
        environment: &[(String, String)],
    ) -> Result<Self, ConfigErrors> {
        let mut errors = Vec::new();
        let draft = resolve(args, environment, &mut errors)?;
        if errors.is_empty() {
            Ok(draft.config)
        } else {
            Err(ConfigErrors(errors))
        }
    }

    /// Like [`Self::resolve`], but a missing required setting is no error; for `felix-uring check`. Without `data-dir`
    /// the path of the data directory is empty.
    pub fn resolve_partial(
        args: &ServeArgs,
        environment: &[(String, String)],
    ) -> Result<Self, ConfigErrors> {
        use super::settings::{Absent, Setting};

        let mut errors = Vec::new();
        let config = resolve(args, environment, &mut errors)?.config;
        errors.retain(|error| {
            let absent = Setting::find(&error.key).map(|setting| setting.absent);
            !(matches!(absent, Some(Absent::Required(_))) && error.origin.is_empty())
        });
        if errors.is_empty() {
            Ok(config)
        } else {
            Err(ConfigErrors(errors))
        }
    }

    /// A setting's value as text; `None` if it is unset.
    pub fn text(&self, name: &str) -> Option<&str> {
        Some(self.values.get(name)?.text.trim())
    }

    /// Whether a flag, a variable or the file gives the setting a value.
    pub(crate) fn is_given(&self, name: &str) -> bool {
        let found = self.values.get(name);
        found.is_some_and(|found| found.origin != Origin::Default)
    }

    /// The `FELIX_` variables of this process.
    pub fn process_environment() -> Vec<(String, String)> {
        let variables = std::env::vars_os();
        let text = variables.map(|(key, value)| {
            let key = key.to_string_lossy().into_owned();
            (key, value.to_string_lossy().into_owned())
        });
        text.filter(|(key, _)| key.starts_with("FELIX_")).collect()
    }
}

fn resolve(
    args: &ServeArgs,
    environment: &[(String, String)],
    errors: &mut Vec<ConfigError>,
) -> Result<Draft, ConfigErrors> {
    let values = gather(args, environment, errors);
    if is_file_unread(errors) {
        return Err(ConfigErrors(std::mem::take(errors)));
    }
    let reader = ValueReader::new(&values);
    let draft = read_config(&reader, &values);
    // Do not report a setting as missing if its value was already rejected for its type.
    let mut of_values = reader.errors.into_inner();
    of_values.retain(|new| {
        values.contains_key(new.key.as_str())
            || errors
                .iter()
                .all(|old| old.key.replace('_', "-") != new.key)
    });
    errors.extend(of_values);
    errors.extend(cross::check(&draft.config));
    Ok(draft)
}

/// Validates the settings and loads the files that they name, for `--check-config` and for a broker's start. `now_s` is
/// the wall clock in seconds since the Unix epoch. Creates no file and contacts neither etcd nor a broker.
pub fn load(
    args: &ServeArgs,
    environment: &[(String, String)],
    now_s: u64,
) -> Result<Loaded, ConfigErrors> {
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    let draft = resolve(args, environment, &mut errors)?;
    warnings.extend(ignored_warning(environment));
    warnings.extend(overridden_catalog(args, environment));
    warnings.extend(cross::warnings(&draft.config));
    warnings.extend(cross::commit_delay_warning(&draft.config));
    warnings.extend(
        draft
            .config
            .data_dirs()
            .iter()
            .filter_map(|dir| super::home::relative_data_dir(dir)),
    );
    let catalog = draft
        .has_catalog
        .then(|| CatalogFile::load(&draft.config.catalog));
    let catalog = match catalog {
        None => draft.config.etcd.as_ref().map(|etcd| {
            errors.extend(super::etcd::check(etcd, &draft.config, now_s));
            CatalogFile::empty(&draft.config.catalog)
        }),
        Some(Ok(file)) => {
            check_against_catalog(&draft, &file.catalog, &mut errors, &mut warnings);
            Some(file)
        }
        Some(Err(faults)) => {
            errors.extend(from_catalog(faults));
            None
        }
    };
    let peer_tls = if draft.has_node_id {
        load_peer_tls(&draft.config, now_s, &mut errors, &mut warnings)
    } else {
        None
    };
    let config = draft.config;
    let node_catalog = catalog.as_ref().map(|file| &*file.catalog);
    let client_tls = load_client_tls(
        &config,
        node_catalog,
        peer_tls.as_ref(),
        now_s,
        &mut errors,
        &mut warnings,
    );
    super::admin::check(&config, now_s, &mut errors, &mut warnings);
    match (catalog, peer_tls, client_tls) {
        (Some(catalog), Some(peer_tls), Some(client_tls)) if errors.is_empty() => Ok(Loaded {
            config,
            catalog,
            peer_tls,
            client_tls,
            warnings,
        }),
        _ => Err(ConfigErrors(errors)),
    }
}

fn check_against_catalog(
    draft: &Draft,
    catalog: &Catalog,
    errors: &mut Vec<ConfigError>,
    warnings: &mut Vec<String>,
) {
    let config = &draft.config;
    match catalog.node_by_id(config.node_id.as_str()) {
        None if !draft.has_node_id => {}
        None => {
            let file = config.catalog.display();
            let rule = format!("must be a [[node]] of {file}");
            let remedy = "add it to the catalog, or correct the name";
            errors.push(about(&config.values, "node-id", &rule, remedy));
        }
        Some(index) => {
            let node = catalog.node(index);
            let listeners = [
                (
                    "client",
                    "clients",
                    config.client_listen,
                    HostPort::parse(&node.client_addr).ok(),
                ),
                (
                    "internal",
                    "peers",
                    config.internal_listen,
                    Some(node.internal_addr.clone()),
                ),
            ];
            for (side, who, listen, declared) in listeners {
                let Some(declared) = declared else { continue };
                if let Some(part) = contradiction(listen, &declared) {
                    warnings.push(format!(
                        "{side}-listen = {listen} has another {part} than the catalog's {side} address {declared} \
                         of {}; {who} dial the catalog's",
                        config.node_id
                    ));
                }
            }
        }
    }
    warnings.extend(catalog.name_warnings());
    let peer_files = ["internal-tls-cert", "internal-tls-key", "internal-tls-ca"];
    if peer_files.iter().any(|key| config.values.contains_key(key)) {
        // Peer TLS is configured; `load_peer_tls` reports any faults in its files.
        return;
    }
    if let Some(title) = first_replicated(catalog) {
        errors.push(about(
            &config.values,
            "internal-tls-cert",
            &format!("must be set for replication, and {title} has replicas"),
            "set internal-tls-cert, internal-tls-key and internal-tls-ca, or use replicas = 1: brokers serve their logs only to peers with certificates",
        ));
    } else if catalog.nodes().len() > 1 {
        warnings.push(format!(
            "brokers do not authenticate each other, so an impostor could receive forwarded records and tokens, and whoever reaches {} sees the tenants' usage; set internal-tls-cert, internal-tls-key and internal-tls-ca",
            config.internal_listen
        ));
    }
}

/// The title of the first stream or cache that has several replicas, and so needs peer certificates.
pub(crate) fn first_replicated(catalog: &Catalog) -> Option<String> {
    catalog
        .sharded()
        .iter()
        .find(|spec| {
            spec.assignments
                .iter()
                .any(|shard| shard.replicas.len() > 1)
        })
        .map(|spec| spec.title())
}

/// Compares a listener's address with `declared`, its address in the catalog. Returns "port" or "host" if that part
/// differs, in which case `declared` could reach the listener only through NAT.
fn contradiction(listen: SocketAddr, declared: &HostPort) -> Option<&'static str> {
    let is_other_host = match declared.as_socket_addr() {
        Some(addr) if listen.ip().is_unspecified() => listen.is_ipv4() && addr.is_ipv6(),
        Some(addr) => addr.ip() != listen.ip(),
        None => listen.ip().is_loopback() && !declared.host().ends_with("localhost"),
    };
    match listen.port() {
        port if port != 0 && port != declared.port() => Some("port"),
        _ => is_other_host.then_some("host"),
    }
}

fn load_peer_tls(
    config: &Config,
    now_s: u64,
    errors: &mut Vec<ConfigError>,
    warnings: &mut Vec<String>,
) -> Option<PeerTls> {
    let Some(paths) = &config.peer_tls else {
        return match PeerTls::unauthenticated(&config.node_id) {
            Ok(tls) => Some(tls),
            Err(faults) => {
                errors.extend(faults.into_iter().map(|fault| from_tls("node-id", fault)));
                None
            }
        };
    };
    match PeerTls::load(paths, &config.node_id, now_s) {
        Ok(tls) => {
            warnings.extend(tls.warnings().iter().map(ToString::to_string));
            Some(tls)
        }
        Err(faults) => {
            for fault in faults {
                if fault.is_warning() {
                    warnings.push(fault.to_string());
                } else {
                    let key = match &fault.file {
                        file if *file == paths.cert => "internal-tls-cert",
                        file if *file == paths.key => "internal-tls-key",
                        file if *file == paths.ca => "internal-tls-ca",
                        _ => "internal-tls-cert",
                    };
                    errors.push(from_tls(key, fault));
                }
            }
            None
        }
    }
}

fn load_client_tls(
    config: &Config,
    catalog: Option<&Catalog>,
    peer_tls: Option<&PeerTls>,
    now_s: u64,
    errors: &mut Vec<ConfigError>,
    warnings: &mut Vec<String>,
) -> Option<ClientTls> {
    let source = match &config.client_cert_and_key {
        Some((cert, key)) => ClientCertSource::Files {
            cert: cert.clone(),
            key: key.clone(),
        },
        None => ClientCertSource::SelfSigned {
            names: own_names(config, catalog),
        },
    };
    match ClientTls::load_beside(&source, peer_tls, now_s) {
        Ok(tls) => {
            warnings.extend(tls.warnings().iter().map(ToString::to_string));
            Some(tls)
        }
        Err(faults) => {
            for fault in faults {
                let key = match &config.client_cert_and_key {
                    Some((cert, key)) if fault.file == *key && cert != key => "client-key",
                    _ => "client-cert",
                };
                errors.push(from_tls(key, fault));
            }
            None
        }
    }
}

/// The host names and addresses to put into the self-signed certificate for clients.
fn own_names(config: &Config, catalog: Option<&Catalog>) -> Vec<String> {
    let mut names = vec![config.node_id.as_str().to_string()];
    let node = catalog.and_then(|catalog| {
        let index = catalog.node_by_id(config.node_id.as_str())?;
        Some(catalog.node(index))
    });
    if let Some(node) = node {
        let host = node.client_addr.rsplit_once(':').map(|(host, _)| host);
        names.extend(host.map(|host| host.trim_matches(['[', ']']).to_string()));
    }
    if !config.client_listen.ip().is_unspecified() {
        names.push(config.client_listen.ip().to_string());
    }
    names.extend(
        config
            .member
            .client_advertise
            .iter()
            .map(|addr| addr.host().to_owned()),
    );
    names.sort();
    names.dedup();
    names
}
