//! Checking tokens on one core, and remembering those that have verified.

use std::sync::Arc;

use felix_uring_protocol::ids::TenantId;

use super::LEEWAY_S;
use super::denial::Denial;
use super::error::AuthError;
use super::grant::Grant;
use super::jwt::Jwt;
use super::key_ring::KeyRing;
use super::refusals::RefusalLog;
use super::remembered::Remembered;
use super::tenant::{Issue, TenantAccess};
use crate::{Catalog, NameMap, Tenant};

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
    ring: Arc<KeyRing>,
    ring_version: u64,
    lacked_key: bool,
    remembered: Remembered,
    stats: VerifierStats,
    #[doc(hidden)]
    pub refusals: RefusalLog,
}

#[derive(Debug, Clone)]
#[doc(hidden)]
pub struct Verified {
    pub grant: Arc<Grant>,
    pub issue: Issue,
}

fn tenants_of(catalog: &Catalog, ring: &KeyRing) -> NameMap<TenantId, TenantAccess> {
    let entry = |tenant: &Tenant| {
        let access = TenantAccess::new(catalog, tenant, ring);
        (tenant.id.clone(), access)
    };
    catalog.tenants().iter().map(entry).collect()
}

impl Verifier {
    /// A verifier with the keys of the catalog that remembers up to `max_remembered` tokens.
    pub fn new(catalog: &Catalog, max_remembered: usize) -> Self {
        let ring = Arc::default();
        Self {
            tenants: tenants_of(catalog, &ring),
            ring,
            ring_version: 0,
            lacked_key: false,
            version: 0,
            streams_outlive_tokens: false,
            refusals: RefusalLog::default(),
            remembered: Remembered::new(max_remembered),
            stats: VerifierStats::default(),
        }
    }

    #[doc(hidden)]
    pub fn with_streams_outliving_tokens(mut self, is_set: bool) -> Self {
        self.streams_outlive_tokens = is_set;
        self
    }

    /// Also uses the keys that have been fetched.
    #[doc(hidden)]
    pub fn with_key_ring(mut self, ring: Arc<KeyRing>) -> Self {
        self.ring = ring;
        self.load_fetched_keys();
        self
    }

    /// Takes over the keys of the ring, if they have changed.
    #[doc(hidden)]
    #[inline]
    pub fn load_fetched_keys(&mut self) {
        let version = self.ring.version();
        if std::mem::replace(&mut self.ring_version, version) != version {
            self.tenants
                .values_mut()
                .for_each(|it| it.load_keys(&self.ring));
            self.version += 1;
            self.remembered.clear();
        }
    }

    /// Whether the last token was refused for a key that a fetch may yet bring.
    #[doc(hidden)]
    pub fn lacked_key(&self) -> bool {
        self.lacked_key
    }

    /// Takes over the keys, revocations and suspensions of a new catalog. If they differ, tokens are verified again.
    pub fn replace_keys(&mut self, catalog: &Catalog) {
        let is_known = |tenant: &Tenant| {
            self.tenants
                .get(&tenant.id)
                .is_some_and(|known| known.is_same(catalog, tenant))
        };
        if catalog.tenants().len() != self.tenants.len() || !catalog.tenants().iter().all(is_known)
        {
            self.tenants = tenants_of(catalog, &self.ring);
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
            Err(Denial::UnknownKey | Denial::FetchingKey) => Err(AuthError::BadSignature),
            Err(Denial::MissingClaim | Denial::NoRule) => Err(AuthError::BadClaims),
            Err(
                Denial::KeyRemoved | Denial::RulesChanged | Denial::Revoked | Denial::Suspended,
            ) => Err(AuthError::Expired),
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
        tenant
            .ok_or(Denial::KeyRemoved)?
            .check_standing(grant, issue)
    }

    fn judge(
        &mut self,
        token: &str,
        tenant: &str,
        check_time: impl Fn(&Grant) -> Result<(), AuthError>,
    ) -> Result<Verified, Denial> {
        let verdict = self.recall_or_verify(token, tenant, check_time);
        self.lacked_key = matches!(verdict, Err(Denial::UnknownKey | Denial::FetchingKey));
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
        // Several tenants may trust the issuer of one token, each by its own rules.
        let known = self
            .remembered
            .get(token)
            .filter(|it| !it.issue.is_foreign() || it.grant.tenant.as_str() == tenant);
        if let Some(verified) = known {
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

    fn verify_uncached(&self, token: &str, tenant: &str) -> Result<Verified, Denial> {
        let token = Jwt::parse(token)?;
        let (id, access) = self
            .tenants
            .get_key_value(tenant)
            .ok_or(AuthError::UnknownTenant)?;
        let is_coming =
            |source| self.ring.want(&source) || self.ring.version() != self.ring_version;
        match access.verify(&token, id) {
            Err(Denial::UnknownKey) if access.source_for(&token).is_some_and(is_coming) => {
                Err(Denial::FetchingKey)
            }
            verdict => verdict,
        }
    }

    /// Counts since the start.
    pub fn stats(&self) -> VerifierStats {
        self.stats
    }

    /// The number of remembered tokens, never above the bound, and their bytes.
    pub fn remembered_size(&self) -> (usize, usize) {
        self.remembered.size()
    }
}

fn expiry_s(grant: &Grant) -> u64 {
    grant.exp.saturating_add(LEEWAY_S)
}
