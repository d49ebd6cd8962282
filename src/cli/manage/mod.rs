//! The commands that look at and change a cluster whose catalog is on etcd.

pub(crate) mod access;
mod apply;
mod backlog;
mod brokers;
pub(crate) mod client_ports;
mod declare;
mod dump;
mod effects;
mod list;
mod migrate;
mod moves;
mod nesting;
mod omitted;
mod promote;
pub(crate) mod queue;
mod recover;
mod removal;
pub(crate) mod restore;
pub(crate) mod retention;
mod session;
mod sharded;
mod shards;
mod status;
mod tenant;
mod undo;

use std::io::Write;

use clap::Subcommand;
use felix_uring_protocol::exit::{CommandError, Exit};

pub(super) use backlog::some_shards;
pub(super) use brokers::admin_ports;
pub(super) use declare::one_of;
pub(super) use session::{announce, ask, listing, name_cluster, note_dry_run, seconds};
pub(super) use tenant::describe_quotas;

type Result<T> = std::result::Result<T, CommandError>;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create an empty cluster in etcd
    #[command(
        after_help = "Example:\n  felix-uring cluster init --name prod --config /etc/felix-uring/broker.toml"
    )]
    Init(declare::Init),
    /// Show the brokers, and the shards that need attention
    #[command(
        after_help = "Examples:\n  felix-uring cluster status --check\n  felix-uring cluster status --shard stream/t1/default/orders/17"
    )]
    Status(status::Status),
    /// List the tenants with their key ids and quotas, and the streams and caches with their retention and sizes
    #[command(after_help = "Example:\n  felix-uring cluster list")]
    List(list::List),
    /// List the shards of a stream or cache, each with its leader, its core there, and its size
    #[command(after_help = "Example:\n  felix-uring cluster shards stream/t1/default/orders")]
    Shards(shards::Shards),
    /// List the moves in progress and those that wait
    #[command(after_help = "Example:\n  felix-uring cluster plan")]
    Plan(session::Access),
    /// Declare a tenant, a stream or a cache
    #[command(
        after_help = "Examples:\n  felix-uring cluster create tenant/t1 --jwks-file jwks.json\n  felix-uring cluster create stream/t1/default/orders --shards 24 --replicas 3 --wait"
    )]
    Create(declare::Create),
    /// Change a tenant, a stream, a cache, or the limits of the planner
    #[command(
        after_help = "Examples:\n  felix-uring cluster set stream/t1/default/orders --replicas 5 --wait\n  felix-uring cluster set tenant/t1 --add-key k2.jwks.json --in-bytes-per-s 50MiB\n  felix-uring cluster set tenant/t1 --suspended true\n  felix-uring cluster set cluster --replace-after 1h"
    )]
    Set(declare::Set),
    /// Make the tenants, streams and caches equal to a file in the catalog's syntax
    #[command(
        after_help = "Examples:\n  felix-uring cluster apply streams.toml --dry-run\n  felix-uring cluster apply streams.toml --prune --yes --wait"
    )]
    Apply(apply::Apply),
    /// Print the tenants, streams and caches as a file for `apply`; this changes nothing
    #[command(after_help = "Example:\n  felix-uring cluster dump > streams.toml")]
    Dump(session::Access),
    /// End the tokens that one subject of a tenant has been issued so far
    #[command(after_help = "Example:\n  felix-uring cluster revoke tenant/t1 --sub billing --wait")]
    Revoke(tenant::Revoke),
    /// Remove a tenant, or a stream or cache with its records; this can be undone for a grace period
    #[command(
        after_help = "Examples:\n  felix-uring cluster remove stream/t1/default/orders --dry-run\n  felix-uring cluster remove stream/t1/default/orders --undo --wait"
    )]
    Remove(removal::Remove),
    /// Move all leaderships off a broker, so that it can be stopped
    #[command(
        after_help = "Examples:\n  felix-uring cluster drain b02 --wait\n  felix-uring cluster drain b02 --remove --dry-run"
    )]
    Drain(moves::Drain),
    /// Take back a drain or a replacement
    #[command(after_help = "Example:\n  felix-uring cluster undrain b02")]
    Undrain(moves::Broker),
    /// Place the replicas of a lost broker elsewhere now, and forget it
    #[command(after_help = "Example:\n  felix-uring cluster replace b03 --wait")]
    Replace(moves::Broker),
    /// Move a shard's leadership or one of its replicas
    #[command(
        after_help = "Examples:\n  felix-uring cluster move stream/t1/default/orders/17 --leader b05\n  felix-uring cluster move stream/t1/default/orders/17 --from b02 --to b11 --wait"
    )]
    Move(moves::Move),
    /// Spread replicas, bytes and leaderships over the brokers and their cores
    #[command(after_help = "Example:\n  felix-uring cluster rebalance --dry-run")]
    Rebalance(moves::Rebalance),
    /// Name leaders for shards that have none. This can give up records
    #[command(
        after_help = "Examples:\n  felix-uring cluster promote --all --accept-loss --dry-run\n  felix-uring cluster promote stream/t1/default/orders/17 --to b11 --accept-loss"
    )]
    Promote(promote::Promote),
    /// Move a cluster from a catalog file to etcd
    #[command(
        after_help = "Examples:\n  felix-uring cluster import catalog.toml --admin 10.0.0.1:5002,10.0.0.2:5002,10.0.0.3:5002\n  felix-uring cluster import --finish"
    )]
    Import(migrate::Import),
    /// Move a cluster from etcd to a catalog file, or back the catalog up
    #[command(
        after_help = "Examples:\n  felix-uring cluster export --yes > catalog.toml\n  felix-uring cluster export --snapshot catalog-backup.json"
    )]
    Export(migrate::Export),
    /// Rebuild the catalog from the brokers after etcd was restored or lost
    #[command(after_help = "Example:\n  felix-uring cluster recover --dry-run")]
    Recover(recover::Recover),
}

pub(super) fn run(command: &Command, out: &mut dyn Write) -> Result<Exit> {
    match command {
        Command::Status(args) => return args.run(out),
        Command::Plan(access) => status::plan(access, out),
        Command::List(args) => args.run(out),
        Command::Shards(args) => args.run(out),
        Command::Init(args) => args.run(out),
        Command::Create(args) => args.run(out),
        Command::Set(args) => args.run(out),
        Command::Apply(args) => args.run(out),
        Command::Dump(access) => dump::run(access, out),
        Command::Revoke(args) => args.run(out),
        Command::Remove(args) => args.run(out),
        Command::Drain(args) => args.run(out),
        Command::Undrain(args) => args.undrain(out),
        Command::Replace(args) => args.remove(out),
        Command::Move(args) => args.run(out),
        Command::Rebalance(args) => args.run(out),
        Command::Promote(args) => args.run(out),
        Command::Import(args) => args.run(out),
        Command::Export(args) => args.run(out),
        Command::Recover(args) => args.run(out),
    }?;
    Ok(Exit::Done)
}
