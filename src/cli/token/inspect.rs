//! `token inspect`: judges a token with a broker's own code, and says what a broker tells no client.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use felix_uring_catalog::auth::jwt::Jwt;
use felix_uring_catalog::auth::key_ring::KeyRing;
use felix_uring_catalog::auth::{
    AUDIENCE, AuthError, Credential, Denial, Grant, ISSUER, Verifier, claim, is_unverified,
    source_for,
};
use felix_uring_catalog::policy::format_time;
use felix_uring_catalog::trust::KeySource;
use felix_uring_catalog::{Catalog, CatalogFile};
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::config::EtcdArgs;
use felix_uring_server::logging::one_line;
use serde_json::{Value, json};

use crate::manage::restore::EtcdCatalog;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring token inspect --tenant t1 --catalog catalog.toml --token \"$TOKEN\"\n  \
    felix-uring token inspect --config /etc/felix-uring/broker.toml --token \"$TOKEN\"\n\n\
    The catalog may be a file or etcd. The status is 4 if the token is refused.";

#[derive(Debug, Args)]
pub(super) struct Inspect {
    /// The token
    #[arg(long, env = "FELIX_AUTH_TOKEN", hide_env_values = true, value_parser = felix_uring_server::program::parse_token)]
    token: Credential,
    /// The tenant that the client names [default: that of a tenant's own token]
    #[arg(long, value_parser = super::parse_tenant)]
    tenant: Option<String>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    catalog: EtcdArgs,
}

impl Inspect {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<Exit, CommandError> {
        let token =
            Jwt::parse(self.token.expose()).map_err(|why| CommandError::new(Exit::Refused, why))?;
        let claims: Value = serde_json::from_slice(&token.claims).unwrap_or_default();
        let own = claims["tid"].as_str().filter(|_| claims["iss"] == ISSUER);
        let tenant = self
            .tenant
            .as_deref()
            .or(own)
            .ok_or_else(|| CommandError::usage("the token names no tenant; add --tenant"))?;
        let catalog = self.load_catalog()?;
        let verdict = self.judge(&catalog, tenant, &token)?;
        let mut report = json!({ "accepted": verdict.is_ok(), "tenant": tenant, "alg": token.header.alg, "kid": token.header.kid, "claims": claims });
        let mut lines = vec![
            format!("algorithm {}, key id {}", report["alg"], report["kid"]),
            format!("claims {claims}"),
        ];
        match &verdict {
            Ok(grant) => {
                let permissions = Vec::from_iter(grant.perms.iter().map(ToString::to_string));
                lines.push(format!(
                    "accepted as {:?} of tenant {tenant} until {}, with",
                    grant.sub,
                    format_time(grant.exp)
                ));
                lines.extend(permissions.iter().map(|it| format!("  {it}")));
                (report["subject"], report["permissions"]) = (json!(grant.sub), json!(permissions));
            }
            Err(denial) => {
                let (reason, why) = explain(*denial, &catalog, tenant, &token, &claims);
                lines.push(format!("refused for tenant {tenant}: {why}"));
                (report["reason"], report["why"]) = (reason.into(), why.into());
            }
        }
        for line in if self.json {
            vec![report.to_string()]
        } else {
            lines
        } {
            writeln!(out, "{}", one_line(&line)).map_err(output_error)?;
        }
        Ok(verdict.map_or(Exit::Refused, |_| Exit::Done))
    }

    fn load_catalog(&self) -> Result<Arc<Catalog>, CommandError> {
        if let Some(path) = self.catalog.file() {
            return Ok(CatalogFile::load(&path)
                .map_err(CommandError::usage)?
                .catalog);
        }
        let (settings, _) = self.catalog.settings().map_err(|it| {
            CommandError::usage(format!("{it}\nfor this command it may also be a file"))
        })?;
        Ok(Arc::new(
            EtcdCatalog::connect(settings)?
                .view()?
                .catalog("etcd".into()),
        ))
    }

