//! An issuer's audience claim, and its keys if the catalog lists them.
//!
//! etcd stores them beside the tenant's [`Trust`], in the field `issuer_options`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use felix_uring_protocol::text::without_byte_order_mark;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::jwk::Material;
use super::trust::{Issuer, KeySource, Trust, changed_lines, exact};
use super::{Faults, Section};

const MAX_LISTED_KEYS: usize = 32;
/// Nothing else is kept of a key, so a private part never reaches etcd or a backup.
const PUBLIC_MEMBERS: [&str; 9] = ["kid", "kty", "crv", "alg", "use", "x", "y", "n", "e"];
const USABLE_KEYS: &str = "RSA of 2048 bits or more for RS256, P-256 for ES256, or Ed25519";

/// The fields have the names of the catalog file, in etcd too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerOptions {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    audience_claim: Option<String>,
    /// JSON Web Keys. If there are any, none are fetched.
    #[serde(default, rename = "key", skip_serializing_if = "Vec::is_empty")]
    pub(crate) keys: Vec<Value>,
}

static DEFAULTS: IssuerOptions = IssuerOptions {
    audience_claim: None,
    keys: Vec::new(),
};

impl IssuerOptions {
    pub fn audience_claim(&self) -> &str {
        self.audience_claim.as_deref().unwrap_or("aud")
    }

    pub(crate) fn fetches_keys(&self) -> bool {
        self.keys.is_empty()
    }
}

/// The options of a tenant's issuers by URL, unless they are the defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustOptions(BTreeMap<String, IssuerOptions>);

impl TrustOptions {
    pub(super) const NONE: Self = Self(BTreeMap::new());

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, issuer_url: &str) -> &IssuerOptions {
        self.0.get(issuer_url).unwrap_or(&DEFAULTS)
    }

    pub(super) fn insert(&mut self, issuer_url: &str, options: IssuerOptions) {
        if options != DEFAULTS {
            self.0.insert(issuer_url.to_owned(), options);
        }
    }

    /// The places from which the tenant's keys are fetched, each with the algorithms that it accepts from there.
    pub(crate) fn sources(&self, trust: &Trust) -> Vec<(KeySource, Vec<String>)> {
        let own = trust
            .own_source()
            .map(|source| (source, vec!["EdDSA".to_owned()]));
        let issuers = trust
            .issuers
            .iter()
            .filter(|issuer| self.of(&issuer.url).fetches_keys())
            .map(|issuer| (issuer.source(), issuer.algorithms.clone()));
        own.into_iter().chain(issuers).collect()
    }

    pub fn listed_keys(&self) -> impl Iterator<Item = ListedKey> + '_ {
        self.0.iter().flat_map(|(url, options)| {
            options
                .keys
                .iter()
                .filter_map(move |jwk| ListedKey::new(url, jwk))
        })
    }

    pub(crate) fn describe_claims(&self) -> impl Iterator<Item = String> + '_ {
        self.0.iter().filter_map(|(url, options)| {
            let claim = options.audience_claim.as_ref()?;
            Some(format!("audience claim {claim:?} of {url}"))
        })
    }

    /// One line for each audience claim and key.
    pub fn describe(&self) -> Vec<String> {
        let keys = self.listed_keys().map(|key| key.title);
        self.describe_claims().chain(keys).collect()
    }

    pub fn changes_since(&self, old: &Self) -> Vec<String> {
        changed_lines(&old.describe(), &self.describe())
    }
}

/// An issuer's key in the catalog, as plans and logs name it.
pub struct ListedKey {
    /// The same for the same key under any id.
    pub fingerprint: String,
    pub title: String,
}

impl ListedKey {
    fn new(issuer_url: &str, jwk: &Value) -> Option<Self> {
        let fingerprint = BASE64_URL_SAFE_NO_PAD.encode(Material::of_jwk(jwk)?.fingerprint());
        let kid = jwk["kid"].as_str().unwrap_or_default();
        Some(Self {
            title: format!("key {kid:?} ({fingerprint:.8}) of {issuer_url}"),
            fingerprint,
        })
    }
}

/// Reads the key files that a catalog file names.
pub(super) struct KeyFiles<'a> {
    pub catalog: &'a Path,
    pub read: &'a mut dyn FnMut(&Path) -> io::Result<String>,
}

