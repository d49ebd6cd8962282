//! The settings of a command that reads the catalog and dials the brokers' internal ports.

use std::path::PathBuf;

use clap::{ArgMatches, Args, Command, Error, FromArgMatches};
use felix_uring_protocol::ids::NodeId;

use super::args::{config_flag, flag};
use super::error::{ConfigErrors, from_tls};
use super::etcd::{read_etcd, url};
use super::gather::{gather, is_file_unread};
use super::read::ValueReader;
use super::{Config, ServeArgs, Setting};
use crate::etcd;
use crate::tls::{PeerTls, PeerTlsPaths};

const TLS_FILES: [&str; 3] = ["internal-tls-cert", "internal-tls-key", "internal-tls-ca"];
const OTHERS: [&str; 7] = [
    "catalog",
    "catalog-ca",
    "catalog-cert",
    "catalog-key",
    "catalog-user",
    "catalog-password-file",
    "node-id",
];

/// The flags of `serve` that name the catalog and a peer certificate.
#[derive(Debug, Default)]
pub struct PeerArgs(ServeArgs);

pub enum CatalogSource {
    File(PathBuf),
    Etcd(etcd::Settings),
}

pub struct PeerAccess {
    pub catalog: CatalogSource,
    /// The name in the certificate that the command presents to brokers. It need not be a broker's name.
    pub node: NodeId,
    pub tls: PeerTls,
}

fn settings() -> impl Iterator<Item = &'static Setting> {
    OTHERS
        .into_iter()
        .chain(TLS_FILES)
        .filter_map(Setting::find)
}

impl PeerArgs {
    /// Reads the settings from flags, environment and file, and checks the certificate's validity at Unix time `now_s`.
    pub fn load(&self, now_s: u64) -> Result<PeerAccess, ConfigErrors> {
        let mut errors = Vec::new();
        let values = gather(&self.0, &Config::process_environment(), &mut errors);
        if is_file_unread(&errors) {
            return Err(ConfigErrors(errors));
        }
        let reader = ValueReader::new(&values);
        let etcd = read_etcd(&reader, &values);
        let catalog = match url(&values) {
            Some(_) => etcd.map(CatalogSource::Etcd),
            None => reader.path("catalog").map(CatalogSource::File),
        };
        let (node, files) = (reader.node_id("node-id"), reader.together(TLS_FILES));
        if !TLS_FILES.iter().any(|it| values.contains_key(it)) {
            let remedy =
                "name a broker's file with --config, or a certificate of the brokers' authority";
            reader.wrong(
                TLS_FILES[0],
                "must be set, because brokers give their logs only to certified peers",
                remedy,
            );
        }
        errors.extend(reader.errors.into_inner());
        let (Some(catalog), Some(node), Some([cert, key, ca]), []) =
            (catalog, node, files, &errors[..])
        else {
            return Err(ConfigErrors(errors));
        };
        match PeerTls::load(&PeerTlsPaths { cert, key, ca }, &node, now_s) {
            Ok(tls) => Ok(PeerAccess { catalog, node, tls }),
            Err(faults) => Err(ConfigErrors(
                faults
                    .into_iter()
                    .map(|it| from_tls(TLS_FILES[0], it))
                    .collect(),
            )),
        }
    }
}

impl Args for PeerArgs {
    fn augment_args(command: Command) -> Command {
        let flags = std::iter::once(config_flag()).chain(settings().map(flag));
        command.args(flags.map(|it| it.help_heading("The cluster, as for `serve`")))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for PeerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let given = settings()
            .filter_map(|it| Some((it.name, matches.get_one::<String>(it.name)?.clone())));
        Ok(Self(ServeArgs {
            config: matches.get_one("config").cloned(),
            given: given.collect(),
            ..ServeArgs::default()
        }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        Self::from_arg_matches(matches).map(|it| *self = it)
    }
}
