//! The parts of a compact JWT, and the keys of a fetched JSON Web Key Set that can verify one.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use felix_uring_protocol::limits::MAX_CREDENTIAL_BYTES;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

use super::AuthError;
use crate::TenantKey;
use crate::jwk::{Material, algorithm};

/// Nothing else is read of it, least of all a key or its address.
#[derive(Deserialize)]
pub struct Header {
    pub alg: String,
    pub kid: Option<String>,
    #[serde(default)]
    typ: Value,
    /// Extensions a verifier must understand; this one understands none.
    crit: Option<serde::de::IgnoredAny>,
}

/// A token that is not verified yet.
pub struct Jwt<'a> {
    pub header: Header,
    pub claims: Vec<u8>,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    pub fn parse(token: &'a str) -> Result<Self, AuthError> {
        if token.len() > MAX_CREDENTIAL_BYTES {
            return Err(AuthError::TooLong);
        }
        let (signed, signature) = token.rsplit_once('.').ok_or(AuthError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(AuthError::Malformed)?;
        let decode = |part| URL_SAFE_NO_PAD.decode(part).or(Err(AuthError::Malformed));
        let header = serde_json::from_slice::<Header>(&decode(header)?).ok();
        let header = header
            .filter(|it| it.crit.is_none())
            .ok_or(AuthError::Malformed)?;
        Ok(Self {
            header,
            claims: decode(claims)?,
            signed,
            signature: decode(signature)?,
        })
    }

    /// Whether it announces a logout or another security event (RFC 8417). Issuers sign those with the key, audience
    /// and subject of access tokens, and not all give them a type.
    pub fn is_security_event(&self) -> bool {
        let claims: Value = serde_json::from_slice(&self.claims).unwrap_or_default();
        let is_event_type = |kind: &Value| {
            let kind = kind.as_str().unwrap_or_default().to_ascii_lowercase();
            matches!(
                kind.trim_start_matches("application/"),
                "logout+jwt" | "secevent+jwt" | "logout"
            )
        };
        // Events are named by URIs, which tells them from an application's own claim of that name.
        let events = claims["events"].as_object();
        is_event_type(&self.header.typ)
            || is_event_type(&claims["typ"])
            || events.is_some_and(|events| events.keys().any(|name| name.contains(':')))
    }

    /// Who the token says has issued it.
    pub fn issuer(&self) -> Option<String> {
        #[derive(Deserialize)]
        struct Claims {
            iss: String,
        }
        Some(serde_json::from_slice::<Claims>(&self.claims).ok()?.iss)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    pub kid: String,
    /// The same for the same key under any id.
    pub(super) fingerprint: [u8; 32],
    material: Material,
}

impl From<&TenantKey> for Key {
    fn from(key: &TenantKey) -> Self {
        Self::new(&key.kid, Material::Ed25519(key.x.into()))
    }
}

impl Key {
    fn new(kid: &str, material: Material) -> Self {
        Self {
            kid: kid.to_owned(),
            fingerprint: material.fingerprint(),
            material,
        }
    }

    pub(super) fn of_jwk(jwk: &Value) -> Option<Self> {
        let kid = jwk["kid"].as_str().unwrap_or_default();
        Some(Self::new(kid, Material::of_jwk(jwk)?))
    }

    /// The keys of a key set, without those for other algorithms or for encryption. There may be none: such a set
    /// still says that all earlier keys are withdrawn.
    pub fn of_set(set: &Value) -> Result<Vec<Self>, String> {
        match set.get("keys") {
            Some(Value::Array(listed)) => Ok(listed.iter().filter_map(Self::of_jwk).collect()),
            // Programs in Go write an empty list so.
            Some(Value::Null) => Ok(Vec::new()),
            Some(_) | None => Err("the answer is no JSON Web Key Set".to_owned()),
        }
    }

    pub(super) fn algorithm(&self) -> &'static str {
        self.material.algorithm()
    }

    pub(super) fn is_named_by(&self, token: &Jwt) -> bool {
        token.header.kid.as_ref() == Some(&self.kid)
    }

    pub(super) fn verifies(&self, token: &Jwt) -> bool {
        let (signed, proof) = (token.signed.as_bytes(), &token.signature[..]);
        algorithm(&token.header.alg) == self.algorithm()
            && match &self.material {
                Material::Ed25519(x) => {
                    UnparsedPublicKey::new(&signature::ED25519, x).verify(signed, proof)
                }
                Material::P256(point) => {
                    UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point)
                        .verify(signed, proof)
                }
                Material::Rsa { n, e } => RsaPublicKeyComponents { n, e }.verify(
                    &signature::RSA_PKCS1_2048_8192_SHA256,
                    signed,
                    proof,
                ),
            }
            .is_ok()
    }
}
