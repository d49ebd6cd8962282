//! Why a token gives no access, or no longer does.

use super::error::AuthError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum Denial {
    Token(AuthError),
    /// The key that verified it has left the catalog, alone or with its tenant.
    KeyRemoved,
    Revoked,
    Suspended,
    /// Its key is not among those that were fetched, and no fetch is allowed yet.
    UnknownKey,
    /// The same while a fetch is due or in flight.
    FetchingKey,
    /// It is no access token with an expiry and a verified subject.
    MissingClaim,
    NoRule,
    RulesChanged,
}

impl From<AuthError> for Denial {
    fn from(error: AuthError) -> Self {
        Self::Token(error)
    }
}

impl Denial {
    /// Only the holder of a genuine token learns more than that it does not verify.
    #[doc(hidden)]
    pub fn client_text(self) -> &'static str {
        match self {
            Self::Token(error) => error.client_text(),
            Self::UnknownKey | Self::FetchingKey => AuthError::BadSignature.client_text(),
            Self::MissingClaim => {
                "the token lacks exp or a subject, names an unverified e-mail address, or is a logout token"
            }
            Self::NoRule => "no rule of the tenant names the token's subject or one of its groups",
            Self::RulesChanged => "the tenant's rules have taken a permission away; connect again",
            Self::KeyRemoved => "the key that signed the token was removed; get a new token",
            Self::Revoked => "the token was revoked; get a new token",
            Self::Suspended => "the tenant is suspended; ask the operator of the cluster",
        }
    }

    /// A short name for the log.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Token(error) => error.reason(),
            Self::UnknownKey | Self::FetchingKey => "unknown_key",
            Self::MissingClaim => "missing_claim",
            Self::NoRule => "no_rule",
            Self::RulesChanged => "rules_changed",
            Self::KeyRemoved => "key_removed",
            Self::Revoked => "revoked",
            Self::Suspended => "suspended",
        }
    }
}
