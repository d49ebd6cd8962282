//! Whose tokens one tenant accepts: those signed with its own keys, and those of its issuers.
//!
//! A tenant's own tokens follow narrower rules than a general JWT library's: whole-number times, `aud` as one string, no
//! algorithm but one, no duplicate claims.

use std::sync::Arc;

use serde::Deserialize;

use super::jwt::{algorithm, Jwt, Key};
use super::key_ring::KeyRing;
use super::{oidc, AuthError, Denial, Grant, Permission, Verified, AUDIENCE, ISSUER};
use crate::catalog::trust::{Issuer, KeySource, Trust};
use crate::catalog::{TenantKey, TenantPolicy};
use crate::ids::TenantId;

#[derive(Debug)]
pub(super) struct TenantAccess {
    listed: Vec<TenantKey>,
    policy: TenantPolicy,
    /// `listed`, and those from `jwks_url`.
    own_keys: Vec<Key>,
    /// For each issuer of the policy.
    issuer_keys: Vec<Arc<[Key]>>,
}

/// When, by whom and with which key a token was issued: by these the catalog can withdraw it.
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
    pub(super) fn new(listed: &[TenantKey], policy: &TenantPolicy, ring: &KeyRing) -> Self {
        let mut access = Self {
            listed: listed.to_vec(),
            policy: policy.clone(),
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
        self.issuer_keys = trust
            .issuers
            .iter()
            .map(|it| ring.keys(&it.source()))
            .collect();
    }

    /// Whether these keys and this policy accept the same tokens.
    pub(super) fn is_same(&self, listed: &[TenantKey], policy: &TenantPolicy) -> bool {
        let own = &self.policy;
        self.listed == listed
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
        source_for(&self.policy.trust, token)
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
        let mut candidates = keys
            .iter()
            .filter(|it| token.header.kid.is_none() || it.kid.is_empty() || it.is_named_by(token));
        let key = candidates
            .find(|it| it.verifies(token))
            .ok_or_else(|| self.unverified(token, keys))?;
        let (grant, at_s) = oidc::accept(issuer, &token.claims, tenant)?;
        let foreign = Foreign {
            issuer: issuer.url.clone(),
            algorithm,
            claims: token.claims.clone(),
        };
        let issue = Issue {
            at_s,
            key: key.fingerprint,
            foreign: Some(Arc::new(foreign)),
        };
        Ok(Verified {
            grant: Arc::new(grant),
            issue,
        })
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
        let key = keys(true).chain(keys(false)).find(|it| it.verifies(token));
        let key = key
            .ok_or_else(|| self.unverified(token, &self.own_keys))?
            .fingerprint;
        let claims: Claims = serde_json::from_slice(&token.claims).or(Err(AuthError::BadClaims))?;
        let issue = Issue {
            at_s: claims.iat,
            key,
            foreign: None,
        };
        Ok(Verified {
            grant: Arc::new(accept_claims(claims, tenant)?),
            issue,
        })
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
            let now = oidc::accept(issuer, &token.claims, &grant.tenant);
            if !now.is_ok_and(|(now, _)| {
                now.sub == grant.sub && grant.perms.iter().all(|it| now.perms.contains(it))
            }) {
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
