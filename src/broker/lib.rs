//! The part of felix-uring that handles records and makes decisions: codec, state machines, catalog, the event loop of
//! a core, and the simulator that runs them.
//!
//! Depend on `felix-uring`, which exports what is public of this crate under the same paths. What its documentation does not
//! show may change in any release.
//!
//! This is a package of its own so that a release build need not optimise the commands, the configuration and the
//! clients of etcd and HTTP, through which no record passes.
//!
//! # Example
//!
//! Find the shard of a record's key, in a stream of 12 shards.
//!
//! ```
//! use felix_uring_broker::wire::routing::{shard_for_key, Routing};
//!
//! assert!(shard_for_key(Some(b"order-17"), 12, Routing::JumpHash) < 12);
//! // A record without a key goes to shard 0.
//! assert_eq!(shard_for_key(None, 12, Routing::JumpHash), 0);
//! ```

#![warn(missing_docs, unreachable_pub)]
// Hooks that only the simulator reads.
#![cfg_attr(
    all(feature = "broker-only", not(feature = "sim")),
    allow(dead_code, unused_imports)
)]

/// Declares an enum with a fixed name beside each variant, and the method that returns that name.
macro_rules! named_enum {
    (
        $(#[$meta:meta])* $vis:vis enum $name:ident { $($(#[$attr:meta])* $variant:ident = $text:literal,)+ }
        $(#[$doc:meta])* $method_vis:vis const fn $method:ident;
    ) => {
        $(#[$meta])*
        $vis enum $name { $($(#[$attr])* $variant,)+ }

        impl $name {
            #[allow(dead_code, reason = "only some of the enums are enumerated")]
            const VARIANTS: [Self; [$($text),+].len()] = [$(Self::$variant),+];

            $(#[$doc])*
            $method_vis const fn $method(self) -> &'static str {
                match self { $(Self::$variant => $text,)+ }
            }
        }
    };
}

pub mod auth;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod catalog;
#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod dump;
#[doc(hidden)]
pub mod home;
pub mod ids;
pub mod limits;
#[doc(hidden)]
pub mod logging;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod proto;
#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
#[doc(hidden)]
pub mod shared;
#[cfg(any(feature = "sim", not(feature = "broker-only")))]
#[doc(hidden)]
pub mod sim;
mod time;
pub mod tls;
pub mod units;
pub mod version;
pub mod wire;

#[doc(hidden)]
pub use shared as admin;
