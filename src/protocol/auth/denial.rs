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
}

impl From<AuthError> for Denial {
    fn from(error: AuthError) -> Self {
        Self::Token(error)
    }
}

impl Denial {
    /// All but [`Self::Token`] are told only to the holder of a genuine token.
    #[doc(hidden)]
    pub fn client_text(self) -> &'static str {
        match self {
            Self::Token(error) => error.client_text(),
            Self::KeyRemoved => "the key that signed the token was removed; get a new token",
            Self::Revoked => "the token was revoked; get a new token",
            Self::Suspended => "the tenant is suspended; ask the operator of the cluster",
        }
    }

    /// A short name for the log.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Token(error) => error.reason(),
            Self::KeyRemoved => "key_removed",
            Self::Revoked => "revoked",
            Self::Suspended => "suspended",
        }
    }
}
