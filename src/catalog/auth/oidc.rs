//! The claims of an OpenID Connect issuer's token, and the permissions that a tenant's rules give them.

use felix_uring_protocol::ids::TenantId;
use felix_uring_protocol::permission::Permission;
use serde_json::Value;

use super::tenant::Accepted;
use super::{AuthError, Denial, Grant};
use crate::issuer_options::IssuerOptions;
use crate::trust::{Issuer, Rule};

/// A claim by its name, or else by a path such as `realm_access.roles`. The names along a path may have dots themselves,
/// as the first one of `kubernetes.io.namespace` has.
pub fn claim<'a>(claims: &'a Value, path: &str) -> &'a Value {
    let nested = path.match_indices('.').filter_map(|(dot, _)| {
        let parent = claims.get(&path[..dot])?;
        Some(claim(parent, &path[dot + 1..]))
    });
    let mut found = claims.get(path).into_iter().chain(nested);
    found.find(|value| !value.is_null()).unwrap_or(&Value::Null)
}

/// Whether the claim at `path` is marked as unverified, or is an e-mail address that is. Anybody may have entered it.
pub fn is_unverified(claims: &Value, path: &str) -> bool {
    // Cognito writes the mark as text.
    let denies = |mark: &Value| match mark {
        Value::Null => false,
        Value::String(text) => !text.eq_ignore_ascii_case("true"),
        _ => mark != true && mark != 1,
    };
    let both = claim(claims, path).as_str().zip(claims["email"].as_str());
    let is_email = path.ends_with("email")
        || both.is_some_and(|(value, email)| value.eq_ignore_ascii_case(email));
    denies(claim(claims, &format!("{path}_verified")))
        || is_email && denies(&claims["email_verified"])
}

/// The texts of a claim that is one text or a list.
fn texts<'a>(claims: &'a Value, path: &str) -> Vec<&'a str> {
    match claim(claims, path) {
        // Only scopes are a list in one string (RFC 8693). A group's name may have spaces.
        Value::String(scopes) if matches!(path, "scope" | "scp") => {
            scopes.split(' ').chain([scopes.as_str()]).collect()
        }
        Value::Array(list) => list.iter().filter_map(Value::as_str).collect(),
        other => other.as_str().into_iter().collect(),
    }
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
    options: &IssuerOptions,
    claims: &[u8],
    tenant: &TenantId,
) -> Result<Accepted, Denial> {
    let claims: Value = serde_json::from_slice(claims).or(Err(AuthError::BadClaims))?;
    if !texts(&claims, options.audience_claim()).contains(&issuer.audience.as_str()) {
        return Err(AuthError::WrongAudience.into());
    }
    let sub = claim(&claims, &issuer.subject_claim)
        .as_str()
        .filter(|sub| !sub.is_empty() && !is_unverified(&claims, &issuer.subject_claim));
    let (sub, exp) = sub
        .zip(seconds(&claims["exp"])?)
        .ok_or(Denial::MissingClaim)?;
    let mut groups = texts(&claims, &issuer.groups_claim);
    if is_unverified(&claims, &issuer.groups_claim) {
        groups.clear();
    }
    let is_member = |group: &str| groups.contains(&group);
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
    let perms = Vec::from_iter(granted.filter_map(|text| Permission::parse(text).ok()));
    if perms.is_empty() {
        return Err(Denial::NoRule);
    }
    let grant = Grant {
        tenant: tenant.clone(),
        sub: sub.to_owned(),
        exp,
        nbf: seconds(&claims["nbf"])?,
        perms,
    };
    Ok(Accepted {
        grant,
        issued_at_s: seconds(&claims["iat"])?.unwrap_or(0),
    })
}
