//! Reads shards from subscriptions or single pages, and fails if records that it was asked for are deleted.

use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};

use felix_uring_protocol::wire::client::messages::{StartAt, StreamRecord, StreamRecords};
use felix_uring_protocol::wire::client::{EventBatch, ToClient};
use futures_util::future::join_all;
use futures_util::{TryStreamExt, stream};

use crate::position::{deleted_offsets, now_us};
use crate::{Attempt, Client, Connection, Fault, Lookup, Outage, Position, Record};

/// After so long without an event, the leader is asked whether the remaining offsets hold any. It doubles each time.
const FIRST_SILENCE: Duration = Duration::from_millis(20);
const LONGEST_SILENCE: Duration = Duration::from_secs(1);
/// The shards of which a page each is read at once, and held until its turn.
const READ_AHEAD_SHARDS: usize = 32;
/// A shard with more offsets left is not read ahead.
const READ_AHEAD_RECORDS: u64 = 1000;

/// What is left to read of one shard.
#[derive(Clone)]
pub struct Cursor {
    shard: u32,
    offsets: Range<u64>,
    /// Where the shard ended when the reader began.
    stored_end: u64,
    previous: Option<Previous>,
    /// Nothing is read yet, and the reader asks only for what the shard still has.
    may_start_later: bool,
    /// A start and an end that are still to come, so that their offsets are not known.
    from_us: Option<u64>,
    until_us: Option<u64>,
}

impl Cursor {
    /// No record below this offset is delivered.
    pub fn offset(&self) -> u64 {
        self.offsets.start
    }
}

/// Where a reader begins in a shard.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    At(Position),
    /// So many records before the end.
    Last(u64),
}

/// The last event before a cursor. A leader that lacks it has lost the end of the log, and reuses those offsets.
#[derive(Clone, Copy)]
struct Previous {
    offset: u64,
    time_us: u64,
}

/// Why a subscription is over.
enum Ending {
    Complete,
    /// The leader does not have the log that the cursor points into.
    Diverged,
}

/// Takes records, those of each shard in order. An error ends the read.
pub type Sink<'a> = &'a mut dyn FnMut(&mut dyn Iterator<Item = Record>) -> Attempt<()>;

pub struct Reader<'a> {
    client: &'a Client,
    pub until: Option<Position>,
    /// Whether to wait for new records at the end of a shard.
    pub follows: bool,
    /// The brokers' time at `began`. They date the records, and this host's clock may differ.
    began_us: u64,
    began: Instant,
    sink: RefCell<Sink<'a>>,
}

impl<'a> Reader<'a> {
    /// `brokers_time_us` is needed if a position is a time.
    pub fn new(client: &'a Client, brokers_time_us: Option<u64>, sink: Sink<'a>) -> Self {
        Self {
            client,
            until: None,
            follows: false,
            began_us: brokers_time_us.unwrap_or_else(now_us),
            began: Instant::now(),
            sink: RefCell::new(sink),
        }
    }

    /// Reads up to the cursors' ends: all shards at once if it follows them, and otherwise one after another.
    pub async fn run(&self, cursors: Vec<Cursor>) -> Attempt<()> {
        if !self.follows {
            return self.read_in_order(cursors).await;
        }
        stream::iter(cursors.into_iter().map(Ok))
            .try_for_each_concurrent(None, |cursor| self.read(cursor))
            .await
    }

    fn now_us(&self) -> u64 {
        self.began_us + self.began.elapsed().as_micros() as u64
    }

    pub async fn cursor(&self, shard: u32, from: Start) -> Attempt<Cursor> {
        let Self {
            client,
            follows,
            began_us,
            ..
        } = *self;
        let bounds = client.bounds(shard).await?;
        let (end, until_us) = match self.until {
            None => (u64::MAX, None),
            Some(Position::Time(at_us)) if follows && at_us > began_us => (u64::MAX, Some(at_us)),
            Some(until) => (until.resolve(client, shard, &bounds).await?, None),
        };
        let stored_end = end.min(bounds.end);
        let start = match from {
            Start::Last(count) => {
                client
                    .start_of_last(shard, bounds.start..stored_end, count)
                    .await?
            }
            Start::At(position) => position.replay_from(client, shard, &bounds).await?,
        };
        let offsets = start..if follows { end } else { stored_end };
        let mut cursor = Cursor {
            shard,
            offsets,
            stored_end: bounds.end,
            previous: self.previous(shard, bounds.start..start).await?,
            may_start_later: matches!(from, Start::At(Position::Earliest) | Start::Last(_)),
            from_us: None,
            until_us,
        };
        if let Start::At(position) = from {
            self.skip_until(&mut cursor, position);
        }
        Ok(cursor)
    }

