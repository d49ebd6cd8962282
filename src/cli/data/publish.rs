//! `publish`: hands the input to a producer for each shard, and reports what became of every line.
//!
//! Bound: [`QUEUED_BYTES`] for all shards, beyond which the input is not read.

use std::ffi::OsString;
use std::io::{BufReader, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use felix_uring_client::{Client, Layout, Parcel, Producer, Unstored};
use felix_uring_protocol::exit::output_error;
use felix_uring_server::program::signals;
use futures_util::future::{join, join_all};
use serde_json::json;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};

use super::client::ClientArgs;
use super::lines::{Batch, Keys, READ_BYTES, Splitter, add_lines, read_whole};
use super::{CommandError, Name, Result, stream_name};

pub(super) const HELP: &str = "Examples:\n  \
    echo hello | felix-uring publish stream/t1/default/events\n  \
    felix-uring publish stream/t1/default/orders --key-delimiter , < orders.csv\n  \
    felix-uring consume stream/t1/default/a --json | felix-uring publish stream/t1/default/b --from-json\n  \
    felix-uring publish stream/t1/default/images --file logo.png --key logo\n\n\
    A record is a line without its newline: any bytes, a carriage return too, or none. Records\n\
    without a key go to shard 0. The status is 0 only if every line is durable; otherwise the\n\
    lines that are not, or may not be, are listed.";

const QUEUED_BYTES: usize = 8 << 20;
/// Ranges of lines in a message; JSON has all.
const LISTED: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct Publish {
    /// stream/TENANT/NAMESPACE/NAME
    #[arg(value_parser = stream_name)]
    name: Name,
    /// Publish this file as one record
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The key of all records, which selects their shard
    #[arg(long)]
    key: Option<OsString>,
    /// Each line's key is what stands before this text (\t is a tab), which every line must have if the stream has several shards. The record keeps its key
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["key", "file"], value_parser = NonEmptyStringValueParser::new())]
    key_delimiter: Option<String>,
    /// Read lines as `consume --json` prints them. Without a key flag, each record goes by its key, shard or partition
    #[arg(long, conflicts_with = "file")]
    from_json: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

type Input = mpsc::Receiver<std::result::Result<Vec<Batch>, String>>;

/// The numbers of a parcel's lines, and its part of [`QUEUED_BYTES`].
struct Queued<'a> {
    lines: Vec<Range<u64>>,
    _room: Option<SemaphorePermit<'a>>,
}

impl Publish {
    pub(super) async fn run(&self, out: &mut dyn Write) -> Result<()> {
        self.client
            .with(&self.name, async |client| self.publish(client, out).await)
            .await
    }

    async fn publish(&self, client: &Client, out: &mut dyn Write) -> Result<()> {
        let layout = Layout::of(client).await?;
        let shards = 0..layout.shards;
        let input = self.start_reading(layout)?;
        let (stop, mut stops) = mpsc::channel(1);
        let interrupt = stop.clone();
        // A signal ends only the input, so that the result is still reported.
        signals::on_first(move |_| {
            let _ = interrupt.try_send(CommandError::failed("interrupted"));
        })?;
        let room = Semaphore::new(QUEUED_BYTES);
        let producers = Vec::from_iter(shards.map(|shard| Producer::new(shard, layout)));
        let (is_fed, fed_all) = watch::channel(false);
        let produce = async |producer| {
            let unstored = produce(client, producer, fed_all.clone()).await.err()?;
            room.close();
            // The first cause is the one to report.
            let _ = stop.try_send(unstored.fault.clone().into());
            Some(unstored)
        };
        let mut taken = Taken::default();
        let feed = async {
            let fed = feed(input, &producers, &room, &mut stops, &mut taken).await;
            is_fed.send_replace(true);
            fed
        };
        let (fed, failures) = join(feed, join_all(producers.iter().map(produce))).await;
        let unread_from = fed.is_err().then_some(taken.last_line + 1);
        let mut unknown = Vec::new();
        let mut unpublished = Vec::from_iter(producers.iter().flat_map(Producer::take_queued));
        for unstored in failures.into_iter().flatten() {
            unknown.extend(unstored.unknown);
            unpublished.extend(unstored.refused);
        }
        let report = Report {
            records: taken.records,
            unknown: merged(unknown),
            unpublished: merged(unpublished),
            unread_from,
        };
        // A signal that came after the last line has stopped nothing.
        let late = stops
            .try_recv()
            .ok()
            .filter(|_| report.published() < taken.records);
        let printed = match self.json {
            true => writeln!(out, "{}", report.json()),
            false => writeln!(
                out,
                "published {} to {}",
                records(report.published()),
                self.name
            ),
        };
        match fed.err().or(late) {
            Some(cause) => Err(CommandError::new(
                cause.exit,
                format!("{cause}{}", report.leftovers()),
            )),
            None => printed.map_err(output_error),
        }
    }

