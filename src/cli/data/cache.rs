//! `cache`: one key or counter of a cache.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Subcommand};
use felix_uring_client::{CacheKey, Client, Fault, Written};
use felix_uring_protocol::exit::output_error;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::client::messages::CacheCondition;
use felix_uring_server::logging::one_line;
use serde_json::json;

use super::client::{ClientArgs, lookup_error};
use super::lines::read_whole;
use super::print::{Format, escaped};
use super::{CommandError, Exit, Name, Result, name_of};

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring cache put cache/t1/default/primary greeting hello --ttl 10m\n  \
    felix-uring cache get cache/t1/default/primary greeting\n  \
    felix-uring cache delete cache/t1/default/primary greeting\n  \
    felix-uring cache put cache/t1/default/primary lock me --if-absent --ttl 1m\n  \
    felix-uring cache add cache/t1/default/primary orders 1\n  \
    felix-uring cache counter cache/t1/default/primary orders\n\n\
    A conditional put prints the key's new version. The status is 1 if a condition does not hold,\n\
    and 3 if the key may or may not have changed. A counter and a value under one key are unrelated.";

#[derive(Debug, Subcommand)]
pub(crate) enum Cache {
    /// Print a key's value; the status is 1 if it has none, and 3 in an outage
    #[command(after_help = HELP)]
    Get {
        /// Print one JSON object: version, and value or value_base64
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        entry: Entry,
    },
    /// Set a key's value
    #[command(after_help = HELP)]
    Put {
        /// [default: all of standard input]
        #[arg(index = 3)]
        value: Option<OsString>,
        /// How long the value lasts [default: forever]
        #[arg(long, value_name = "TIME", value_parser = crate::manage::seconds)]
        ttl: Option<u64>,
        /// Only if the key has no value
        #[arg(long, conflicts_with = "if_version")]
        if_absent: bool,
        /// Only if the key's value has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
        #[command(flatten)]
        entry: Entry,
    },
    /// Delete a key, if it exists
    #[command(after_help = HELP)]
    Delete {
        /// Only if the key's value has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
        #[command(flatten)]
        entry: Entry,
    },
    /// Add to a counter, and print its new sum
    #[command(after_help = HELP)]
    Add {
        /// A whole number, which may be negative
        #[arg(index = 3, allow_negative_numbers = true)]
        delta: i64,
        #[command(flatten)]
        entry: Entry,
    },
    /// Print a counter; the status is 1 if nothing was ever added to it
    #[command(after_help = HELP)]
    Counter(Entry),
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
        let (Self::Get { entry, .. }
        | Self::Put { entry, .. }
        | Self::Delete { entry, .. }
        | Self::Add { entry, .. }
        | Self::Counter(entry)) = self;
        let serve = async |client: &Client| {
            let key = CacheKey::new(client, &entry.key)?;
            let output = self.serve(entry, key).await?;
            out.write_all(&output).map_err(output_error)
        };
        entry.client.with(&entry.name, serve).await
    }

    /// Returns what is to be printed.
    async fn serve(&self, entry: &Entry, key: CacheKey<'_>) -> Result<Vec<u8>> {
        let number = match self {
            Self::Get { json, .. } => return entry.get(key, *json).await,
            Self::Put {
                value,
                ttl,
                if_absent,
                if_version,
                ..
            } => {
                let value = match value {
                    Some(value) => value.clone().into_vec(),
                    None => read_whole(std::io::stdin())
                        .map_err(|why| CommandError::usage(format!("the value {why}")))?,
                };
                let ttl_ms = ttl.map(|seconds| seconds * 1000);
                let condition = if_version.map(CacheCondition::Version);
                let condition = condition.or(if_absent.then_some(CacheCondition::Absent));
                let put = key.put(value.into(), ttl_ms, condition).await;
                let written = put.map_err(|fault| write_error(fault, condition.is_some()))?;
                entry.check_applied(&written)?;
                written.version.map(i128::from)
            }
            Self::Delete { if_version, .. } => {
                let delete = key.delete(*if_version).await;
                let written = delete.map_err(|fault| write_error(fault, if_version.is_some()))?;
                entry.check_applied(&written)?;
                None
            }
            Self::Add { delta, .. } => {
                let sum = key.add(*delta).await;
                Some(sum.map_err(|fault| write_error(fault, false))?.into())
            }
            Self::Counter(_) => {
                let sum = key.counter().await.map_err(lookup_error)?;
                let missing = format!("{} has no counter {:?}", entry.name, entry.key);
                Some(sum.ok_or_else(|| CommandError::failed(missing))?.into())
            }
        };
        Ok(number
            .map(|number| format!("{number}\n").into())
            .unwrap_or_default())
    }
}

impl Entry {
    async fn get(&self, key: CacheKey<'_>, is_json: bool) -> Result<Vec<u8>> {
        let Some(found) = key.get().await.map_err(lookup_error)? else {
            let mut why = format!("{} has no key {:?}", self.name, self.key);
            if let Ok(Some(sum)) = key.counter().await {
                why += &format!(
                    ", but a counter of that name stands at {sum}; see `felix-uring cache counter`"
                );
            }
            return Err(CommandError::failed(why));
        };
        if is_json {
            let json = match std::str::from_utf8(&found.value) {
                Ok(text) => json!({ "version": found.version, "value": text }),
                Err(_) => json!({ "version": found.version, "value_base64": Blob(found.value) }),
            };
            return Ok(format!("{}\n", one_line(&json.to_string())).into());
        }
        Ok(match Format::plain() {
            Format::Escaped => format!("{}\n", escaped(&found.value)).into(),
            Format::Raw | Format::Json(_) => found.value.into(),
        })
    }

    fn check_applied(&self, written: &Written) -> Result<()> {
        if written.is_applied {
            return Ok(());
        }
        let state = written
            .version
            .map_or("no value".into(), |version| format!("version {version}"));
        Err(CommandError::failed(format!(
            "nothing was changed: the key {:?} has {state}",
            self.key
        )))
    }
}

/// With a condition, the status 1 is left to mean that it does not hold.
fn write_error(fault: Fault, is_conditional: bool) -> CommandError {
    match fault {
        Fault::Unknown(cause) => CommandError::new(
            Exit::Unreachable,
            format!("{cause}; the key may or may not have changed"),
        ),
        _ if is_conditional => lookup_error(fault),
        _ => fault.into(),
    }
}
