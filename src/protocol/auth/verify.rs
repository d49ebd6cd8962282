//! Checking a token: a compact JWT with an Ed25519 signature of one of the tenant's keys.
//!
//! The format is taken apart here, on top of the signature check of `ring`, because the rules
//! are narrower than a general JWT library's: whole-number times, `aud` as one string, no
//! algorithm but one, no duplicate claims.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use base64::Engine;
use ring::signature::{UnparsedPublicKey, ED25519};
use serde::Deserialize;

use crate::catalog::{Catalog, NameMap, Tenant, TenantKey};
use crate::ids::TenantId;
use crate::limits::MAX_CREDENTIAL_BYTES;

use super::denial::Denial;
use super::error::AuthError;
use super::grant::Grant;
use super::permission::Permission;
use super::refusals::RefusalLog;
use super::remembered::Remembered;
use super::{AUDIENCE, ISSUER, LEEWAY_S};

/// Bytes of tokens one verifier remembers at most.
const MAX_REMEMBERED_BYTES: usize = 4 << 20;

/// How often a verifier did what.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VerifierStats {
    /// Tokens that were remembered.
    pub remembered: u64,
    /// Tokens whose signature was checked and good.
    pub verified: u64,
    /// Tokens refused for any reason.
    pub refused: u64,
}

/// Checks tokens on one core.
#[derive(Debug)]
pub struct Verifier {
    tenants: NameMap<TenantId, TenantAccess>,
    /// Rises when a token that was valid may no longer be.
    version: u64,
    /// The setting `streams-outlive-tokens`.
    streams_outlive_tokens: bool,
    remembered: Remembered,
    stats: VerifierStats,
    #[doc(hidden)]
    pub refusals: RefusalLog,
}

#[derive(Debug)]
struct TenantAccess {
    keys: Vec<TenantKey>,
    is_suspended: bool,
    revoked: BTreeMap<String, u64>,
}

/// When and with which key a token was issued: by these the catalog can withdraw it.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct Issue {
    at_s: u64,
    key: [u8; 32],
}

#[derive(Debug, Clone)]
#[doc(hidden)]
pub struct Verified {
    pub grant: Arc<Grant>,
    pub issue: Issue,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions a verifier must understand; this one understands none.
    crit: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    sub: String,
    tid: String,
    exp: u64,
    iat: u64,
    nbf: Option<u64>,
    #[serde(rename = "jti")]
    _jti: Option<String>,
    perms: Vec<String>,
}

fn tenants_of(catalog: &Catalog) -> NameMap<TenantId, TenantAccess> {
    let entry = |tenant: &Tenant| {
        let policy = catalog.policy(tenant.id.as_str());
        let access = TenantAccess {
            keys: tenant.keys.clone(),
            is_suspended: policy.is_suspended,
            revoked: policy.revoked.clone(),
        };
        (tenant.id.clone(), access)
    };
    catalog.tenants().iter().map(entry).collect()
}

impl Verifier {
    /// A verifier with the keys of the catalog that remembers up to `max_remembered` tokens.
    pub fn new(catalog: &Catalog, max_remembered: usize) -> Self {
        Self {
            tenants: tenants_of(catalog),
            version: 0,
            streams_outlive_tokens: false,
            refusals: RefusalLog::default(),
            remembered: Remembered::new(max_remembered, MAX_REMEMBERED_BYTES),
            stats: VerifierStats::default(),
        }
    }

    #[doc(hidden)]
    pub fn with_streams_outliving_tokens(mut self, is_set: bool) -> Self {
        self.streams_outlive_tokens = is_set;
        self
    }

    /// Takes over the keys, revocations and suspensions of a new catalog. If they differ, tokens are verified again.
    pub fn replace_keys(&mut self, catalog: &Catalog) {
        let is_known = |tenant: &Tenant| {
            let policy = catalog.policy(tenant.id.as_str());
            self.tenants.get(&tenant.id).is_some_and(|known| {
                known.keys == tenant.keys
                    && known.is_suspended == policy.is_suspended
                    && known.revoked == policy.revoked
            })
        };
        if catalog.tenants().len() != self.tenants.len() || !catalog.tenants().iter().all(is_known)
        {
            self.tenants = tenants_of(catalog);
            self.version += 1;
            self.remembered.clear();
        }
    }

    #[doc(hidden)]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Checks `token` for a client that says it belongs to `tenant`, at `now_s` seconds since
    /// the epoch. A token that the catalog has revoked, or whose tenant is suspended, counts as expired.
    pub fn verify(
        &mut self,
        token: &str,
        tenant: &str,
        now_s: u64,
    ) -> Result<Arc<Grant>, AuthError> {
        match self.judge(token, tenant, |grant| grant.check_time(now_s)) {
            Ok(verified) => Ok(verified.grant),
            Err(Denial::Token(error)) => Err(error),
            Err(Denial::KeyRemoved | Denial::Revoked | Denial::Suspended) => {
                Err(AuthError::Expired)
            }
        }
    }

    /// Checks the token with which a client opens a stream.
    #[doc(hidden)]
    pub fn verify_stream(
        &mut self,
        token: &str,
        tenant: &str,
        now_s: u64,
    ) -> Result<Verified, Denial> {
        self.judge(token, tenant, |grant| match expiry_s(grant) <= now_s {
            true => Err(AuthError::Expired),
            false => grant.check_time(now_s),
        })
    }

    /// Checks the token of a request that another broker took on an open stream. It lasts a second longer than
    /// that stream, for the requests in flight.
    #[doc(hidden)]
    pub fn verify_forward(
        &mut self,
        token: &str,
        tenant: &str,
        now_s: u64,
    ) -> Result<Arc<Grant>, Denial> {
        let outlives = self.streams_outlive_tokens;
        let check_time = |grant: &Grant| match grant.check_time(now_s) {
            Err(AuthError::Expired) if outlives => Ok(()),
            verdict => verdict,
        };
        Ok(self.judge(token, tenant, check_time)?.grant)
    }

