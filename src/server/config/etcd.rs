//! The settings of a catalog on etcd, for the broker and for commands.

use std::path::PathBuf;
use std::time::Duration;

use felix_uring_catalog::HostPort;

use super::admin::AdminArgs;
use super::error::{ConfigError, ConfigErrors, from_tls};
use super::gather::{Values, about, gather, is_file_unread};
use super::read::ValueReader;
use super::{Config, ServeArgs};
use crate::etcd::{OpenEtcd, Settings, Url};
use crate::tls::EtcdTls;

const URL_REMEDY: &str = "write it like etcd://host-1:2379,host-2:2379/felix-uring/prod";

/// The settings of this broker as a member of a cluster on etcd.
#[derive(Debug, Clone)]
pub(crate) struct MemberSettings {
    pub client_advertise: Option<HostPort>,
    pub internal_advertise: Option<HostPort>,
    pub admin_advertise: Option<HostPort>,
    pub rack: Option<String>,
    pub zone: Option<String>,
    pub weight: u8,
    pub lease: Duration,
}

pub(super) fn read_member(reader: &ValueReader) -> MemberSettings {
    let address = |name| {
        let remedy = "write it like broker-1.example.com:5000";
        HostPort::parse(&reader.text(name)?)
            .map_err(|error| reader.wrong(name, &error.to_string(), remedy))
            .ok()
    };
    MemberSettings {
        client_advertise: address("client-advertise"),
        internal_advertise: address("internal-advertise"),
        admin_advertise: address("admin-advertise"),
        rack: reader.text("rack"),
        zone: reader.text("zone"),
        weight: reader.whole("weight") as u8,
        lease: Duration::from_secs(reader.whole("catalog-lease-s")),
    }
}

pub(super) fn url(values: &Values) -> Option<Result<Url, String>> {
    Url::parse(&values.get("catalog")?.text)
}

/// Reads the etcd settings. `None` if the catalog is a file, or its URL is invalid.
pub(super) fn read_etcd(reader: &ValueReader, values: &Values) -> Option<Settings> {
    let ca = reader.path("catalog-ca");
    let cert_and_key = reader.together(["catalog-cert", "catalog-key"]);
    let login = reader.together(["catalog-user", "catalog-password-file"]);
    let url = url(values)?
        .map_err(|rule| reader.wrong("catalog", &rule, URL_REMEDY))
        .ok()?;
    if url.has_tls && ca.is_none() {
        reader.wrong(
            "catalog-ca",
            "must be set for etcds://",
            "name the authority of etcd's certificates",
        );
    } else if !url.has_tls && (ca.is_some() || cert_and_key.is_some()) {
        reader.wrong(
            "catalog",
            "must begin with etcds:// when catalog-ca or catalog-cert is set",
            "change the scheme, or remove those settings",
        );
    }
    let user_and_password_file =
        login.and_then(|[_, file]| Some((reader.text("catalog-user")?, file)));
    Some(Settings {
        url,
        ca,
        cert_and_key,
        user_and_password_file,
    })
}

/// Checks what a broker on etcd needs beyond valid values: credentials in usable files, and TLS between brokers.
pub(super) fn check(etcd: &Settings, config: &Config, now_s: u64) -> Vec<ConfigError> {
    let values = &config.values;
    let pair = etcd.cert_and_key.as_ref();
    let tls = etcd.ca.as_ref().and_then(|ca| {
        let fault = EtcdTls::load(ca, pair, now_s).err()?;
        let key = match pair {
            Some([cert, _]) if fault.file == *cert => "catalog-cert",
            Some([_, key]) if fault.file == *key => "catalog-key",
            _ => "catalog-ca",
        };
        Some(from_tls(key, fault))
    });
    let password = etcd.user_and_password().err();
    let password = password.map(|why| {
        about(
            values,
            "catalog-password-file",
            &why,
            "name a readable file",
        )
    });
    let peers = (!values.contains_key("internal-tls-cert")).then(|| {
        let remedy = "set internal-tls-cert, internal-tls-key and internal-tls-ca: brokers \
                      serve their logs only to peers with certificates";
        about(
            values,
            "internal-tls-cert",
            "must be set for a cluster on etcd",
            remedy,
        )
    });
    let mut errors = Vec::from_iter(tls.into_iter().chain(password).chain(peers));
    if !config.trusts_network {
        let open = OpenEtcd::by_settings(etcd);
        errors.extend(open.map(|open| about(values, "catalog", &open.cause(), OpenEtcd::REMEDY)));
    }
    errors
}

