//! What `group` and `trim` share: the choice of shards, asking before a change, and the report.

use std::future::Future;
use std::io::Write;

use clap::Args;
use felix_uring_client::Client;
use felix_uring_protocol::exit::output_error;
use serde_json::{Value, json};

use super::client::ClientArgs;
use super::{CommandError, Exit, Name, Result, stream_name};
use crate::manage::{announce, ask, note_dry_run};
use crate::status::table;

#[derive(Debug, Args)]
pub(crate) struct Target {
    /// stream/TENANT/NAMESPACE/NAME
    #[arg(index = 1, value_parser = stream_name)]
    pub(super) name: Name,
    /// Only this shard
    #[arg(long, value_name = "N")]
    pub(super) shard: Option<u32>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// A result as JSON, and as text.
pub(super) type Output = (Value, String);

impl Target {
    /// For a command that prints its results itself.
    pub(super) async fn connect(
        &self,
        work: impl AsyncFnOnce(&Client) -> Result<()>,
    ) -> Result<()> {
        self.client.with(&self.name, work).await
    }

    pub(super) async fn run(
        &self,
        out: &mut dyn Write,
        work: impl AsyncFnOnce(&Client) -> Result<Output>,
    ) -> Result<()> {
        let (json, text) = self.client.with(&self.name, work).await?;
        writeln!(out, "{}", if self.json { json.to_string() } else { text }).map_err(output_error)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Consent {
    /// Say what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask; needed without a terminal
    #[arg(long)]
    yes: bool,
}

impl Consent {
    /// Awaits `work` if the operator agrees to `change`, which has a row for each shard.
    pub(super) async fn run<T>(
        &self,
        target: &Target,
        change: &str,
        (columns, rows): (&[&str], &[Value]),
        password: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Output> {
        let work = async { work.await.map(|_| rows.to_vec()) };
        self.run_for_rows(target, change, (columns, rows), password, work)
            .await
    }

    /// The same for work that may turn out otherwise than planned, and returns the rows to print.
    pub(super) async fn run_for_rows(
        &self,
        target: &Target,
        change: &str,
        (columns, rows): (&[&str], &[Value]),
        password: &str,
        work: impl Future<Output = Result<Vec<Value>>>,
    ) -> Result<Output> {
        let mut rows = rows.to_vec();
        let text = format!("{change}\n{}", table(columns, &rows));
        let (outcome, opening) = if self.dry_run {
            ("dry_run", "would")
        } else {
            ("done", "done:")
        };
        let place = target.client.place();
        if self.dry_run {
            note_dry_run(&place);
        } else if self.yes {
            announce(&place, change);
        }
        if !self.dry_run && (self.yes || ask(&place, &format!("this would {text}"), password)?) {
            rows = work.await.map_err(|error| match error.exit {
                Exit::Refused => error,
                _ if rows.len() == 1 => error,
                exit => CommandError::new(
                    exit,
                    format!("{error}\nthe change may have been made in some shards"),
                ),
            })?;
        }
        Ok((
            json!({ "outcome": outcome, "change": change, "shards": rows }),
            format!("{opening} {change}\n{}", table(columns, &rows)),
        ))
    }
}
