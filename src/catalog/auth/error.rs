//! Why a token is refused.

felix_uring_protocol::named_enum! {
    /// Why a token is refused. The broker counts and logs the variant; the client is told
    /// [`AuthError::client_text`], which does not say which tenants or keys exist.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
    pub enum AuthError {
        /// Longer than any credential may be.
        #[error("the token is too long")]
        TooLong = "too_long",
        /// Not three base64url parts with a JSON header and JSON claims.
        #[error("the token is not a compact JWT")]
        Malformed = "malformed",
        /// The header names another algorithm than EdDSA.
        #[error("the token is not signed with EdDSA")]
        WrongAlgorithm = "wrong_algorithm",
        /// The catalog has no such tenant.
        #[error("the tenant is unknown")]
        UnknownTenant = "unknown_tenant",
        /// No key of the tenant verifies the signature.
        #[error("no key of the tenant verifies the signature")]
        BadSignature = "bad_signature",
        /// A required claim is missing or has the wrong type.
        #[error("a required claim is missing or has the wrong type")]
        BadClaims = "bad_claims",
        /// `iss` is not [`super::ISSUER`].
        #[error("the issuer is not felix-auth")]
        WrongIssuer = "wrong_issuer",
        /// `aud` is not [`super::AUDIENCE`].
        #[error("the audience is not felix-broker")]
        WrongAudience = "wrong_audience",
        /// `tid` is not the tenant the client named.
        #[error("the token is for another tenant")]
        WrongTenant = "wrong_tenant",
        /// `exp` is past.
        #[error("the token has expired")]
        Expired = "expired",
        /// `nbf` is to come.
        #[error("the token is not valid yet")]
        NotYetValid = "not_yet_valid",
        /// A permission has no colon or an action nobody knows.
        #[error("a permission in the token cannot be read")]
        BadPermission = "bad_permission",
    }
    /// A short name for a counter's label.
    pub const fn reason;
}

impl AuthError {
    /// All of them, for counters.
    pub const ALL: [Self; 12] = Self::VARIANTS;

    /// What the client may know. Of what is decided before the signature has been verified
    /// only the length is told apart, so nobody can probe for tenants; the rest tells holders of a
    /// genuine token what is wrong with it.
    pub fn client_text(self) -> &'static str {
        match self {
            Self::TooLong => "the token is longer than 16 KiB: use fewer permissions, or wildcards",
            Self::Malformed | Self::WrongAlgorithm | Self::UnknownTenant | Self::BadSignature => {
                "the token does not verify"
            }
            Self::BadClaims => {
                "a claim of the token is missing or has the wrong type: aud must be one string, not a list, and times whole numbers"
            }
            Self::WrongIssuer => "the token is from another issuer",
            Self::WrongAudience => "the token is for another audience",
            Self::WrongTenant => "the token is for another tenant",
            Self::Expired => "the token has expired",
            Self::NotYetValid => "the token is not valid yet",
            Self::BadPermission => "the token has a permission that cannot be read",
        }
    }
}
