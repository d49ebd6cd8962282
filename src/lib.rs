//! felix-uring: a thread-per-core io_uring broker that speaks Felix's broker-to-broker protocol.
//!
//! Most users want the `felix-uring` program. The library serves tools that work with a cluster:
//!
//! * [`wire`] encodes and decodes the frames of both protocols.
//! * [`catalog`] parses a catalog and finds the brokers of a shard.
//! * [`auth`] and [`tls`] create and verify tokens and certificates.
//! * [`ids`] and [`limits`] have the validated names and the bounds that those modules share.
//!
//! The broker's internals are in packages of their own, which `docs/internals/architecture.md` describes.
//!
//! # Example
//!
//! Encode a broker-to-broker message, and decode it as its receiver does.
//!
//! ```
//! use felix_uring::ids::CorrelationId;
//! use felix_uring::wire::internal::{decode_body, encode, FrameReader, Hello, Message, ReadEvent, Text};
//!
//! let hello = Message::Hello(Hello {
//!     correlation: CorrelationId(0),
//!     node_id: Text::shortened("broker-1"),
//! });
//! let mut reader = FrameReader::new();
//! reader.push(encode(&hello).unwrap());
//!
//! let Some(ReadEvent::Frame { kind, body }) = reader.next() else {
//!     panic!("a whole frame was pushed");
//! };
//! assert_eq!(decode_body(kind, body).unwrap(), hello);
//! ```

#![warn(missing_docs, unreachable_pub)]

#[doc(inline)]
pub use felix_uring_catalog::auth;
#[doc(inline)]
pub use felix_uring_protocol::{ids, limits, units, version, wire};
#[doc(inline)]
pub use felix_uring_server::tls;

#[doc(hidden)]
pub mod cli {
    //! The commands, for a program that embeds them.

    use std::ffi::OsString;
    use std::process::ExitCode;

    pub use felix_uring_cli::Cli;
    pub use felix_uring_protocol::exit::{CommandError, Exit};

    /// Runs the program with these arguments, the first being its own name.
    pub fn run<I, T>(args: I) -> ExitCode
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString> + Clone,
    {
        Cli::run(args.into_iter().map(Into::into).collect())
    }
}

pub mod catalog {
    //! The cluster's metadata: nodes, tenants, streams, caches, and each shard's leader and replicas.
    //!
    //! The catalog is a TOML file or a set of keys in etcd. This module parses and reloads the file,
    //! reports all its mistakes at once, and builds the [`RouteTable`] in which the data path looks up
    //! names.
    //!
    //! It decides where replicas belong; replication copies their records.
    //!
    //! Invariants:
    //! * A `Catalog` is immutable; a new file or etcd revision makes a new one.
    //! * With a file, its text alone decides every placement: two brokers that read the same file agree
    //!   on every leader without talking to each other.
    //! * From one accepted file to the next a shard's generation never goes down, its leader and replicas change only with
    //!   a higher generation, and a stream keeps its shard count and its mapping of keys to shards.
    //! * A file is refused if it gives a shard a generation below this broker's accepted generation for that shard.

    #[doc(inline)]
    pub use felix_uring_catalog::{
        Assignment, Catalog, CatalogDraft, CatalogError, CatalogErrors, CatalogFile, CatalogWatch,
        Consistency, DraftAssignment, DraftKey, DraftNode, DraftSharded, DraftTenant, Faults,
        HostPort, HostPortError, JwksError, Located, NameMap, NodeIdx, NodeInfo, RouteTable,
        Section, ShardRoute, ShardedSpec, StreamRetention, StreamRoute, Tenant, TenantKey,
        check_accepted, check_transition, core_of, nearest, parse_catalog, parse_jwks, rank_nodes,
    };
}
