//! `cache`: one key of a cache.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Subcommand};
use felix_uring_client::{Client, Connection, Outage, encode, request};
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::messages::{
    CacheDelete, CacheGet, CacheOk, CachePut, CacheValue,
};
use felix_uring_protocol::wire::client::{Blob, Message};
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};
use serde::de::DeserializeOwned;

use super::client::{ClientArgs, lookup_error};
use super::lines::read_whole;
use super::print::{Format, escaped};
use super::{CommandError, Name, Result, name_of};
use crate::exit::output_error;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring cache put cache/t1/default/primary greeting hello --ttl 10m\n  \
    felix-uring cache get cache/t1/default/primary greeting\n  \
    felix-uring cache delete cache/t1/default/primary greeting";

#[derive(Debug, Subcommand)]
pub(crate) enum Cache {
    /// Print a key's value; the status is 1 if it has none, and 3 in an outage
    #[command(after_help = HELP)]
    Get(Entry),
    /// Set a key's value
    #[command(after_help = HELP)]
    Put {
        /// [default: all of standard input]
        #[arg(index = 3)]
        value: Option<OsString>,
        /// How long the value lasts [default: forever]
        #[arg(long, value_name = "TIME", value_parser = crate::manage::seconds)]
        ttl: Option<u64>,
        #[command(flatten)]
        entry: Entry,
    },
    /// Delete a key, if it exists
    #[command(after_help = HELP)]
    Delete(Entry),
}

#[derive(Debug, Args)]
pub(crate) struct Entry {
    /// cache/TENANT/NAMESPACE/NAME
    #[arg(index = 1, value_parser = |it: &str| name_of(ShardKind::Cache, it))]
    name: Name,
    /// The key
    #[arg(index = 2)]
    key: String,
    #[command(flatten)]
    client: ClientArgs,
}

impl Cache {
    pub(super) async fn run(&self, out: &mut dyn Write) -> Result<()> {
        let (Self::Get(entry) | Self::Put { entry, .. } | Self::Delete(entry)) = self;
        entry
            .client
            .with(&entry.name, async |client| {
                self.serve(client, entry.key.clone(), out).await
            })
            .await
    }

    async fn serve(&self, client: &Client, key: String, out: &mut dyn Write) -> Result<()> {
        let shard = shard_for_key(
            Some(key.as_bytes()),
            client.shards(None)?.end,
            Routing::Modulo,
        );
        let request_id = Some(0);
        match self {
            Self::Get(_) => {
                let found: CacheValue = client
                    .call(
                        shard,
                        &request!(
                            client,
                            CacheGet {
                                cache,
                                key,
                                request_id
                            }
                        ),
                    )
                    .await
                    .map_err(lookup_error)?;
                let Blob(value) = found.value.ok_or_else(|| {
                    CommandError::failed(format!("{} has no key {:?}", client.name, found.key))
                })?;
                match Format::plain() {
                    Format::Escaped => writeln!(out, "{}", escaped(&value)),
                    Format::Raw | Format::Json(_) => out.write_all(&value),
                }
                .map_err(output_error)
            }
            Self::Put { value, ttl, .. } => {
                let value = match value {
                    Some(value) => value.clone().into_vec(),
                    None => read_whole(std::io::stdin())
                        .map_err(|why| CommandError::usage(format!("the value {why}")))?,
                };
                let (value, ttl_ms) = (Blob(value.into()), ttl.map(|seconds| seconds * 1000));
                write::<CacheOk>(
                    client,
                    shard,
                    &request!(
                        client,
                        CachePut {
                            cache,
                            key,
                            value,
                            request_id,
                            ttl_ms
                        }
                    ),
                )
                .await
            }
            Self::Delete(_) => {
                write::<CacheValue>(
                    client,
                    shard,
                    &request!(
                        client,
                        CacheDelete {
                            cache,
                            key,
                            request_id
                        }
                    ),
                )
                .await
            }
        }
    }
}

/// A write that may have been applied is not repeated, since that could undo another client's later one.
async fn write<A: Message + DeserializeOwned>(
    client: &Client,
    shard: u32,
    request: &impl Message,
) -> Result<()> {
    let attempt = async |broker: &Connection, _: &Outage| match client
        .in_time(broker.call::<A>(encode(request)?))
        .await
    {
        Err(fault) if fault.is_unknown() => {
            let mut error = CommandError::from(fault);
            error.message += "; the key may or may not have changed";
            Err(error.into())
        }
        answer => answer.map(drop),
    };
    Ok(client.at_leader(shard, attempt).await?)
}
