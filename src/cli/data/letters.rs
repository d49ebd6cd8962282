//! The dead letters of a consumer group: lists them with their records, redrives them, or discards them.

use std::cell::{Cell, RefCell};
use std::io::Write;

use clap::{ArgGroup, Args};
use felix_uring_client::{Client, Connection, Fault, Lookup, Outage, Record, request};
use felix_uring_protocol::exit::output_error;
use felix_uring_protocol::wire::client::ErrorCode;
use felix_uring_protocol::wire::client::messages::{
    CacheOk, GroupDeadLetterList, GroupDeadLetters, GroupDiscard, GroupRedrive, GroupSkip,
    StreamRecord,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::client::{each, lookup_error};
use super::group::{Named, count_redriven, describe};
use super::print::{Format, escaped};
use super::target::{Consent, Output};
use super::{CommandError, Result};

/// Records that are read at once. Each may have 11 MiB.
const PARALLEL_READS: usize = 16;
/// The bytes of a record that a line of the table shows.
const SHOWN_BYTES: usize = 80;

const WHERE_HISTORY_IS: &str = "when, why and at which member each failed is in the log of the broker that then led its \
    shard; search it for \"became dead letters\"";

/// A dead letter's shard and offset.
type Letter = (u32, u64);

/// The dead letters that a command changes.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("letters").required(true))]
pub(crate) struct Chosen {
    /// The record at this offset; needs --shard if the stream has several
    #[arg(long, value_name = "N", group = "letters")]
    offset: Option<u64>,
    /// All dead letters, or all of --shard
    #[arg(long, group = "letters")]
    all: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    named: Named,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Redrive,
    Discard,
}

impl Change {
    fn verb(self) -> &'static str {
        match self {
            Self::Redrive => "redrive",
            Self::Discard => "discard",
        }
    }
}

impl Named {
    /// Ascending. Fails unless some shard has the group.
    async fn letters(&self, client: &Client) -> Result<Vec<Letter>> {
        let of_shards = each(client.shards(self.target.shard)?, async |shard| {
            let offsets = self.letters_of(client, shard).await?;
            Ok(offsets.into_iter().map(move |offset| (shard, offset)))
        });
        let letters = Vec::from_iter(of_shards.await?.into_iter().flatten());
        if letters.is_empty() {
            self.check_exists(client).await?;
        }
        Ok(letters)
    }

    pub(super) async fn letters_of(&self, client: &Client, shard: u32) -> Result<Vec<u64>> {
        let request = request!(
            client,
            GroupDeadLetters {
                stream,
                shard,
                group: self.group.clone(),
                request_id: 0
            }
        );
        let list = client.call::<GroupDeadLetterList>(shard, &request).await;
        Ok(list.map_err(lookup_error)?.offsets)
    }

    /// Prints each dead letter as its record arrives, since all together may not fit into memory.
    pub(super) async fn print_letters(&self, client: &Client, out: &mut dyn Write) -> Result<()> {
        let letters = self.letters(client).await?;
        if !letters.is_empty() {
            let _ = writeln!(std::io::stderr(), "{WHERE_HISTORY_IS}");
        }
        let format = Format::of(client, self.target.json).await?;
        let offset_width = letters.iter().map(|it| it.1.to_string().len()).max();
        let offset_width = offset_width.unwrap_or(0).max("OFFSET".len());
        let mut print = |line: &[u8]| {
            client
                .blocking(|| out.write_all(line))
                .map_err(output_error)
        };
        if !self.target.json {
            print(format!("SHARD  {:offset_width$}  RECORD\n", "OFFSET").as_bytes())?;
        }
        let read = async |letter| Result::Ok((letter, content_of(client, letter).await?));
        let mut contents = stream::iter(letters).map(read).buffered(PARALLEL_READS);
        while let Some(((shard, offset), content)) = contents.try_next().await? {
            if self.target.json {
                print(
                    &content
                        .json_line(format, shard, offset)
                        .map_err(output_error)?,
                )?;
            } else {
                let text = content.text();
                print(format!("{shard:<5}  {offset:<offset_width$}  {text}\n").as_bytes())?;
            }
        }
        Ok(())
    }
}

