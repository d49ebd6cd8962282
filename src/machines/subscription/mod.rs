//! A subscriber's place in a log: where it starts, what it may be sent next, why it ends.
//!
//! `Subscription` is a state machine that holds no records. It is told when records become readable and when the client
//! can take more, and says what to fetch: records just written are taken from memory while the subscriber keeps up, and
//! read from the log once it does not. A slow subscriber therefore costs one *cursor* (the next offset to deliver) and
//! a limited number of *bytes in flight* (queued for the client, waiting for QUIC flow control). It never holds up a
//! publisher.
//!
//! Invariants:
//! * SUB-1: offsets are delivered in order, each once, without a gap the client is not told of.
//! * SUB-2: a batch is fetched only when a whole one fits under the limit on bytes in flight. So the
//!   limit is exceeded only by a single record that is larger than a batch.
//! * SUB-3: nothing at or past the readable end is ever fetched.
//! * SUB-4: a subscription ends exactly once, and nothing is sent afterwards.
//! * SUB-5: a range is complete only if every event in it was delivered.

#[cfg(test)]
mod tests;

use std::ops::Range;

use felix_uring_protocol::ids::Offset;

use super::outcome::Target;

/// Where a subscription starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StartPosition {
    /// Only records that become readable after the subscription opens.
    Latest,
    /// The oldest record kept.
    Earliest,
    /// Exactly this offset.
    At(Offset),
}

/// Why a subscription cannot start at the requested offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StartRefusal {
    #[error("offset {requested} is gone; the oldest kept is {available}")]
    TooOld {
        requested: Offset,
        available: Offset,
    },
    #[error("offset {requested} is in the future; the end is {available}")]
    InFuture {
        requested: Offset,
        available: Offset,
    },
    /// The offset is stored, but the leader does not know yet that it is committed. Subscribing again later may
    /// succeed.
    #[error("offset {requested} cannot be shown yet")]
    NotShownYet { requested: Offset },
}

/// A log's offsets. Readers may see the records in `oldest..end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readable {
    pub oldest: Offset,
    /// The readable end: one past the newest record that readers may see.
    pub end: Offset,
    /// One past the newest stored record, committed or not; at least `end`.
    pub held_end: Offset,
}

/// What the client is told when the subscription begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opened {
    /// The first offset that will be delivered.
    pub start: Offset,
    /// The readable end of the log when the subscription opened.
    pub live: Offset,
}

/// Why a subscription ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndReason {
    /// This broker no longer leads the shard. `owner` is the new leader, if known.
    ShardMoved { owner: Option<Target> },
    /// The stream no longer exists.
    StreamDeleted,
    /// The client stopped the *event stream*, the QUIC stream of the subscription, so no final frame can be sent.
    StoppedByClient,
    /// Records the subscriber had not read were trimmed.
    Lagged,
    /// The log cannot be read.
    StorageFailed,
    /// The broker is stopping: the connection closes, and the client resumes elsewhere.
    Draining,
}

/// Why a subscription ended, and the offset from which the client may resume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    pub reason: EndReason,
    pub resume_from: Offset,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionStep {
    /// Fetch records from memory or from the log, at most `max_bytes` but at least one record, all below `before`;
    /// report with [`Subscription::on_records`] or `on_trimmed`.
    Fetch {
        from: Offset,
        before: Offset,
        max_bytes: usize,
    },
    /// Everything readable is delivered: wait for [`Subscription::on_readable`].
    AwaitRecords,
    /// Too many bytes are in flight to the client to send another batch: wait for [`Subscription::on_untaken`].
    AwaitRoom,
    /// A fetch is in flight.
    AwaitFetch,
    /// The subscription has ended; returned once. Tell the client why, if that is still possible, and end the event
    /// stream.
    Ended(Ended),
    /// The subscription has ended, and `Ended` was already returned.
    Done,
}

/// What to do with fetched records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// Send the records, and tell the client that the `skipped_before` offsets just below them are hidden records.
    Send { skipped_before: u64 },
    /// Drop the records: they are not the requested ones, or the subscription ended meanwhile.
    Discard,
}