#[derive(Debug, Clone, Default, clap::Args)]
pub struct EtcdArgs {
    /// The cluster: etcd://HOST:PORT,HOST:PORT/PREFIX, or etcds:// with TLS [env: FELIX_CATALOG]
    #[arg(long, value_name = "URL")]
    catalog: Option<String>,
    /// A broker's configuration file, to take the catalog settings from [env: FELIX_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Authorities that issue etcd's certificates [env: FELIX_CATALOG_CA]
    #[arg(long, value_name = "PATH")]
    catalog_ca: Option<String>,
    /// Certificate shown to etcd [env: FELIX_CATALOG_CERT]
    #[arg(long, value_name = "PATH")]
    catalog_cert: Option<String>,
    /// Private key of that certificate [env: FELIX_CATALOG_KEY]
    #[arg(long, value_name = "PATH")]
    catalog_key: Option<String>,
    /// User in etcd [env: FELIX_CATALOG_USER]
    #[arg(long, value_name = "NAME")]
    catalog_user: Option<String>,
    /// File with that user's password [env: FELIX_CATALOG_PASSWORD_FILE]
    #[arg(long, value_name = "PATH")]
    catalog_password_file: Option<String>,
    /// Let init, import and recover use an etcd beyond loopback that needs no credentials [env: FELIX_TRUSTED_NETWORK]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    trusted_network: Option<String>,
    /// Only what the flags and variables give; [`Self::settings`] adds the file's.
    #[command(flatten)]
    pub admin: AdminArgs,
}

impl EtcdArgs {
    fn values(&self, errors: &mut Vec<ConfigError>) -> Values {
        let flags = [
            ("catalog", &self.catalog),
            ("catalog-ca", &self.catalog_ca),
            ("catalog-cert", &self.catalog_cert),
            ("catalog-key", &self.catalog_key),
            ("catalog-user", &self.catalog_user),
            ("catalog-password-file", &self.catalog_password_file),
            ("trusted-network", &self.trusted_network),
        ];
        let given = flags
            .into_iter()
            .filter_map(|(name, value)| Some((name, value.clone()?)));
        let args = ServeArgs {
            config: self.config.clone(),
            given: given.collect(),
            ..ServeArgs::default()
        };
        gather(&args, &Config::process_environment(), errors)
    }

    /// The catalog, if it is a file.
    pub fn file(&self) -> Option<PathBuf> {
        let values = self.values(&mut Vec::new());
        let path = ValueReader::new(&values).path("catalog");
        path.filter(|_| url(&values).is_none())
    }

    /// The setting `trusted-network`.
    pub fn trusts_network(&self) -> Result<bool, ConfigErrors> {
        let values = self.values(&mut Vec::new());
        let reader = ValueReader::new(&values);
        let is_trusted = reader.switch("trusted-network");
        let errors = reader.errors.into_inner();
        errors
            .is_empty()
            .then_some(is_trusted)
            .ok_or(ConfigErrors(errors))
    }

    /// Resolves the etcd settings as a broker does (flag over environment over file), and those for
    /// reaching the admin ports.
    pub fn settings(&self) -> Result<(Settings, AdminArgs), ConfigErrors> {
        let mut errors = Vec::new();
        let values = self.values(&mut errors);
        if is_file_unread(&errors) {
            return Err(ConfigErrors(errors));
        }
        let reader = ValueReader::new(&values);
        let settings = read_etcd(&reader, &values);
        if url(&values).is_none() {
            reader.wrong(
                "catalog",
                "must be an etcd URL, from --catalog, FELIX_CATALOG or --config",
                &format!("{URL_REMEDY}; `cluster up` has one only with --catalog etcd"),
            );
        }
        let given = self.admin.clone();
        let admin = AdminArgs {
            admin_ca: given.admin_ca.or_else(|| reader.path("admin-ca")),
            admin_token_file: (given.admin_token_file).or_else(|| reader.path("admin-token-file")),
        };
        errors.extend(reader.errors.into_inner());
        settings
            .map(|settings| (settings, admin))
            .filter(|_| errors.is_empty())
            .ok_or(ConfigErrors(errors))
    }
}
