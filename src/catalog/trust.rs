//! Whom a tenant trusts beside the keys in the catalog: a key set at a URL, and OpenID Connect issuers.

use std::net::IpAddr;

use felix_uring_protocol::permission::Permission;
use http::Uri;
use serde::{Deserialize, Serialize};

use super::declared::choice;
use super::fault::Faults;
use super::issuer_options::{KeyFiles, TrustOptions, read_options};
use super::section::{Located, Section};

const MAX_ISSUERS: usize = 8;
const MAX_RULES: usize = 1024;

/// The fields have the names of the catalog file, in etcd too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// More keys for the tenant's own tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks_url: Option<String>,
    #[serde(default, rename = "issuer", skip_serializing_if = "Vec::is_empty")]
    pub issuers: Vec<Issuer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuer {
    /// The `iss` of its tokens.
    pub url: String,
    pub audience: String,
    /// Takes the place of discovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks_url: Option<String>,
    pub algorithms: Vec<String>,
    pub subject_claim: String,
    pub groups_claim: String,
    #[serde(rename = "rule")]
    pub rules: Vec<Rule>,
}

/// Grants permissions to a subject, to every subject (`*`), or to a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    pub permissions: Vec<String>,
}

/// Where keys are fetched. Only the catalog names such a place.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeySource {
    Jwks(String),
    /// An issuer, whose discovery document names its key set.
    Issuer(String),
}

impl KeySource {
    pub fn url(&self) -> &str {
        let (Self::Jwks(url) | Self::Issuer(url)) = self;
        url
    }
}

impl Issuer {
    pub fn source(&self) -> KeySource {
        self.jwks_url
            .clone()
            .map_or_else(|| KeySource::Issuer(self.url.clone()), KeySource::Jwks)
    }
}

impl Trust {
    pub const NONE: Self = Self {
        jwks_url: None,
        issuers: Vec::new(),
    };

    pub fn is_empty(&self) -> bool {
        *self == Self::NONE
    }

    pub(crate) fn own_source(&self) -> Option<KeySource> {
        self.jwks_url.clone().map(KeySource::Jwks)
    }

    pub fn sources(&self) -> impl Iterator<Item = KeySource> + '_ {
        self.own_source()
            .into_iter()
            .chain(self.issuers.iter().map(Issuer::source))
    }

    /// One line for each source and rule.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::from_iter(self.jwks_url.iter().map(|url| format!("keys from {url}")));
        for it in &self.issuers {
            let url = &it.url;
            let origin = it
                .jwks_url
                .as_ref()
                .map_or(String::new(), |keys| format!(" from {keys}"));
            lines.push(format!(
                "issuer {url}: audience {:?}, {} keys{origin}, claims {:?} and {:?}",
                it.audience,
                it.algorithms.join("/"),
                it.subject_claim,
                it.groups_claim
            ));
            for rule in &it.rules {
                let names = rule
                    .subject
                    .iter()
                    .map(|it| ("subject", it))
                    .chain(rule.group.iter().map(|it| ("group", it)));
                lines.extend(names.map(|(kind, name)| {
                    format!("{kind} {name:?} of {url}: {}", rule.permissions.join(", "))
                }));
            }
        }
        lines
    }

    pub fn changes_since(&self, old: &Self) -> Vec<String> {
        if self == old {
            return Vec::new();
        }
        changed_lines(&old.describe(), &self.describe())
    }
}

/// The differences between two descriptions of what a tenant trusts.
pub(super) fn changed_lines(old: &[String], new: &[String]) -> Vec<String> {
    let removed = old.iter().filter(|line| !new.contains(line));
    let added = new.iter().filter(|line| !old.contains(line));
    removed
        .map(|line| format!("no longer trusts {line}"))
        .chain(added.map(|line| format!("trusts {line}")))
        .collect()
}

/// A URL from which keys may be fetched: HTTPS, or HTTP on this host.
#[derive(Debug)]
pub struct KeyUrl {
    pub uri: Uri,
    pub has_tls: bool,
    pub is_loopback: bool,
}

impl KeyUrl {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let uri: Uri = text.parse().or(Err("is not a URL"))?;
        let authority = uri
            .authority()
            .filter(|it| !it.host().is_empty())
            .ok_or("has no host")?;
        if authority.as_str().contains('@') {
            return Err("must not have a user or password");
        } else if authority.port().is_none() && authority.as_str() != authority.host() {
            return Err("has no valid port");
        }
        let host = authority.host().trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let has_tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") if is_loopback => false,
            _ => return Err("must begin with https://, or with http:// on loopback"),
        };
        Ok(Self {
            uri,
            has_tls,
            is_loopback,
        })
    }
}