    fn start_reading(&self, layout: Layout) -> Result<Input> {
        let keys = match &self.key_delimiter {
            Some(delimiter) => Keys::Before(delimiter.replace("\\t", "\t").into()),
            None if self.from_json && self.key.is_none() => Keys::of_shards(layout),
            None => Keys::Fixed(self.key.clone().map(OsString::into_vec)),
        };
        let mut splitter = Splitter {
            keys,
            is_json: self.from_json,
            layout,
            lines_done: 0,
            warned_of: Vec::new(),
        };
        let (sender, input) = mpsc::channel(1);
        if let Some(path) = &self.file {
            let file =
                std::fs::File::open(path).map_err(|error| format!("cannot be read: {error}"));
            let record = file
                .and_then(read_whole)
                .map_err(|why| CommandError::usage(format!("{} {why}", path.display())))?;
            sender
                .try_send(splitter.one(&record))
                .map_err(CommandError::failed)?;
            return Ok(input);
        }
        let runtime = tokio::runtime::Handle::current();
        let read = move || {
            let mut stdin = BufReader::with_capacity(READ_BYTES, std::io::stdin().lock());
            // The place is reserved first, so that no further long line waits here.
            while let Ok(place) = runtime.block_on(sender.reserve()) {
                match splitter.read(&mut stdin) {
                    Ok(batches) if batches.is_empty() => return,
                    Ok(batches) => place.send(Ok(batches)),
                    Err(why) => return place.send(Err(why)),
                }
            }
        };
        std::thread::Builder::new()
            .name("input".into())
            .spawn(read)
            .map_err(CommandError::failed)?;
        Ok(input)
    }
}

/// What the producers were given. Blank lines of JSON or of keyed text are no records.
#[derive(Default)]
struct Taken {
    records: u64,
    last_line: u64,
}

/// Hands the input to the producers. Fails if it stops before the end.
async fn feed<'a>(
    mut input: Input,
    producers: &[Producer<Queued<'a>>],
    room: &'a Semaphore,
    stops: &mut mpsc::Receiver<CommandError>,
    taken: &mut Taken,
) -> Result<()> {
    loop {
        let read = tokio::select! {
            biased;
            Some(cause) = stops.recv() => return Err(cause),
            read = input.recv() => read,
        };
        let Some(batches) = read else { return Ok(()) };
        for batch in batches.map_err(CommandError::failed)? {
            let key_bytes = batch.key.as_ref().map_or(0, |it| it.len());
            let bytes = batch.payloads.as_wire().len()
                + key_bytes
                + size_of_val(&batch.lines[..])
                + 2 * size_of::<Parcel<Queued>>();
            let permit = room.acquire_many(bytes.min(QUEUED_BYTES) as u32).await.ok();
            taken.records += batch.payloads.len() as u64;
            let last_line = batch.lines.last().map_or(0, |lines| lines.end - 1);
            taken.last_line = taken.last_line.max(last_line);
            producers[batch.shard as usize].push(Parcel {
                key: batch.key,
                payloads: batch.payloads,
                tag: Queued {
                    lines: batch.lines,
                    _room: permit,
                },
            });
        }
    }
}

/// Publishes what is pushed to `producer`, until the input has ended or the producer fails.
async fn produce<T>(
    client: &Client,
    producer: &Producer<T>,
    mut fed_all: watch::Receiver<bool>,
) -> std::result::Result<(), Box<Unstored<T>>> {
    loop {
        tokio::select! {
            biased;
            () = producer.wait_for_parcel() => {}
            _ = fed_all.wait_for(|is_fed| *is_fed) => return Ok(()),
        }
        Box::pin(producer.flush(client, |_, _| ())).await?;
    }
}

fn merged(parcels: Vec<Queued<'_>>) -> Vec<Range<u64>> {
    let mut ranges = Vec::from_iter(parcels.into_iter().flat_map(|parcel| parcel.lines));
    ranges.sort_unstable_by_key(|it| it.start);
    let mut merged = Vec::new();
    ranges.into_iter().for_each(|it| add_lines(&mut merged, it));
    merged
}

fn records(count: u64) -> String {
    format!("{count} record{}", if count == 1 { "" } else { "s" })
}

/// What became of the records that were read. Those whose lines are in neither list are durable.
struct Report {
    records: u64,
    unknown: Vec<Range<u64>>,
    unpublished: Vec<Range<u64>>,
    unread_from: Option<u64>,
}

impl Report {
    fn published(&self) -> u64 {
        self.records
            - self
                .unknown
                .iter()
                .chain(&self.unpublished)
                .map(|it| it.end - it.start)
                .sum::<u64>()
    }

    fn json(&self) -> serde_json::Value {
        let pairs =
            |ranges: &[Range<u64>]| Vec::from_iter(ranges.iter().map(|it| [it.start, it.end - 1]));
        json!({
            "published": self.published(), "unknown": pairs(&self.unknown),
            "not_published": pairs(&self.unpublished), "stopped_at": self.unread_from,
        })
    }

    fn leftovers(&self) -> String {
        let mut text = String::new();
        for (fate, ranges) in [
            ("may or may not be published", &self.unknown),
            ("are not published", &self.unpublished),
        ] {
            let mut list = Vec::from_iter(ranges.iter().take(LISTED).map(|it| match it.end - 1 {
                last if last == it.start => last.to_string(),
                last => format!("{}-{last}", it.start),
            }));
            if ranges.len() > LISTED {
                list.push(format!(
                    "and more up to {} (--json lists all)",
                    ranges[ranges.len() - 1].end - 1
                ));
            }
            if !list.is_empty() {
                text += &format!("\nlines that {fate}: {}", list.join(", "));
            }
        }
        text.extend(
            self.unread_from
                .map(|line| format!("\nnothing from line {line} on is published")),
        );
        text
    }
}