    /// The second since the epoch at which the streams that a token has opened end, if they do.
    #[doc(hidden)]
    pub fn stream_expiry_s(&self, grant: &Grant) -> Option<u64> {
        (!self.streams_outlive_tokens).then(|| expiry_s(grant))
    }

    /// Whether the catalog still accepts a token that has verified.
    #[doc(hidden)]
    pub fn check_standing(&self, grant: &Grant, issue: &Issue) -> Result<(), Denial> {
        let tenant = self.tenants.get(&grant.tenant);
        let has_key = |it: &&TenantAccess| it.keys.iter().any(|key| key.x == issue.key);
        let tenant = tenant.filter(has_key).ok_or(Denial::KeyRemoved)?;
        if tenant.is_suspended {
            return Err(Denial::Suspended);
        }
        match tenant.revoked.get(&grant.sub) {
            Some(issued_before) if issue.at_s < *issued_before => Err(Denial::Revoked),
            Some(_) | None => Ok(()),
        }
    }

    fn judge(
        &mut self,
        token: &str,
        tenant: &str,
        check_time: impl Fn(&Grant) -> Result<(), AuthError>,
    ) -> Result<Verified, Denial> {
        let verdict = self.recall_or_verify(token, tenant, check_time);
        if verdict.is_err() {
            self.stats.refused += 1;
        }
        verdict
    }

    fn recall_or_verify(
        &mut self,
        token: &str,
        tenant: &str,
        check_time: impl Fn(&Grant) -> Result<(), AuthError>,
    ) -> Result<Verified, Denial> {
        if let Some(verified) = self.remembered.get(token) {
            if verified.grant.tenant.as_str() != tenant {
                return Err(AuthError::WrongTenant.into());
            }
            if let Err(error) = check_time(&verified.grant) {
                self.remembered.remove(token);
                return Err(error.into());
            }
            self.stats.remembered += 1;
            return Ok(verified);
        }
        let verified = self.verify_uncached(token, tenant)?;
        check_time(&verified.grant)?;
        self.check_standing(&verified.grant, &verified.issue)?;
        self.stats.verified += 1;
        self.remembered.insert(token, verified.clone());
        Ok(verified)
    }

    fn verify_uncached(&self, token: &str, tenant: &str) -> Result<Verified, AuthError> {
        if token.len() > MAX_CREDENTIAL_BYTES {
            return Err(AuthError::TooLong);
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(AuthError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(AuthError::Malformed)?;
        let decode = |part: &str| {
            URL_SAFE_NO_PAD
                .decode(part)
                .map_err(|_| AuthError::Malformed)
        };
        let header = decode(header)?;
        let header: Header = serde_json::from_slice(&header).map_err(|_| AuthError::Malformed)?;
        if header.alg != "EdDSA" {
            return Err(AuthError::WrongAlgorithm);
        }
        if header.crit.is_some() {
            return Err(AuthError::Malformed);
        }
        let claims = decode(claims)?;
        let signature = decode(signature)?;
        let (tenant_id, access) = self
            .tenants
            .get_key_value(tenant)
            .ok_or(AuthError::UnknownTenant)?;
        let key = check_signature(
            &access.keys,
            header.kid.as_deref(),
            signed.as_bytes(),
            &signature,
        )?;
        let claims: Claims = serde_json::from_slice(&claims).map_err(|_| AuthError::BadClaims)?;
        let issue = Issue {
            at_s: claims.iat,
            key,
        };
        let grant = Arc::new(accept_claims(claims, tenant_id)?);
        Ok(Verified { grant, issue })
    }

    /// Counts since the start.
    pub fn stats(&self) -> VerifierStats {
        self.stats
    }

    /// Entries and bytes of remembered tokens, never above the bounds.
    pub fn remembered_size(&self) -> (usize, usize) {
        self.remembered.size()
    }
}

fn expiry_s(grant: &Grant) -> u64 {
    grant.exp.saturating_add(LEEWAY_S)
}

/// Returns the key that verifies. The key the token names comes first; an unknown or missing key id is no refusal.
fn check_signature(
    keys: &[TenantKey],
    kid: Option<&str>,
    signed: &[u8],
    signature: &[u8],
) -> Result<[u8; 32], AuthError> {
    let is_named = |key: &&TenantKey| kid == Some(key.kid.as_str());
    let named = keys.iter().filter(is_named);
    let others = keys.iter().filter(|key| !is_named(key));
    let verifies = |key: &&TenantKey| {
        let key = UnparsedPublicKey::new(&ED25519, key.x);
        key.verify(signed, signature).is_ok()
    };
    let found = named.chain(others).find(verifies);
    found.map(|key| key.x).ok_or(AuthError::BadSignature)
}

fn accept_claims(claims: Claims, tenant: &TenantId) -> Result<Grant, AuthError> {
    if claims.iss != ISSUER {
        return Err(AuthError::WrongIssuer);
    }
    if claims.aud != AUDIENCE {
        return Err(AuthError::WrongAudience);
    }
    if claims.tid != tenant.as_str() {
        return Err(AuthError::WrongTenant);
    }
    if claims.sub.is_empty() {
        return Err(AuthError::BadClaims);
    }
    let perms = claims.perms.iter().map(|text| Permission::parse(text));
    let perms: Result<Vec<Permission>, _> = perms.collect();
    Ok(Grant {
        tenant: tenant.clone(),
        sub: claims.sub,
        exp: claims.exp,
        nbf: claims.nbf,
        perms: perms.map_err(|_| AuthError::BadPermission)?,
    })
}