    /// If `from` is a time that is still to come, the cursor leaves out the records before it.
    pub fn skip_until(&self, cursor: &mut Cursor, from: Position) {
        if let Position::Time(at_us) = from
            && at_us > self.began_us
        {
            cursor.from_us = Some(at_us);
        }
    }

    /// The last event among `offsets`, for a follower that has yet to receive one.
    async fn previous(&self, shard: u32, offsets: Range<u64>) -> Attempt<Option<Previous>> {
        if !self.follows {
            return Ok(None);
        }
        for offset in offsets.rev() {
            let request = self.client.read_request(shard, offset..offset + 1, 1);
            let page: StreamRecords = match self.client.call(shard, &request).await {
                Err(Fault::OutOfRange(_)) => break,
                page => page?,
            };
            if let Some(record) = page.records.first() {
                let time_us = record.timestamp_micros;
                return Ok(Some(Previous { offset, time_us }));
            }
        }
        Ok(None)
    }

    /// Reads one shard after another, so that the same records always give the same output. A subscription for each
    /// would cost a round trip for each, so shards that fit a page are read ahead.
    async fn read_in_order(&self, mut cursors: Vec<Cursor>) -> Attempt<()> {
        cursors.retain(|cursor| !cursor.offsets.is_empty());
        // Pages that did not hold their shard, less those that did. With large records, every page is read in vain.
        let mut net_misses = 0;
        for some in cursors.chunks(READ_AHEAD_SHARDS) {
            let is_worthwhile = cursors.len() > 1 && net_misses < READ_AHEAD_SHARDS as i64 / 2;
            let read_ahead = async |cursor: &Cursor| {
                let Cursor { shard, offsets, .. } = cursor;
                if !is_worthwhile || offsets.end - offsets.start > READ_AHEAD_RECORDS {
                    return None;
                }
                Some(self.client.read_in_one_page(*shard, offsets.clone()).await)
            };
            let pages = join_all(some.iter().map(read_ahead)).await;
            for (cursor, page) in some.iter().zip(pages) {
                match page.transpose()? {
                    Some(Some(records)) => {
                        net_misses -= 1;
                        self.deliver_page(cursor.shard, records)?;
                    }
                    tried => {
                        net_misses += i64::from(tried.is_some());
                        self.read(cursor.clone()).await?;
                    }
                }
            }
        }
        Ok(())
    }

    fn deliver_page(&self, shard: u32, records: Vec<StreamRecord>) -> Attempt<()> {
        self.deliver(
            records
                .into_iter()
                .map(|record| Record::stored(shard, record)),
        )
    }

    fn deliver(&self, mut records: impl Iterator<Item = Record>) -> Attempt<()> {
        self.client
            .blocking(|| self.sink.borrow_mut()(&mut records))
    }