pub(super) fn read_options(
    section: &mut Section,
    issuer: &Issuer,
    files: &mut KeyFiles,
    faults: &mut Faults,
) -> IssuerOptions {
    let mut keys = Vec::new();
    for table in section.tables(faults, "key", "[[tenant.issuer.key]]") {
        keys.extend(read_key(table, faults));
    }
    if let Some(file) = section.text(faults, "jwks_file") {
        let path = files.catalog.with_file_name("").join(file.value);
        let text = (files.read)(&path).map_err(|error| format!("cannot be read: {error}"));
        match text.and_then(|text| parse_key_set(&text)) {
            Ok(found) => keys.extend(found),
            Err(why) => faults.at(
                file.line,
                format!("jwks_file {} {why}", path.display()),
                "save the JSON Web Key Set at the issuer's jwks_uri in that file",
            ),
        }
    }
    // A file that only lists its keys in another order is no change.
    keys.sort_by_cached_key(Value::to_string);
    keys.dedup();
    if !keys.is_empty() {
        check_keys(&keys, issuer, section.line, faults);
    }
    IssuerOptions {
        audience_claim: exact(section.text(faults, "audience_claim"), faults)
            .filter(|name| name != "aud"),
        keys,
    }
}

fn check_keys(keys: &[Value], issuer: &Issuer, line: u32, faults: &mut Faults) {
    if issuer.jwks_url.is_some() {
        faults.at(
            line,
            "the issuer has both jwks_url and keys in the catalog",
            "keep one of them",
        );
    }
    if keys.len() > MAX_LISTED_KEYS {
        let cause = format!("the issuer has {} keys", keys.len());
        faults.at(line, cause, format!("use at most {MAX_LISTED_KEYS}"));
    }
    let is_accepted = |key: Material| issuer.algorithms.iter().any(|name| name == key.algorithm());
    if !keys.iter().filter_map(Material::of_jwk).any(is_accepted) {
        let cause = format!(
            "the issuer has no key for {}",
            issuer.algorithms.join(" or ")
        );
        faults.at(line, cause, "add one, or change its algorithms");
    }
}

/// The public part of the key with these members, if it can verify tokens.
fn public_key<'a>(mut member: impl FnMut(&'static str) -> Option<&'a str>) -> Option<Value> {
    let present = PUBLIC_MEMBERS
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), member(name)?.into())));
    let jwk = Value::Object(Map::from_iter(present));
    Material::of_jwk(&jwk).map(|_| jwk)
}

fn read_key(mut table: Section, faults: &mut Faults) -> Option<Value> {
    let key = public_key(|name| Some(table.text(faults, name)?.value));
    if key.is_none() {
        let remedy = format!("write the members of a JSON Web Key: {USABLE_KEYS}");
        faults.at(
            table.line,
            "[[tenant.issuer.key]] is no usable public key",
            remedy,
        );
    }
    table.finish(faults);
    key
}

/// Whether the key says that it is for encryption, or for an algorithm that brokers do not verify.
fn has_other_purpose(jwk: &Value) -> bool {
    let text = |name: &str| jwk[name].as_str().unwrap_or_default();
    let other_algorithms = ["PS", "RS384", "RS512", "RSA", "ECDH"];
    text("use") == "enc"
        || matches!(text("kty"), "oct" | "AKP")
        || matches!(
            text("crv"),
            "P-384" | "P-521" | "secp256k1" | "Ed448" | "X25519" | "X448"
        )
        || other_algorithms
            .iter()
            .any(|prefix| text("alg").starts_with(prefix))
}

/// A mistyped key is an error: leaving it out would end its tokens without a word.
fn parse_key_set(text: &str) -> Result<Vec<Value>, String> {
    let set: Value = serde_json::from_str(without_byte_order_mark(text))
        .map_err(|error| format!("is not JSON: {error}"))?;
    let listed = set["keys"].as_array().ok_or("has no list \"keys\"")?;
    let mut keys = Vec::new();
    for jwk in listed.iter().filter(|jwk| !has_other_purpose(jwk)) {
        let key = public_key(|name| jwk[name].as_str()).ok_or_else(|| {
            format!(
                "has a key with the id {} that is malformed, or not {USABLE_KEYS}",
                jwk["kid"]
            )
        })?;
        keys.push(key);
    }
    if keys.is_empty() {
        return Err(format!("holds no usable signature key ({USABLE_KEYS})"));
    }
    Ok(keys)
}
