//! `consume`: prints a stream's records, from subscriptions or as a member of a consumer group.

use std::cell::RefCell;
use std::io::Write;
use std::ops::Range;
use std::time::Duration;

use clap::Args;
use felix_uring_client::{encode, request, Attempt, Client, Connection, Fault, Outage};
use felix_uring_protocol::wire::client::messages::{
    CacheOk, GroupAck, GroupPoll, GroupRecords, StartAt, StreamRecords,
};
use felix_uring_protocol::wire::client::{ErrorCode, ToClient};
use futures_util::{stream, TryStreamExt};

use super::client::{each, ClientArgs};
use super::position::Position;
use super::print::{Format, Record};
use super::{stream_name, Name, Result};
use crate::exit::output_error;
use crate::since_epoch;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring consume stream/t1/default/events\n  \
    felix-uring consume stream/t1/default/events --last 10 --follow\n  \
    felix-uring consume stream/t1/default/events --from 2026-01-31T12:00:00Z --until 15m --json\n  \
    felix-uring consume stream/t1/default/events --group billing\n\n\
    A POSITION is earliest, latest, an offset, a time with its zone, or an age such as 15m.";

/// After so long without an event, the leader is asked whether the remaining offsets hold any. It doubles each time.
const FIRST_SILENCE: Duration = Duration::from_millis(20);
const LONGEST_SILENCE: Duration = Duration::from_secs(1);
/// Few enough that a slow reader takes them before their claims lapse.
const POLL_RECORDS: u32 = 256;
const POLL_WAIT_MS: u64 = 500;

#[derive(Debug, Args)]
pub(crate) struct Consume {
    /// stream/TENANT/NAMESPACE/NAME
    #[arg(value_parser = stream_name)]
    name: Name,
    /// Where to begin
    #[arg(long, value_name = "POSITION", default_value = "earliest")]
    from: Position,
    /// Begin at the last N records of each shard
    #[arg(long, value_name = "N", conflicts_with = "from")]
    last: Option<u64>,
    /// Stop before this position
    #[arg(long, value_name = "POSITION")]
    until: Option<Position>,
    /// Read only this shard
    #[arg(long, value_name = "N")]
    shard: Option<u32>,
    /// Take records as a member of this consumer group, and acknowledge each once it is printed
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["from", "last", "until"])]
    group: Option<String>,
    /// Wait for new records at the end
    #[arg(long, short)]
    follow: bool,
    /// Print one JSON object a record: shard, offset, time, and payload or payload_base64
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// What is left to read of one shard.
struct Cursor {
    shard: u32,
    offsets: Range<u64>,
    /// A `--from` and an `--until` that are still to come, so that their offsets are not known.
    from_us: Option<u64>,
    until_us: Option<u64>,
}

struct Reader<'a> {
    args: &'a Consume,
    client: &'a Client,
    format: Format,
    out: RefCell<(&'a mut dyn Write, Vec<u8>)>,
}

/// Ends at the first error of any. `try_join_all` would keep it back while an earlier shard is still followed.
async fn all_at_once<S>(
    shards: impl IntoIterator<Item = S>,
    work: impl AsyncFn(S) -> Result<()>,
) -> Result<()> {
    stream::iter(shards.into_iter().map(Ok))
        .try_for_each_concurrent(None, |it| work(it))
        .await
}

fn now_us() -> u64 {
    since_epoch().as_micros() as u64
}

impl Consume {
    pub(super) async fn run(&self, out: &mut dyn Write) -> Result<()> {
        self.client
            .with(&self.name, async |client| {
                let (format, out) = (
                    Format::of(self.json),
                    RefCell::new((&mut *out as _, Vec::new())),
                );
                Reader {
                    args: self,
                    client,
                    format,
                    out,
                }
                .run()
                .await
            })
            .await
    }
}

