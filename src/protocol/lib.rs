//! What a broker says and decides: names and limits, both wire formats, the catalog, tokens, and the state machines.
//!
//! Nothing here opens a socket or starts a thread, and the only files that it reads are those of a catalog.
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.
//!
//! # Example
//!
//! Find the shard of a record's key, in a stream of 12 shards.
//!
//! ```
//! use felix_uring_protocol::wire::routing::{shard_for_key, Routing};
//!
//! assert!(shard_for_key(Some(b"order-17"), 12, Routing::JumpHash) < 12);
//! // A record without a key goes to shard 0.
//! assert_eq!(shard_for_key(None, 12, Routing::JumpHash), 0);
//! ```

#![warn(missing_docs, unreachable_pub)]

/// Declares an enum with a fixed name beside each variant, and the method that returns that name.
#[doc(hidden)]
#[macro_export]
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
mod hash;
#[doc(hidden)]
pub mod home;
pub mod ids;
pub mod limits;
#[doc(hidden)]
#[allow(
    rustdoc::private_intra_doc_links,
    reason = "read with `--document-private-items`"
)]
pub mod machines;
mod permission;
#[doc(hidden)]
pub mod stall;
mod time;
pub mod tls_refusal;
pub mod units;
pub mod version;
pub mod wire;
