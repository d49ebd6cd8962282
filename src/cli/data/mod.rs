//! The commands that read and write records as any client does: with a token, over the client port.

mod cache;
mod client;
mod consume;
mod group;
mod guard;
mod import;
mod letters;
mod lines;
mod members;
mod print;
mod printer;
mod publish;
mod target;
mod trim;
mod worker;

use std::io::Write;

use clap::Subcommand;
use felix_uring_client::start_quic_thread;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_server::program::signals;

pub(crate) use client::BrokerArgs;

type Result<T> = std::result::Result<T, CommandError>;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Publish the lines of standard input, or a file
    #[command(after_help = publish::HELP)]
    Publish(publish::Publish),
    /// Print the records of a stream
    #[command(after_help = consume::HELP)]
    Consume(consume::Consume),
    /// List, describe, move and delete consumer groups, and handle their dead letters
    #[command(subcommand, after_help = group::HELP)]
    Group(group::Group),
    /// Read and write the keys and counters of a cache
    #[command(subcommand, after_help = cache::HELP)]
    Cache(cache::Cache),
    /// Delete the oldest records of a stream, or all
    #[command(after_help = trim::HELP)]
    Trim(trim::Trim),
}

pub(super) fn run(command: &Command, out: &mut dyn Write) -> Result<Exit> {
    signals::end_first_process()?;
    let handle = start_quic_thread().map_err(CommandError::failed)?;
    handle.block_on(async {
        match command {
            Command::Publish(args) => args.run(out).await,
            Command::Consume(args) => args.run(out).await,
            Command::Group(args) => args.run(out).await,
            Command::Cache(args) => args.run(out).await,
            Command::Trim(args) => args.run(out).await,
        }
    })?;
    Ok(Exit::Done)
}

fn name_of(kind: ShardKind, text: &str) -> std::result::Result<Name, String> {
    let name = Name::parse(text).filter(|it| it.kind == kind);
    name.ok_or_else(|| format!("write {}/TENANT/NAMESPACE/NAME", kind.word()))
}

fn stream_name(text: &str) -> std::result::Result<Name, String> {
    name_of(ShardKind::Stream, text)
}