    fn judge(
        &self,
        catalog: &Catalog,
        tenant: &str,
        token: &Jwt,
    ) -> Result<Result<Arc<Grant>, Denial>, CommandError> {
        let ring = Arc::<KeyRing>::default();
        ring.on_catalog(catalog);
        let verify = || {
            let mut verifier = Verifier::new(catalog, 0).with_key_ring(Arc::clone(&ring));
            verifier
                .verify_stream(self.token.expose(), tenant, crate::now_s())
                .map(|verified| verified.grant)
        };
        if let (Err(Denial::FetchingKey), Some(source)) =
            (verify(), source_for(&catalog.policy(tenant).trust, token))
        {
            fetch_into(&ring, &source).map_err(|why| CommandError::new(Exit::Unreachable, format!("the keys cannot be fetched: {why}\nbrokers that have fetched them before go on with those")))?;
        }
        Ok(verify())
    }
}

fn fetch_into(ring: &KeyRing, source: &KeySource) -> Result<bool, Box<dyn std::error::Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(ring.on_fetched(
        runtime.block_on(felix_uring_server::key_fetch::fetch(source))?,
        Duration::ZERO,
    )?)
}

/// A short name for the cause, and a sentence.
fn explain(
    denial: Denial,
    catalog: &Catalog,
    tenant: &str,
    token: &Jwt,
    claims: &Value,
) -> (&'static str, String) {
    let trust = &catalog.policy(tenant).trust;
    let issuer = trust.issuers.iter().find(|it| claims["iss"] == it.url);
    if issuer.is_none() && claims["iss"] != ISSUER && denial != AuthError::UnknownTenant.into() {
        let trusted = Vec::from_iter(trust.issuers.iter().map(|it| &*it.url).chain([ISSUER]));
        return (
            AuthError::WrongIssuer.reason(),
            format!(
                "the issuer is {}, and the tenant trusts {trusted:?}",
                claims["iss"]
            ),
        );
    }
    let time = |claim: &str| format_time(claims[claim].as_f64().unwrap_or(0.0) as u64);
    let options = &catalog.policy(tenant).issuer_options;
    let audience_claim = issuer.map_or("aud", |issuer| options.of(&issuer.url).audience_claim());
    let why = match (denial, issuer) {
        (Denial::MissingClaim, _) if token.is_security_event() => {
            let why = "it announces a logout or another event, and is no access token";
            return ("no_access_token", why.to_owned());
        }
        (Denial::MissingClaim, Some(issuer)) if is_unverified(claims, &issuer.subject_claim) => {
            let subject = claim(claims, &issuer.subject_claim);
            return (
                "unverified_subject",
                format!("the issuer marks the subject {subject} as unverified"),
            );
        }
        (Denial::Token(AuthError::WrongAudience), _) => format!(
            "the audience is {}, and must be {:?} in the claim {audience_claim:?}",
            claim(claims, audience_claim),
            issuer.map_or(AUDIENCE, |it| &it.audience)
        ),
        (Denial::Token(AuthError::WrongAlgorithm), Some(it)) => {
            format!("the algorithm must be {}", it.algorithms.join(" or "))
        }
        (Denial::Token(AuthError::Expired), _) => format!("the token expired at {}", time("exp")),
        (Denial::Token(AuthError::NotYetValid), _) => {
            format!("the token is valid only from {}", time("nbf"))
        }
        (Denial::Token(error), _) => error.to_string(),
        (Denial::UnknownKey | Denial::FetchingKey, _) => {
            "the fetched key set has no usable key with the token's key id".to_owned()
        }
        (Denial::NoRule | Denial::MissingClaim, Some(it)) => format!(
            "{}; the subject is the claim {:?}, and the groups are {:?}",
            denial.client_text(),
            it.subject_claim,
            it.groups_claim
        ),
        _ => denial.client_text().to_owned(),
    };
    (denial.reason(), why)
}