/// What a dead letter's offset holds.
enum Content {
    Record(StreamRecord),
    /// Why the record cannot be shown, in one word.
    Missing(&'static str),
}

async fn content_of(client: &Client, (shard, offset): Letter) -> Result<Content> {
    let look_up =
        async |broker: &Connection, _: &Outage| client.look_up(broker, shard, offset).await;
    Ok(match client.at_leader(shard, look_up).await {
        Ok(Lookup::Event(record)) => Content::Record(record),
        Ok(Lookup::Trimmed) => Content::Missing("trimmed"),
        // A failover has lost it.
        Ok(Lookup::NoEvent | Lookup::BeyondEnd) => Content::Missing("lost"),
        // A token that is only for groups reads no stream.
        Err(fault) if fault.has_code(ErrorCode::Forbidden) => Content::Missing("forbidden"),
        Err(fault) => return Err(fault.into()),
    })
}

impl Content {
    fn text(&self) -> String {
        match self {
            Self::Record(record) => {
                let payload = &record.payload.0;
                match payload.split_at_checked(SHOWN_BYTES) {
                    Some((start, [_, ..])) => {
                        format!("{}... ({} bytes)", escaped(start), payload.len())
                    }
                    _ => escaped(payload),
                }
            }
            Self::Missing(why) => format!("({why})"),
        }
    }

    fn json_line(self, format: Format, shard: u32, offset: u64) -> std::io::Result<Vec<u8>> {
        let mut line = Vec::new();
        match self {
            Self::Record(record) => {
                let record = Record {
                    shard,
                    offset,
                    time_us: record.timestamp_micros,
                    payload: record.payload.0,
                };
                format.write_line(&mut line, &record)?;
            }
            Self::Missing(why) => {
                let fields = json!({ "shard": shard, "offset": offset, "missing": why });
                writeln!(line, "{fields}")?;
            }
        }
        Ok(line)
    }
}

impl Chosen {
    pub(super) async fn run(&self, change: Change, out: &mut dyn Write) -> Result<()> {
        let work = async |client: &Client| self.change(client, change).await;
        self.named.target.run(out, work).await
    }

    async fn change(&self, client: &Client, change: Change) -> Result<Output> {
        let chosen = self.record(client)?;
        let mut letters = self.named.letters(client).await?;
        if let Some(record) = chosen {
            if !letters.contains(&record) {
                return self.change_unlisted(client, change, record).await;
            }
            letters = vec![record];
        }
        let by_shard = letters.chunk_by(|a, b| a.0 == b.0);
        let row =
            |of_shard: &[Letter]| json!({ "shard": of_shard[0].0, "dead_letters": of_shard.len() });
        let rows: Vec<Value> = by_shard.map(row).collect();
        let plural = if letters.len() == 1 { "" } else { "s" };
        let verb = format!("{} {} dead letter{plural} of", change.verb(), letters.len());
        let refused = RefCell::new(Vec::new());
        let work = self.apply_all(client, change, &letters, &refused);
        let table = (&["shard", "dead_letters"][..], &rows[..]);
        let title = self.named.change(&verb);
        let output = self
            .consent
            .run(&self.named.target, &title, table, "yes", work)
            .await?;
        self.check_refused(client, refused.take(), letters.len())
            .await?;
        Ok(output)
    }

    /// The shard and offset that `--offset` names.
    fn record(&self, client: &Client) -> Result<Option<Letter>> {
        let shards = client.shards(self.named.target.shard)?;
        if self.offset.is_some() && shards.len() > 1 {
            return Err(CommandError::usage(
                "each shard has offsets of its own, so --offset needs --shard",
            ));
        }
        Ok(self.offset.map(|offset| (shards.start, offset)))
    }

