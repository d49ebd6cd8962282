//! Client tokens: checking, what they permit, and making them.
//!
//! Duty: decide whether a token is genuine and current ([`Verifier`]) and what its holder may
//! do ([`Grant`]).
//!
//! Not its duty: fetching keys (it only says when), remembering who is connected, telling
//! whether a stream exists.
//!
//! Invariants:
//! * The key decides the algorithm, and the catalog where keys come from; a token selects neither.
//! * A token is never logged: it travels as a [`Credential`], whose `Debug` hides it, and no
//!   error carries a part of it.
//! * A remembered token is compared in full and its times are checked at every use. A change to a tenant's
//!   keys, revocations or suspension forgets all of them.
//! * Memory for remembered tokens is bounded whatever clients send.

mod credential;
mod denial;
mod error;
mod grant;
#[doc(hidden)]
pub mod jwt;
#[doc(hidden)]
pub mod key_ring;
mod mint;
mod oidc;
mod refusals;
mod remembered;
mod tenant;
#[cfg(test)]
mod tests;
mod verify;

pub use credential::Credential;
#[doc(hidden)]
pub use denial::Denial;
pub use error::AuthError;
pub use felix_uring_protocol::permission::{Action, Pattern, Permission, PermissionError};
pub use grant::{Grant, Resource};
pub use mint::{MintError, MintRequest, SigningKey, mint};
#[doc(hidden)]
pub use refusals::Refused;
pub use verify::{Verifier, VerifierStats};
#[doc(hidden)]
pub use {
    oidc::{claim, is_unverified},
    tenant::{Issue, source_for},
    verify::Verified,
};

/// The issuer every token names.
pub const ISSUER: &str = "felix-auth";
/// The audience every token names.
pub const AUDIENCE: &str = "felix-broker";
/// How far clocks may disagree, in seconds.
pub const LEEWAY_S: u64 = 60;
