//! Where etcd is, and the credentials for it.

use std::fmt;
use std::path::PathBuf;

use felix_uring_catalog::HostPort;

const DEFAULT_PORT: u16 = 2379;
const DEFAULT_PREFIX: &str = "felix-uring";

/// `etcd://host:port,host:port/prefix`, or `etcds://` with TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    pub has_tls: bool,
    /// The etcd servers; never empty.
    pub endpoints: Vec<HostPort>,
    /// The prefix of the cluster's keys. It begins and ends with a slash.
    pub prefix: String,
}

impl Url {
    /// Returns `None` unless `text` starts with `etcd://` or `etcds://`. The error names the rule that a malformed URL
    /// breaks.
    pub fn parse(text: &str) -> Option<Result<Self, String>> {
        match text.trim().split_once("://")? {
            ("etcd", rest) => Some(Self::after_scheme(false, rest)),
            ("etcds", rest) => Some(Self::after_scheme(true, rest)),
            _ => None,
        }
    }

    fn after_scheme(has_tls: bool, text: &str) -> Result<Self, String> {
        if text.contains('@') {
            return Err(
                "must not hold credentials, which belong in catalog-user and catalog-password-file"
                    .into(),
            );
        }
        if text.contains("://") {
            return Err("must name its scheme once".into());
        }
        let (hosts, path) = text.split_once('/').unwrap_or((text, ""));
        let endpoints = hosts.split(',').map(|host| {
            HostPort::parse(&format!("{host}:{DEFAULT_PORT}"))
                .or_else(|_| HostPort::parse(host))
                .map_err(|error| format!("the endpoint {host:?} {error}"))
        });
        let path = Some(path.trim_matches('/')).filter(|path| !path.is_empty());
        Ok(Self {
            has_tls,
            endpoints: endpoints.collect::<Result<_, _>>()?,
            prefix: format!("/{}/", path.unwrap_or(DEFAULT_PREFIX)),
        })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.has_tls { "etcds" } else { "etcd" };
        let hosts: Vec<_> = self.endpoints.iter().map(HostPort::to_string).collect();
        write!(
            f,
            "{scheme}://{}{}",
            hosts.join(","),
            self.prefix.trim_end_matches('/')
        )
    }
}

/// How to connect to etcd. The credential files are read again for each connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub url: Url,
    /// The CA file; set exactly if the URL asks for TLS.
    pub ca: Option<PathBuf>,
    pub cert_and_key: Option<[PathBuf; 2]>,
    pub user_and_password_file: Option<(String, PathBuf)>,
}

impl Settings {
    pub(crate) fn user_and_password(&self) -> Result<Option<(String, String)>, String> {
        let Some((user, file)) = &self.user_and_password_file else {
            return Ok(None);
        };
        let text = std::fs::read_to_string(file)
            .map_err(|error| format!("{} cannot be read: {error}", file.display()))?;
        Ok(Some((
            user.clone(),
            text.trim_end_matches(['\r', '\n']).to_owned(),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_get_their_defaults_and_mistakes_are_refused() {
        for (text, whole) in [
            ("etcd://a", "etcd://a:2379/felix-uring"),
            ("etcds://[::1],b:1/x/y/", "etcds://[::1]:2379,b:1/x/y"),
        ] {
            assert_eq!(Url::parse(text).unwrap().unwrap().to_string(), whole);
        }
        for bad in ["", "a,", "a:0", "a:x", "u:p@a", "a,etcd://b"] {
            assert!(
                Url::parse(&format!("etcd://{bad}")).unwrap().is_err(),
                "{bad}"
            );
        }
        assert_eq!(Url::parse("etcd/catalog.toml"), None);
    }
}
