//! What brokers and clients say to each other: names, limits and both wire formats.
//!
//! Nothing here opens a socket or a file, or starts a thread.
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

#[allow(missing_docs, reason = "not part of the documented library")]
pub mod exit;
pub mod first_offsets;
pub mod hash;
pub mod home;
pub mod host_port;
pub mod ids;
pub mod limits;
pub mod permission;
#[allow(missing_docs, reason = "not part of the documented library")]
pub mod prometheus;
#[allow(missing_docs, reason = "not part of the documented library")]
pub mod stall;
pub mod text;
pub mod time;
pub mod tls_refusal;
pub mod units;
pub mod version;
pub mod wire;