/// Limits on the bytes in flight to one subscriber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubscriptionLimits {
    /// The most bytes that may be queued on the subscriber's QUIC stream, waiting for flow control.
    pub in_flight_bytes: usize,
    /// The most bytes in one batch of events.
    pub batch_bytes: usize,
    /// Bytes of one event batch while the subscriber is throttled by `Subscription::set_held_back`.
    pub held_back_batch_bytes: usize,
}

impl Default for SubscriptionLimits {
    fn default() -> Self {
        Self {
            in_flight_bytes: 4 << 20,
            batch_bytes: 1 << 20,
            held_back_batch_bytes: 64 << 10,
        }
    }
}

impl SubscriptionLimits {
    /// Batches that may be in flight.
    pub fn capacity(&self) -> usize {
        (self.in_flight_bytes / self.batch_bytes).max(1)
    }

    /// These limits, lowered to the number of batches in flight that a client asked for (at least one).
    pub fn with_capacity(self, asked: u32) -> Self {
        let in_flight_bytes = (asked as usize).clamp(1, self.capacity()) * self.batch_bytes;
        Self {
            in_flight_bytes,
            ..self
        }
    }
}

/// One subscriber's progress through a log: the next offset to deliver, and the bytes in flight.
#[derive(Debug, Clone)]
pub struct Subscription {
    limits: SubscriptionLimits,
    next: Offset,
    /// The first offset that the client does not want.
    range_end: Option<Offset>,
    /// The number of hidden records (such as copy records) just below `next` that the client has yet to be told of.
    skipped: u64,
    readable_end: Offset,
    in_flight_bytes: usize,
    /// The subscriber is throttled by `set_held_back`.
    held_back: bool,
    fetching: bool,
    end: Option<EndReason>,
    end_reported: bool,
}

impl Subscription {
    /// Opens a subscription at `start`. From this turn on, the caller must report newly readable records with
    /// [`Self::on_readable`], so that none is missed.
    pub fn open(
        start: StartPosition,
        log: Readable,
        limits: SubscriptionLimits,
    ) -> Result<(Self, Opened), StartRefusal> {
        let next = match start {
            StartPosition::Latest => log.end,
            StartPosition::Earliest => log.oldest,
            StartPosition::At(requested) if requested < log.oldest => {
                return Err(StartRefusal::TooOld {
                    requested,
                    available: log.oldest,
                });
            }
            StartPosition::At(requested) if requested > log.end && requested <= log.held_end => {
                return Err(StartRefusal::NotShownYet { requested });
            }
            StartPosition::At(requested) if requested > log.end => {
                return Err(StartRefusal::InFuture {
                    requested,
                    available: log.end,
                });
            }
            StartPosition::At(requested) => requested,
        };
        let subscription = Self {
            limits,
            next,
            range_end: None,
            skipped: 0,
            readable_end: log.end,
            in_flight_bytes: 0,
            held_back: false,
            fetching: false,
            end: None,
            end_reported: false,
        };
        let opened = Opened {
            start: next,
            live: log.end,
        };
        Ok((subscription, opened))
    }

    /// Limits the subscription to the offsets below `end`. The caller cuts fetched records there, and asks
    /// [`Self::completed_range_end`] before each step.
    pub fn until(mut self, end: Option<Offset>) -> Self {
        self.range_end = end;
        self
    }

    /// The first offset that the client does not want.
    pub fn range_end(&self) -> Option<Offset> {
        self.range_end
    }

    /// The end of the range, once all its events are delivered. A trim that moves the cursor past it completes nothing.
    pub fn completed_range_end(&self) -> Option<Offset> {
        self.range_end
            .filter(|end| self.next >= *end && !self.is_ending())
    }

    /// The next offset to deliver.
    pub fn next_offset(&self) -> Offset {
        self.next
    }

