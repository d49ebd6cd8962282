//! Finds offsets of a stream's shard with bounded reads.

use std::ops::Range;

use felix_uring_protocol::wire::client::messages::{
    LogStart, LogStartView, StreamRead, StreamRecord, StreamRecords,
};

use crate::{Attempt, Client, Connection, Fault, Outage, encode, request};

const PAGE_BYTES: u64 = 256 << 10;
/// A full page, in base64 and with its offsets and times, is shorter. A page with one huge record is not.
const MAX_PAGE_FRAME_BYTES: usize = 1 << 20;

/// What a shard holds at one offset.
pub enum Lookup {
    Event(StreamRecord),
    NoEvent,
    Trimmed,
    BeyondEnd,
}

impl Client {
    /// `max_records` of 0 is as many as fit a page.
    pub(crate) fn read_request(
        &self,
        shard: u32,
        offsets: Range<u64>,
        max_records: u64,
    ) -> StreamRead {
        let (from, end) = (offsets.start, Some(offsets.end));
        let max_bytes = if max_records == 1 { 1 } else { PAGE_BYTES };
        request!(
            self,
            StreamRead {
                stream,
                shard,
                from,
                end,
                max_records,
                max_bytes,
                request_id: 0
            }
        )
    }

    /// Reads at most one record at `broker`, in an attempt of [`Self::at_leader`].
    pub(crate) async fn read_first(
        &self,
        broker: &Connection,
        shard: u32,
        offsets: Range<u64>,
    ) -> Attempt<StreamRecords> {
        let request = encode(&self.read_request(shard, offsets, 1))?;
        self.in_time(broker.call(request)).await
    }

    /// The events at `offsets`; `None` unless the shard has all those offsets and one page holds them.
    pub(crate) async fn read_in_one_page(
        &self,
        shard: u32,
        offsets: Range<u64>,
    ) -> Attempt<Option<Vec<StreamRecord>>> {
        let count = offsets.end.saturating_sub(offsets.start);
        let request = encode(&self.read_request(shard, offsets.clone(), count))?;
        let read = async |broker: &Connection, _: &Outage| {
            let call = broker.call_within::<StreamRecords>(request.clone(), MAX_PAGE_FRAME_BYTES);
            self.in_time(call).await
        };
        let page = match self.at_leader(shard, read).await {
            Err(Fault::OutOfRange(_)) => None,
            page => page?,
        };
        let whole = page.filter(|page| page.next_offset >= offsets.end);
        Ok(whole.map(|page| page.records))
    }

    /// Asks `broker` about one offset, in an attempt of [`Self::at_leader`].
    pub async fn look_up(&self, broker: &Connection, shard: u32, offset: u64) -> Attempt<Lookup> {
        let next = offset + 1;
        let found = async {
            let mut page = self.read_first(broker, shard, offset..next).await?;
            if page.next_offset > offset {
                return Ok(page.records.pop().map_or(Lookup::NoEvent, Lookup::Event));
            }
            // Either the log ends here, so that this read is refused, or a new leader has yet to commit the record.
            self.read_first(broker, shard, next..next).await?;
            Err(Fault::lost(format!("offset {offset} is not committed yet")))
        };
        match found.await {
            Err(Fault::OutOfRange(range)) if range.available > range.requested => {
                Ok(Lookup::Trimmed)
            }
            Err(Fault::OutOfRange(_)) => Ok(Lookup::BeyondEnd),
            found => found,
        }
    }

    /// The offset in the shard that is nearest to `offset`.
    async fn nearest(&self, shard: u32, offset: u64) -> Attempt<u64> {
        match self
            .call::<StreamRecords>(shard, &self.read_request(shard, offset..offset, 1))
            .await
        {
            Err(Fault::OutOfRange(it)) => Ok(it.available),
            page => page.map(|_| offset),
        }
    }

    /// The offsets that can be read now.
    pub async fn bounds(&self, shard: u32) -> Attempt<Range<u64>> {
        Ok(self.nearest(shard, 0).await?..self.nearest(shard, u64::MAX).await?)
    }

    /// Where the shard begins now.
    pub async fn log_start(&self, shard: u32) -> Attempt<LogStartView> {
        let request = request!(
            self,
            LogStart {
                stream,
                shard,
                request_id: 0
            }
        );
        self.call(shard, &request).await
    }

    /// Where the last `count` records among `offsets` begin. They are counted, because some offsets hold no event.
    pub(crate) async fn start_of_last(
        &self,
        shard: u32,
        offsets: Range<u64>,
        mut count: u64,
    ) -> Attempt<u64> {
        let mut start = offsets.end;
        while count > 0 {
            let mut unread = start.saturating_sub(count)..start;
            if unread.start <= offsets.start {
                return Ok(offsets.start);
            }
            start = unread.start;
            while !unread.is_empty() {
                let request = self.read_request(shard, unread.clone(), 0);
                let page: StreamRecords = match self.call(shard, &request).await {
                    // Retention has overtaken the search.
                    Err(Fault::OutOfRange(range)) if range.available > range.requested => {
                        return Ok(range.available);
                    }
                    page => page?,
                };
                count = count.saturating_sub(page.records.len() as u64);
                unread.start = page.next_offset.max(unread.start + 1);
            }
        }
        Ok(start)
    }
}
