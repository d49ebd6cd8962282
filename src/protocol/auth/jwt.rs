//! The parts of a compact JWT, and the keys of a fetched JSON Web Key Set that can verify one.

use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use base64::Engine;
use ring::digest::{digest, SHA256};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

use super::AuthError;
use crate::catalog::TenantKey;
use crate::limits::MAX_CREDENTIAL_BYTES;

/// A token without a key id is checked against every key.
const MAX_KEYS: usize = 32;

/// Nothing else is read of it, least of all a key or its address.
#[derive(Deserialize)]
pub struct Header {
    pub alg: String,
    pub kid: Option<String>,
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

    /// Who the token says has issued it.
    pub fn issuer(&self) -> Option<String> {
        #[derive(Deserialize)]
        struct Claims {
            iss: String,
        }
        Some(serde_json::from_slice::<Claims>(&self.claims).ok()?.iss)
    }
}

/// RFC 9864 gives EdDSA on this curve a second name.
pub(super) fn algorithm(name: &str) -> &str {
    if name == "Ed25519" {
        "EdDSA"
    } else {
        name
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Material {
    Ed25519(Vec<u8>),
    /// The uncompressed point.
    P256(Vec<u8>),
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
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
        let (Material::Ed25519(bytes) | Material::P256(bytes) | Material::Rsa { n: bytes, .. }) =
            &material;
        let mut fingerprint = [0; 32];
        fingerprint.copy_from_slice(digest(&SHA256, bytes).as_ref());
        Self {
            kid: kid.to_owned(),
            fingerprint,
            material,
        }
    }

    fn of_jwk(jwk: &Value) -> Option<Self> {
        let bytes = |name: &str| {
            URL_SAFE_NO_PAD
                .decode(jwk[name].as_str()?.trim_end_matches('='))
                .ok()
        };
        let coordinate = |name| bytes(name).filter(|it| it.len() == 32);
        // Some issuers write a sign byte before the modulus.
        let number = |name| {
            Some(Vec::from_iter(
                bytes(name)?.into_iter().skip_while(|it| *it == 0),
            ))
        };
        let material = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("OKP", Some("Ed25519")) => Material::Ed25519(coordinate("x")?),
            ("EC", Some("P-256")) => {
                Material::P256([vec![4], coordinate("x")?, coordinate("y")?].concat())
            }
            ("RSA", _) => Material::Rsa {
                n: number("n").filter(|it| (256..=1024).contains(&it.len()))?,
                e: number("e")?,
            },
            _ => return None,
        };
        let key = Self::new(jwk["kid"].as_str().unwrap_or_default(), material);
        let signs = jwk["use"].as_str().is_none_or(|it| it == "sig");
        (signs
            && jwk["alg"]
                .as_str()
                .is_none_or(|it| algorithm(it) == key.algorithm()))
        .then_some(key)
    }

    /// The keys of a key set, without those for other algorithms or for encryption.
    pub fn of_set(set: &Value) -> Result<Vec<Self>, String> {
        let listed = set["keys"]
            .as_array()
            .ok_or("the answer is no JSON Web Key Set")?;
        let keys = Vec::from_iter(listed.iter().filter_map(Self::of_jwk));
        match keys.len() {
            1..=MAX_KEYS => Ok(keys),
            count => Err(format!(
                "the key set has {count} keys for RS256, ES256 or EdDSA, and needs 1 to {MAX_KEYS}"
            )),
        }
    }

    fn algorithm(&self) -> &'static str {
        match self.material {
            Material::Ed25519(_) => "EdDSA",
            Material::P256(_) => "ES256",
            Material::Rsa { .. } => "RS256",
        }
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