    /// A record that is no dead letter can only be discarded. The plan shows it, since no listing has.
    async fn change_unlisted(
        &self,
        client: &Client,
        change: Change,
        (shard, offset): Letter,
    ) -> Result<Output> {
        if change == Change::Redrive {
            return Err(CommandError::failed(format!(
                "offset {offset} of shard {shard} is no dead letter of this group; see `felix-uring group dead-letters`"
            )));
        }
        self.check_unfinished(client, (shard, offset)).await?;
        let record = content_of(client, (shard, offset)).await?.text();
        let rows = [json!({ "shard": shard, "offset": offset, "record": record })];
        let table = (&["shard", "offset", "record"][..], &rows[..]);
        let title = self.named.change("discard 1 record of");
        let skip = self.skip(client, (shard, offset));
        self.consent
            .run(&self.named.target, &title, table, "yes", skip)
            .await
    }

    /// Refuses an offset that the group's position or the log's end rules out. Of the others, only the leader knows which
    /// are finished.
    async fn check_unfinished(&self, client: &Client, (shard, offset): Letter) -> Result<()> {
        let group = &self.named.group;
        let info = describe(client, shard, group).await?;
        let is_passed = info.committed.is_some_and(|position| offset < position);
        let cause = if offset >= info.tail {
            format!("the shard ends at {}", info.tail)
        } else if is_passed && count_redriven(client, shard, group, &info).await? == 0 {
            "the group has finished it, or it was trimmed".to_owned()
        } else {
            return Ok(());
        };
        Err(CommandError::failed(format!(
            "cannot discard offset {offset} of shard {shard}: {cause}; see `felix-uring group describe`"
        )))
    }

    async fn skip(&self, client: &Client, (shard, offset): Letter) -> Result<()> {
        let request = request!(
            client,
            GroupSkip {
                stream,
                shard,
                group: self.named.group.clone(),
                offset,
                request_id: 0
            }
        );
        client.call::<CacheOk>(shard, &request).await?;
        Ok(())
    }

    async fn apply_all(
        &self,
        client: &Client,
        change: Change,
        letters: &[Letter],
        refused: &RefCell<Vec<Letter>>,
    ) -> Result<()> {
        let done = Cell::new(0);
        let applied = each(letters, async |&letter| {
            match self.apply(client, change, letter).await {
                Ok(()) => done.set(done.get() + 1),
                Err(fault) if fault.has_code(ErrorCode::InvalidRequest) => {
                    refused.borrow_mut().push(letter);
                }
                Err(fault) => return Err(fault.into()),
            }
            Ok(())
        });
        if let Err(error) = applied.await {
            let (done, all) = (done.get(), letters.len());
            let text =
                format!("{error}; {done} of {all} are done, and the same command does the rest");
            return Err(CommandError::new(error.exit, text));
        }
        Ok(())
    }

    async fn apply(
        &self,
        client: &Client,
        change: Change,
        (shard, offset): Letter,
    ) -> std::result::Result<(), Fault> {
        macro_rules! send {
            ($message:ident) => {{
                let request = request!(
                    client,
                    $message {
                        stream,
                        shard,
                        group: self.named.group.clone(),
                        offset,
                        request_id: 0
                    }
                );
                client.call::<CacheOk>(shard, &request).await
            }};
        }
        let answer = match change {
            Change::Redrive => send!(GroupRedrive),
            Change::Discard => send!(GroupDiscard),
        };
        answer.map(drop)
    }

    /// A letter that has left the list was changed by an attempt whose answer was lost, or by somebody else. One that is
    /// still listed was trimmed.
    async fn check_refused(
        &self,
        client: &Client,
        mut refused: Vec<Letter>,
        all: usize,
    ) -> Result<()> {
        if !refused.is_empty() {
            let listed = self.named.letters(client).await?;
            refused.retain(|letter| listed.binary_search(letter).is_ok());
        }
        match refused.len() {
            0 => Ok(()),
            count => Err(CommandError::failed(format!(
                "{} of {all} dead letters are done; the records of the other {count} were trimmed, and `felix-uring group discard` removes those",
                all - count
            ))),
        }
    }
}
