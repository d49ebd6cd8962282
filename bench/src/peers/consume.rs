//! The process that reads a replay. It does what `felix-uring consume` does with a pipe, with the same reader and threads.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use felix_uring_client::{
    Attempt, Client, Dialler, Fault, Login, Pool, Position, Reader, Record, Start, each_shard,
    start_quic_thread,
};
use felix_uring_protocol::ids::Name;

use crate::client::trust;
use crate::wait::PATIENCE;

/// That of the shell commands, which also sets the period of their keep-alives.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub(crate) struct ConsumeArgs {
    /// stream/TENANT/NAMESPACE/NAME
    #[arg(value_parser = |text: &str| Name::parse(text).ok_or("not the name of a stream"))]
    source: Name,
    /// The client address of a broker that this tool has started
    #[arg(long)]
    broker: SocketAddr,
    /// The authority of its certificate
    #[arg(long)]
    authority: PathBuf,
    /// A token that may subscribe to the stream
    #[arg(long, env = "FELIX_AUTH_TOKEN", hide_env_values = true)]
    credential: String,
}

/// Prints each record of the stream as a line, one shard after another.
pub(crate) fn run_consume(args: &ConsumeArgs, out: &mut dyn Write) -> Result<()> {
    start_quic_thread()?.block_on(async {
        let tls = trust(&args.authority)?;
        let pool = Pool::exclusive(Dialler::new(tls, Some("localhost".into()), IDLE_TIMEOUT));
        let login = Login::with_token(&args.source.tenant, &args.credential)?;
        let client = Client::new(args.source.clone(), pool, login, &[args.broker], PATIENCE);
        let printed = print_all(&client, out).await;
        client.close().await;
        Ok(printed?)
    })
}

async fn print_all(client: &Client, out: &mut dyn Write) -> Attempt<()> {
    client.discover().await?;
    let mut lines = Vec::new();
    let mut print = |records: &mut dyn Iterator<Item = Record>| {
        lines.clear();
        for record in records {
            lines.extend_from_slice(&record.payload);
            lines.push(b'\n');
        }
        out.write_all(&lines).map_err(Fault::failed)
    };
    let reader = Reader::new(client, None, &mut print);
    let cursor = async |shard| reader.cursor(shard, Start::At(Position::Earliest)).await;
    let cursors = each_shard(client.shards(None)?, cursor).await?;
    reader.run(cursors).await
}
