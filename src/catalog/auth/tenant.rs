//! Whose tokens one tenant accepts: those signed with its own keys, and those of its issuers.
//!
//! A tenant's own tokens follow narrower rules than a general JWT library's: whole-number times, `aud` as one string, no
//! algorithm but one, no duplicate claims.

use std::sync::Arc;

use felix_uring_protocol::ids::TenantId;
use felix_uring_protocol::permission::Permission;
use serde::Deserialize;

use super::jwt::{Jwt, Key};
use super::key_ring::KeyRing;
use super::{AUDIENCE, AuthError, Denial, Grant, ISSUER, Verified, oidc};
use crate::jwk::algorithm;
use crate::trust::{Issuer, KeySource, Trust};
use crate::{Catalog, Tenant, TenantKey, TenantPolicy};

/// Bounds the work for a token that names no key, however many keys a fetched set has.
const MAX_TRIED_KEYS: usize = 48;

#[derive(Debug)]
pub(super) struct TenantAccess {
    listed: Vec<TenantKey>,
    policy: TenantPolicy,
    /// `listed`, and those from `jwks_url`.
    own_keys: Vec<Key>,
    /// For each issuer of the policy.
    issuer_keys: Vec<Arc<[Key]>>,
}

/// What a token says beyond its [`Grant`]: when, by whom and with which key it was issued. By those the catalog can
/// withdraw it.
#[derive(Debug, Clone)]
#[doc(hidden)]
pub struct Issue {
    at_s: u64,
    key: [u8; 32],
    foreign: Option<Arc<Foreign>>,
}

impl Issue {
    pub(super) fn is_foreign(&self) -> bool {
        self.foreign.is_some()
    }
}

/// The claims of a token, once its tenant has accepted them.
pub(super) struct Accepted {
    pub grant: Grant,
    pub issued_at_s: u64,
}

impl Accepted {
    fn into_verified(self, key: [u8; 32], foreign: Option<Foreign>) -> Verified {
        let issue = Issue {
            at_s: self.issued_at_s,
            key,
            foreign: foreign.map(Arc::new),
        };
        Verified {
            grant: Arc::new(self.grant),
            issue,
        }
    }

    /// Whether these claims give the same subject all that it was given earlier.
    fn includes(&self, grant: &Grant) -> bool {
        self.grant.sub == grant.sub
            && grant
                .perms
                .iter()
                .all(|permission| self.grant.perms.contains(permission))
    }
}

/// What is kept of an issuer's token, to judge it again by new rules.
#[derive(Debug)]
struct Foreign {
    issuer: String,
    algorithm: String,
    claims: Vec<u8>,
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

impl TenantAccess {
    pub(super) fn new(catalog: &Catalog, tenant: &Tenant, ring: &KeyRing) -> Self {
        let mut access = Self {
            listed: tenant.keys.clone(),
            policy: catalog.policy(tenant.id.as_str()).clone(),
            own_keys: Vec::new(),
            issuer_keys: Vec::new(),
        };
        access.load_keys(ring);
        access
    }

    pub(super) fn load_keys(&mut self, ring: &KeyRing) {
        let trust = &self.policy.trust;
        let fetched = trust
            .own_source()
            .map(|it| ring.keys(&it))
            .unwrap_or_default();
        self.own_keys = self
            .listed
            .iter()
            .map(Key::from)
            .chain(fetched.iter().cloned())
            .collect();
        let keys_of = |issuer: &Issuer| {
            let options = self.policy.issuer_options.of(&issuer.url);
            if options.fetches_keys() {
                ring.keys(&issuer.source())
            } else {
                options.keys.iter().filter_map(Key::of_jwk).collect()
            }
        };
        self.issuer_keys = trust.issuers.iter().map(keys_of).collect();
    }

    /// Whether the tenant accepts the same tokens by this catalog.
    pub(super) fn is_same(&self, catalog: &Catalog, tenant: &Tenant) -> bool {
        let own = &self.policy;
        let policy = catalog.policy(tenant.id.as_str());
        self.listed == tenant.keys
            && own.issuer_options == policy.issuer_options
            && own.is_suspended == policy.is_suspended
            && own.revoked == policy.revoked
            && own.trust == policy.trust
    }

    fn issuer(&self, url: &str) -> Option<(&Issuer, &Arc<[Key]>)> {
        self.policy
            .trust
            .issuers
            .iter()
            .zip(&self.issuer_keys)
            .find(|it| it.0.url == url)
    }

    /// Where the key of this token would be fetched.
    pub(super) fn source_for(&self, token: &Jwt) -> Option<KeySource> {
        let options = self.policy.issuer_options.of(&token.issuer()?);
        source_for(&self.policy.trust, token).filter(|_| options.fetches_keys())
    }