fn url(text: Option<Located<&str>>, faults: &mut Faults) -> Option<String> {
    let text = text?;
    if let Err(why) = KeyUrl::parse(text.value) {
        faults.at(
            text.line,
            format!("the URL {why}"),
            "write it like \"https://login.example.com/path\"",
        );
    }
    Some(text.value.to_owned())
}

/// A value that tokens must have exactly.
pub(super) fn exact(text: Option<Located<&str>>, faults: &mut Faults) -> Option<String> {
    let Located { value, line } = text?;
    if value.is_empty() || value != value.trim() || value.contains('*') {
        faults.at(
            line,
            format!("{value:?} is empty, or has a '*' or a space at one end"),
            "write it exactly as tokens do; only subject = \"*\" stands for all",
        );
    }
    Some(value.to_owned())
}

pub(super) fn read_trust(
    tenant: &mut Section,
    id: &str,
    files: &mut KeyFiles,
    faults: &mut Faults,
) -> (Trust, TrustOptions) {
    let mut options = TrustOptions::default();
    let mut trust = Trust {
        jwks_url: url(tenant.text(faults, "jwks_url"), faults),
        issuers: Vec::new(),
    };
    for mut section in tenant.tables(faults, "issuer", "[[tenant.issuer]]") {
        let line = section.line;
        let issuer = read_issuer(&mut section, id, faults);
        options.insert(
            &issuer.url,
            read_options(&mut section, &issuer, files, faults),
        );
        section.finish(faults);
        if trust.issuers.len() == MAX_ISSUERS || trust.issuers.iter().any(|it| it.url == issuer.url)
        {
            faults.at(
                line,
                "the tenant has this issuer twice, or too many",
                format!("name each once, and at most {MAX_ISSUERS}"),
            );
        }
        trust.issuers.push(issuer);
    }
    (trust, options)
}

fn read_issuer(section: &mut Section, tenant: &str, faults: &mut Faults) -> Issuer {
    let known = ["RS256", "ES256", "EdDSA"].map(|it| (it, it));
    let algorithms: Vec<&str> = match section.text_list(faults, "algorithms") {
        Some(list) => list
            .into_iter()
            .filter_map(|it| choice(faults, "an algorithm", Some(it), &known))
            .collect(),
        None => known.map(|it| it.0).into(),
    };
    let rules = section.tables(faults, "rule", "[[tenant.issuer.rule]]");
    if algorithms.is_empty() || !(1..=MAX_RULES).contains(&rules.len()) {
        let cause = format!(
            "the issuer has {} algorithms and {} rules",
            algorithms.len(),
            rules.len()
        );
        faults.at(
            section.line,
            cause,
            format!("give it an algorithm, and 1 to {MAX_RULES} [[tenant.issuer.rule]]"),
        );
    }
    Issuer {
        url: url(
            section.required_text(faults, "url", "\"https://login.example.com\""),
            faults,
        )
        .unwrap_or_default(),
        audience: exact(
            section.required_text(faults, "audience", "\"felix\""),
            faults,
        )
        .unwrap_or_default(),
        jwks_url: url(section.text(faults, "jwks_url"), faults),
        algorithms: algorithms.into_iter().map(str::to_owned).collect(),
        subject_claim: exact(section.text(faults, "subject_claim"), faults).unwrap_or("sub".into()),
        groups_claim: exact(section.text(faults, "groups_claim"), faults)
            .unwrap_or("groups".into()),
        rules: rules
            .into_iter()
            .map(|it| read_rule(it, tenant, faults))
            .collect(),
    }
}

fn read_rule(mut section: Section, tenant: &str, faults: &mut Faults) -> Rule {
    let subject = match section.text(faults, "subject") {
        Some(Located { value: "*", .. }) => Some("*".to_owned()),
        text => exact(text, faults),
    };
    let group = exact(section.text(faults, "group"), faults);
    if subject.is_some() == group.is_some() {
        faults.at(
            section.line,
            "a rule needs either subject or group",
            "write one of them",
        );
    }
    let example = format!("\"stream.publish:stream:{tenant}/default/*\"");
    let permissions = section.text_list(faults, "permissions").unwrap_or_default();
    if permissions.is_empty() {
        section.missing(faults, "permissions", &format!("[{example}]"));
    }
    for Located { value, line } in &permissions {
        let flaw = match Permission::parse(value) {
            Ok(permission) if permission.concerns(tenant) => continue,
            Ok(_) => format!("it covers nothing of the tenant {tenant:?}"),
            Err(why) => why.to_string(),
        };
        faults.at(
            *line,
            format!("permission {value:?}: {flaw}"),
            format!("write it like {example}"),
        );
    }
    section.finish(faults);
    Rule {
        subject,
        group,
        permissions: permissions.iter().map(|it| it.value.to_owned()).collect(),
    }
}
