//! The claims of an OpenID Connect issuer's token, and the permissions that a tenant's rules give them.

use serde_json::Value;

use super::tenant::Accepted;
use super::{AuthError, Denial, Grant};
use crate::catalog::trust::{Issuer, Rule};
use crate::ids::TenantId;
use crate::permission::Right;

/// A claim by its name, or else by a path with dots, such as `realm_access.roles`.
fn claim<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims
        .get(name)
        .unwrap_or_else(|| name.split('.').fold(claims, |it, part| &it[part]))
}

/// Whether a claim is `wanted`, or a list with it.
fn has(claim: &Value, wanted: &str) -> bool {
    claim == wanted
        || claim
            .as_array()
            .is_some_and(|all| all.iter().any(|it| it == wanted))
}

fn seconds(claim: &Value) -> Result<Option<u64>, AuthError> {
    match claim {
        Value::Null => Ok(None),
        _ => Ok(Some(claim.as_f64().ok_or(AuthError::BadClaims)? as u64)),
    }
}

/// Judges the claims of a token that `issuer` has signed. Without `iat`, any revocation covers it.
pub(super) fn accept(
    issuer: &Issuer,
    claims: &[u8],
    tenant: &TenantId,
) -> Result<Accepted, Denial> {
    let claims: Value = serde_json::from_slice(claims).or(Err(AuthError::BadClaims))?;
    if !has(&claims["aud"], &issuer.audience) {
        return Err(AuthError::WrongAudience.into());
    }
    let sub = claim(&claims, &issuer.subject_claim)
        .as_str()
        .filter(|it| !it.is_empty());
    let (sub, exp) = sub
        .zip(seconds(&claims["exp"])?)
        .ok_or(Denial::MissingClaim)?;
    let groups = claim(&claims, &issuer.groups_claim);
    // Only scopes are a list in one string (RFC 8693). A group's name may have spaces.
    let scopes = groups
        .as_str()
        .filter(|_| matches!(&*issuer.groups_claim, "scope" | "scp"));
    let is_member = |group: &str| {
        has(groups, group) || scopes.is_some_and(|all| all.split(' ').any(|it| it == group))
    };
    let applies = |rule: &&Rule| {
        rule.subject
            .as_deref()
            .is_some_and(|it| it == "*" || it == sub)
            || rule.group.as_deref().is_some_and(is_member)
    };
    let granted = issuer
        .rules
        .iter()
        .filter(applies)
        .flat_map(|it| &it.permissions);
    let rights = Vec::from_iter(granted.filter_map(|text| Right::parse(text).ok()));
    if rights.is_empty() {
        return Err(Denial::NoRule);
    }
    let (perms, other_rights) = Right::split(rights);
    let grant = Grant {
        tenant: tenant.clone(),
        sub: sub.to_owned(),
        exp,
        nbf: seconds(&claims["nbf"])?,
        perms,
    };
    Ok(Accepted {
        grant,
        other_rights,
        issued_at_s: seconds(&claims["iat"])?.unwrap_or(0),
    })
}