    /// Checks everything but times and standing.
    pub(super) fn verify(&self, token: &Jwt, tenant: &TenantId) -> Result<Verified, Denial> {
        let named = self.issuer_keys.first().and_then(|_| token.issuer());
        let Some((issuer, keys)) = named.and_then(|it| self.issuer(&it)) else {
            return self.verify_own(token, tenant);
        };
        let algorithm = algorithm(&token.header.alg).to_owned();
        if !issuer.algorithms.contains(&algorithm) {
            return Err(AuthError::WrongAlgorithm.into());
        }
        let candidates = keys
            .iter()
            .filter(|it| token.header.kid.is_none() || it.kid.is_empty() || it.is_named_by(token));
        let key = candidates
            .take(MAX_TRIED_KEYS)
            .find(|it| it.verifies(token))
            .ok_or_else(|| self.unverified(token, keys))?;
        if token.is_security_event() {
            return Err(Denial::MissingClaim);
        }
        let accepted = oidc::accept(
            issuer,
            self.policy.issuer_options.of(&issuer.url),
            &token.claims,
            tenant,
        )?;
        let foreign = Foreign {
            issuer: issuer.url.clone(),
            algorithm,
            claims: token.claims.clone(),
        };
        Ok(accepted.into_verified(key.fingerprint, Some(foreign)))
    }

    /// The key that the token names comes first; an unknown or missing key id is no refusal.
    fn verify_own(&self, token: &Jwt, tenant: &TenantId) -> Result<Verified, Denial> {
        if token.header.alg != "EdDSA" {
            return Err(AuthError::WrongAlgorithm.into());
        }
        let keys = |is_named| {
            self.own_keys
                .iter()
                .filter(move |it| it.is_named_by(token) == is_named)
        };
        let key = keys(true)
            .chain(keys(false))
            .take(MAX_TRIED_KEYS)
            .find(|it| it.verifies(token));
        let key = key
            .ok_or_else(|| self.unverified(token, &self.own_keys))?
            .fingerprint;
        let claims: Claims = serde_json::from_slice(&token.claims).or(Err(AuthError::BadClaims))?;
        Ok(accept_claims(claims, tenant)?.into_verified(key, None))
    }

    fn unverified(&self, token: &Jwt, keys: &[Key]) -> Denial {
        match keys.iter().any(|it| it.is_named_by(token)) || self.source_for(token).is_none() {
            true => AuthError::BadSignature.into(),
            false => Denial::UnknownKey,
        }
    }

    /// Whether the tenant still accepts a token that has verified.
    pub(super) fn check_standing(&self, grant: &Grant, issue: &Issue) -> Result<(), Denial> {
        let mut keys = &self.own_keys[..];
        if let Some(token) = &issue.foreign {
            let found = self
                .issuer(&token.issuer)
                .filter(|it| it.0.algorithms.contains(&token.algorithm));
            let (issuer, issuer_keys) = found.ok_or(Denial::KeyRemoved)?;
            let options = self.policy.issuer_options.of(&issuer.url);
            let now = oidc::accept(issuer, options, &token.claims, &grant.tenant);
            if !now.is_ok_and(|now| now.includes(grant)) {
                return Err(Denial::RulesChanged);
            }
            keys = issuer_keys;
        }
        if keys.iter().all(|it| it.fingerprint != issue.key) {
            return Err(Denial::KeyRemoved);
        }
        if self.policy.is_suspended {
            return Err(Denial::Suspended);
        }
        match self.policy.revoked.get(&grant.sub) {
            Some(issued_before) if issue.at_s < *issued_before => Err(Denial::Revoked),
            Some(_) | None => Ok(()),
        }
    }
}

/// Which of the places that a tenant trusts has the key of this token.
#[doc(hidden)]
pub fn source_for(trust: &Trust, token: &Jwt) -> Option<KeySource> {
    match token.issuer()? {
        own if own == ISSUER => trust.own_source(),
        url => trust
            .issuers
            .iter()
            .find(|it| it.url == url)
            .map(Issuer::source),
    }
}

fn accept_claims(claims: Claims, tenant: &TenantId) -> Result<Accepted, AuthError> {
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
    let perms: Result<_, _> = claims
        .perms
        .iter()
        .map(|text| Permission::parse(text))
        .collect();
    let grant = Grant {
        tenant: tenant.clone(),
        sub: claims.sub,
        exp: claims.exp,
        nbf: claims.nbf,
        perms: perms.or(Err(AuthError::BadPermission))?,
    };
    Ok(Accepted {
        grant,
        issued_at_s: claims.iat,
    })
}
