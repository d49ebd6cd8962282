//! One JSON Web Key that can verify tokens, from a fetched key set or from the catalog.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::digest::{SHA256, digest};
use serde_json::Value;

/// RFC 9864 gives EdDSA on this curve a second name.
pub(crate) fn algorithm(name: &str) -> &str {
    if name == "Ed25519" { "EdDSA" } else { name }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Material {
    Ed25519(Vec<u8>),
    /// The uncompressed point.
    P256(Vec<u8>),
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
}

impl Material {
    /// `None` for a key that is malformed, for another algorithm or for encryption.
    pub(crate) fn of_jwk(jwk: &Value) -> Option<Self> {
        let bytes = |name: &str| {
            let text = jwk[name].as_str()?.trim_end_matches('=');
            BASE64_URL_SAFE_NO_PAD.decode(text).ok()
        };
        let coordinate = |name| bytes(name).filter(|bytes| bytes.len() == 32);
        // Some issuers write a sign byte before the modulus.
        let number = |name| {
            let digits = bytes(name)?.into_iter().skip_while(|byte| *byte == 0);
            Some(Vec::from_iter(digits))
        };
        let material = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("OKP", Some("Ed25519")) => Self::Ed25519(coordinate("x")?),
            ("EC", Some("P-256")) => {
                Self::P256([vec![4], coordinate("x")?, coordinate("y")?].concat())
            }
            ("RSA", _) => Self::Rsa {
                n: number("n").filter(|modulus| (256..=1024).contains(&modulus.len()))?,
                e: number("e")?,
            },
            _ => return None,
        };
        let signs = jwk["use"].as_str().is_none_or(|usage| usage == "sig");
        let named = jwk["alg"].as_str().map(algorithm);
        (signs && named.is_none_or(|name| name == material.algorithm())).then_some(material)
    }

    pub(crate) fn algorithm(&self) -> &'static str {
        match self {
            Self::Ed25519(_) => "EdDSA",
            Self::P256(_) => "ES256",
            Self::Rsa { .. } => "RS256",
        }
    }

    /// The same for the same key under any id.
    pub(crate) fn fingerprint(&self) -> [u8; 32] {
        let (Self::Ed25519(bytes) | Self::P256(bytes) | Self::Rsa { n: bytes, .. }) = self;
        let mut fingerprint = [0; 32];
        fingerprint.copy_from_slice(digest(&SHA256, bytes).as_ref());
        fingerprint
    }
}