    async fn read(&self, mut cursor: Cursor) -> Attempt<()> {
        let shard = cursor.shard;
        while !cursor.offsets.is_empty() {
            let subscribe = async |broker: &Connection, outage: &Outage| {
                self.subscribe(broker, outage, &mut cursor).await
            };
            match self.client.at_leader(shard, subscribe).await {
                Ok(Ending::Complete) => break,
                Err(Fault::OutOfRange(range)) if range.available > range.requested => {
                    // Records that were published after the reader began are owed to it.
                    let skips_new = cursor.offsets.end.min(range.available) > cursor.stored_end;
                    if !cursor.may_start_later || skips_new {
                        let deleted = range.requested..range.available;
                        return Err(deleted_offsets(self.client, shard, deleted));
                    }
                    cursor.offsets.start = range.available;
                    cursor.previous = None;
                }
                Ok(Ending::Diverged) | Err(Fault::OutOfRange(_)) => {
                    self.rewind(&mut cursor).await?
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(())
    }

    /// Goes back to the first record that was appended after the last one seen. That compares two leaders' clocks.
    async fn rewind(&self, cursor: &mut Cursor) -> Attempt<()> {
        let shard = cursor.shard;
        let bounds = self.client.bounds(shard).await?;
        let newer = match cursor.previous {
            Some(previous) => Position::Time(previous.time_us + 1),
            None => Position::Latest,
        };
        let newer = newer.resolve(self.client, shard, &bounds).await?;
        let start = newer.min(cursor.offsets.start);
        tracing::warn!(
            "shard {shard} has lost its last records, as it can in a failover unless its consistency is quorum; \
             going on at offset {start}, and records may have been missed"
        );
        cursor.offsets.start = start;
        if cursor.offsets.end <= cursor.stored_end {
            cursor.offsets.end = cursor.offsets.end.min(bounds.end);
        }
        cursor.previous = self.previous(shard, bounds.start..start).await?;
        Ok(())
    }

    async fn subscribe(
        &self,
        broker: &Connection,
        outage: &Outage,
        cursor: &mut Cursor,
    ) -> Attempt<Ending> {
        let shard = cursor.shard;
        if let Some(previous) = cursor.previous {
            match self.client.look_up(broker, shard, previous.offset).await? {
                // The offsets between that event and the cursor held none, but may have been reused.
                Lookup::Event(record) if record.timestamp_micros == previous.time_us => {
                    cursor.offsets.start = previous.offset + 1
                }
                Lookup::Trimmed => {}
                Lookup::Event(_) | Lookup::NoEvent | Lookup::BeyondEnd => {
                    return Ok(Ending::Diverged);
                }
            }
        }
        let start = StartAt::Offset(cursor.offsets.start);
        let mut events = self.client.subscribe(broker, shard, start).await?.events;
        let mut silence = FIRST_SILENCE;
        while !cursor.offsets.is_empty() {
            // Events are read during the search for the end: unread ones fill the window that its answers need.
            let frame = tokio::select! {
                biased;
                frame = events.next() => frame?,
                end = self.wait_for_end(broker, outage, cursor, &mut silence) => return end.map(|()| Ending::Complete),
            };
            let ToClient::Events(batch) = frame else {
                return Err(Fault::of(frame));
            };
            outage.end();
            self.deliver_batch(cursor, batch)?;
            // With a slow reader the next batch is always there, and would keep the other shards waiting.
            tokio::task::yield_now().await;
        }
        Ok(Ending::Complete)
    }

    /// Returns once no event is left to read. A subscriber hears nothing of offsets that hold no event, or of time
    /// that passes.
    async fn wait_for_end(
        &self,
        broker: &Connection,
        outage: &Outage,
        cursor: &Cursor,
        silence: &mut Duration,
    ) -> Attempt<()> {
        let shard = cursor.shard;
        let end = cursor.offsets.end;
        let mut is_event_coming = false;
        loop {
            tokio::time::sleep(*silence).await;
            let has_lasted = *silence == LONGEST_SILENCE;
            *silence = LONGEST_SILENCE.min(2 * *silence);
            let is_late = cursor.until_us.is_some_and(|until_us| {
                until_us + (LONGEST_SILENCE.as_micros() as u64) < self.now_us()
            });
            if !is_event_coming && (end < u64::MAX || is_late) {
                let page = self
                    .client
                    .read_first(broker, shard, cursor.offsets.clone())
                    .await?;
                is_event_coming = !page.records.is_empty();
                if !is_event_coming && (is_late || page.next_offset >= end) {
                    return Ok(());
                }
                if !is_event_coming && end <= cursor.stored_end {
                    // This read is refused if a new leader's log ends earlier.
                    self.client.read_first(broker, shard, end..end).await?;
                }
            }
            if has_lasted {
                outage.end();
            }
        }
    }

    fn deliver_batch(&self, cursor: &mut Cursor, batch: EventBatch) -> Attempt<()> {
        let shard = cursor.shard;
        let first = batch.base_offset.unwrap_or(cursor.offsets.start);
        let times = batch
            .times_us
            .ok_or_else(|| Fault::failed("the broker sends no times; upgrade it"))?;
        let first_late = |until_us| times.iter().position(|time_us| *time_us >= until_us);
        if let Some(late) = cursor.until_us.and_then(first_late) {
            cursor.offsets.end = first + late as u64;
        }
        cursor.offsets.start = first + times.len() as u64;
        cursor.may_start_later = false;
        if let Some(&time_us) = times.last() {
            let offset = cursor.offsets.start - 1;
            cursor.previous = Some(Previous { offset, time_us });
        }
        let records = (first..cursor.offsets.end)
            .zip(times)
            .zip(batch.payloads)
            .map(|((offset, time_us), payload)| Record {
                shard,
                offset,
                time_us,
                payload,
            })
            .skip_while(|record| Some(record.time_us) < cursor.from_us);
        self.deliver(records)
    }
}