    /// What to do next. `Ended` and each `Fetch` are returned only once; polling again gives `Done` or `AwaitFetch`.
    pub fn poll_step(&mut self) -> SubscriptionStep {
        if let Some(reason) = &self.end {
            if self.end_reported {
                return SubscriptionStep::Done;
            }
            self.end_reported = true;
            return SubscriptionStep::Ended(Ended {
                reason: reason.clone(),
                resume_from: self.next,
            });
        }
        if self.fetching {
            return SubscriptionStep::AwaitFetch;
        }
        if !self.has_room() {
            return SubscriptionStep::AwaitRoom;
        }
        if self.next >= self.readable_end {
            return SubscriptionStep::AwaitRecords;
        }
        self.fetching = true;
        // The batch size does not depend on the bytes in flight, so that subscribers at the same offset can share the
        // read.
        SubscriptionStep::Fetch {
            from: self.next,
            before: self.readable_end,
            max_bytes: match self.held_back {
                true => self.limits.held_back_batch_bytes,
                false => self.limits.batch_bytes,
            },
        }
    }

    /// Whether the subscription is ending or has ended.
    pub fn is_ending(&self) -> bool {
        self.end.is_some()
    }

    /// Whether another batch may be sent. Always true with nothing in flight, so that other subscribers cannot starve
    /// this one by using up the memory that all subscribers share.
    fn has_room(&self) -> bool {
        let fits = self.in_flight_bytes + self.limits.batch_bytes <= self.limits.in_flight_bytes;
        self.in_flight_bytes == 0 || fits && !self.held_back
    }

    /// Throttles the subscriber to one small batch in flight. Set while subscribers exceed their shared limit on
    /// memory, or while the tenant is near its quota of outgoing bytes.
    pub fn set_held_back(&mut self, held_back: bool) {
        self.held_back = held_back;
    }

    /// Records below `end` may be read now. An `end` lower than an earlier one is ignored.
    pub fn on_readable(&mut self, end: Offset) {
        self.readable_end = self.readable_end.max(end);
    }

    /// Completes a fetch that returned the records at `offsets`, `bytes` long when encoded. An empty range means that
    /// it found none.
    pub fn on_records(&mut self, offsets: Range<Offset>, bytes: usize) -> Delivery {
        let expected = std::mem::replace(&mut self.fetching, false);
        let is_wanted = expected
            && self.end.is_none()
            && offsets.start >= self.next
            && offsets.start < offsets.end
            && offsets.end <= self.readable_end;
        if !is_wanted {
            return Delivery::Discard;
        }
        let skipped_before = offsets.start.0 - self.next.0 + std::mem::take(&mut self.skipped);
        self.next = offsets.end;
        self.in_flight_bytes = self.in_flight_bytes.saturating_add(bytes);
        Delivery::Send { skipped_before }
    }

    /// Abandons the fetch without advancing the cursor, so the same records will be fetched again.
    pub fn cancel_fetch(&mut self) {
        self.fetching = false;
    }

    /// Notes that `offsets` records just below the cursor are hidden from readers. The next delivery reports them.
    pub fn on_no_events(&mut self, offsets: u64) {
        self.skipped = offsets;
    }

    /// Counts `bytes` as in flight without advancing the cursor, as for the current values that a cache watch sends
    /// first.
    pub fn on_sent(&mut self, bytes: usize) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_add(bytes);
    }

    pub fn limits(&self) -> SubscriptionLimits {
        self.limits
    }

    /// Lowers the bytes in flight to `bytes`, the amount still queued on the subscriber's QUIC stream.
    pub fn on_untaken(&mut self, bytes: usize) {
        self.in_flight_bytes = self.in_flight_bytes.min(bytes);
    }

    /// The log now starts at `oldest`. A subscriber that had not read that far has lost records
    /// and is told so, with the place to resume from.
    pub fn on_trimmed(&mut self, oldest: Offset) {
        self.fetching = false;
        if self.next < oldest && self.end.is_none() {
            self.end(EndReason::Lagged);
            self.next = oldest;
        }
    }

    /// Ends the subscription. If it is already ending, the earlier reason is kept.
    pub fn end(&mut self, reason: EndReason) {
        if self.end.is_none() {
            self.end = Some(reason);
            self.fetching = false;
        }
    }
}