impl Reader<'_> {
    async fn run(&self) -> Result<()> {
        let (args, shards) = (self.args, self.client.shards(self.args.shard)?);
        if let Some(group) = &args.group {
            return all_at_once(shards, async |shard| self.take_part(shard, group).await).await;
        }
        args.until
            .iter()
            .chain([&args.from])
            .try_for_each(|it| it.check_shards(&shards))?;
        let cursors = each(shards, async |shard| self.cursor(shard).await).await?;
        if args.follow {
            return all_at_once(cursors, async |it| self.read(it).await).await;
        }
        // One shard after another, so that the same records always give the same output.
        for cursor in cursors {
            self.read(cursor).await?;
        }
        Ok(())
    }

    async fn cursor(&self, shard: u32) -> Result<Cursor> {
        let (args, client, began_us) = (self.args, self.client, now_us());
        let bounds = client.bounds(shard).await?;
        let (end, until_us) = match args.until {
            None => (u64::MAX, None),
            Some(Position::Time(at_us)) if args.follow && at_us > began_us => {
                (u64::MAX, Some(at_us))
            }
            Some(until) => (until.resolve(client, shard, &bounds).await?, None),
        };
        let stored_end = end.min(bounds.end);
        let start = match args.last {
            Some(count) => {
                client
                    .start_of_last(shard, bounds.start..stored_end, count)
                    .await?
            }
            None => args.from.locate(client, shard, &bounds).await?,
        };
        let offsets = start..if args.follow { end } else { stored_end };
        let from_us = match args.from {
            Position::Time(at_us) if at_us > began_us => Some(at_us),
            _ => None,
        };
        Ok(Cursor {
            shard,
            offsets,
            from_us,
            until_us,
        })
    }

    async fn read(&self, mut cursor: Cursor) -> Result<()> {
        let shard = cursor.shard;
        while !cursor.offsets.is_empty() {
            let subscribe = async |broker: &Connection, outage: &Outage| {
                self.subscribe(broker, outage, &mut cursor).await
            };
            match self.client.at_leader(shard, subscribe).await {
                Err(Fault::OutOfRange(it)) if it.available > it.requested => {
                    tracing::warn!(
                        "shard {shard}: the offsets {} to {} were trimmed",
                        it.requested,
                        it.available - 1
                    );
                    cursor.offsets.start = it.available;
                }
                ended => ended?,
            }
        }
        Ok(())
    }

    async fn subscribe(
        &self,
        broker: &Connection,
        outage: &Outage,
        cursor: &mut Cursor,
    ) -> Attempt<()> {
        let (client, shard) = (self.client, cursor.shard);
        let start = StartAt::Offset(cursor.offsets.start);
        let mut events = client.subscribe(broker, shard, start).await?.events;
        let mut silence = FIRST_SILENCE;
        while !cursor.offsets.is_empty() {
            let batch = match tokio::time::timeout(silence, events.next()).await {
                Ok(frame) => match frame? {
                    ToClient::Events(batch) => batch,
                    other => return Err(Fault::of(other)),
                },
                Err(_) => {
                    self.look_for_end(broker, cursor).await?;
                    if silence == LONGEST_SILENCE {
                        outage.end();
                    }
                    silence = LONGEST_SILENCE.min(2 * silence);
                    continue;
                }
            };
            outage.end();
            let first = batch.base_offset.unwrap_or(cursor.offsets.start);
            let times = batch
                .times_us
                .ok_or_else(|| Fault::failed("the broker sends no times; upgrade it"))?;
            if let Some(late) = cursor
                .until_us
                .and_then(|until| times.iter().position(|it| *it >= until))
            {
                cursor.offsets.end = first + late as u64;
            }
            cursor.offsets.start = first + times.len() as u64;
            let records = (first..cursor.offsets.end).zip(times).zip(batch.payloads);
            let records = records.skip_while(|((_, time_us), _)| Some(*time_us) < cursor.from_us);
            self.print(records.map(|((offset, time_us), payload)| Record {
                shard,
                offset,
                time_us,
                payload,
            }))?;
        }
        Ok(())
    }

    /// A subscriber hears nothing of offsets that hold no event, or of time that passes.
    async fn look_for_end(&self, broker: &Connection, cursor: &mut Cursor) -> Attempt<()> {
        let is_late = cursor
            .until_us
            .is_some_and(|it| it + (LONGEST_SILENCE.as_micros() as u64) < now_us());
        if cursor.offsets.end < u64::MAX || is_late {
            let request = encode(&self.client.read_request(
                cursor.shard,
                cursor.offsets.clone(),
                1,
            ))?;
            let page: StreamRecords = self.client.in_time(broker.call(request)).await?;
            if page.records.is_empty() && (is_late || page.next_offset >= cursor.offsets.end) {
                cursor.offsets.end = cursor.offsets.start;
            }
        }
        Ok(())
    }

    /// Polls until the group has nothing more below the shard's present end.
    async fn take_part(&self, shard: u32, group: &str) -> Result<()> {
        let (client, follows) = (self.client, self.args.follow);
        let end = super::group::describe(client, shard, group).await?.tail;
        let poll = request!(
            client,
            GroupPoll {
                stream,
                shard,
                group: group.to_owned(),
                max_records: POLL_RECORDS,
                wait_ms: if follows { POLL_WAIT_MS } else { 0 },
                request_id: 0,
                consumer: None,
                reclaim: false,
                visibility_ms: 0,
            }
        );
        loop {
            let records = client.call::<GroupRecords>(shard, &poll).await?.records;
            let offsets = Vec::from_iter(records.iter().map(|it| it.offset));
            self.print(records.into_iter().map(|it| Record {
                shard,
                offset: it.offset,
                time_us: it.timestamp_micros.unwrap_or(0),
                payload: it.payload.0,
            }))?;
            let acknowledge = async |broker: &Connection, _: &Outage| {
                client
                    .in_time(self.acknowledge(broker, &poll, &offsets))
                    .await
            };
            let is_settled = client.at_leader(shard, acknowledge).await?;
            if !follows && is_settled && offsets.last().is_none_or(|last| *last >= end) {
                return Ok(());
            }
        }
    }

    /// False if a failover has ended the claims, so that the records come again.
    async fn acknowledge(
        &self,
        broker: &Connection,
        poll: &GroupPoll,
        offsets: &[u64],
    ) -> Attempt<bool> {
        let mut stream = broker.open().await?;
        // Only an ack that moves the group's position waits for the disk, so the lowest goes last.
        for &offset in offsets.iter().rev() {
            let (shard, group) = (poll.shard, poll.group.clone());
            stream
                .send(encode(&request!(
                    self.client,
                    GroupAck {
                        stream,
                        shard,
                        group,
                        offset,
                        request_id: offset
                    }
                ))?)
                .await;
        }
        for _ in offsets {
            match stream.answers.expect::<CacheOk>().await {
                Err(fault) if fault.has_code(ErrorCode::StaleClaim) => return Ok(false),
                answer => answer?,
            };
        }
        broker.release(stream);
        Ok(true)
    }

    fn print(&self, mut records: impl Iterator<Item = Record>) -> Result<()> {
        let (out, text) = &mut *self.out.borrow_mut();
        text.clear();
        records
            .try_for_each(|it| self.format.write_line(text, &it))
            .and_then(|()| out.write_all(text))
            .and_then(|()| out.flush())
            .map_err(output_error)
    }
}
