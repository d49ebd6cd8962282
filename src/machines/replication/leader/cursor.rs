//! The leader's view of one follower's progress in one log, and the request to send next.
//!
//! Answers are applied in [`answers`](super::answers).
//!
//! A cursor starts with a probe: an empty batch at the last inherited record that is proven equal. The
//! answer says how far the follower's log matches. So a caught-up follower costs one small exchange however long
//! the log is, and any other is compared from that record on. Then batches are pipelined on one ordered
//! stream. A refusal or a lost answer discards the window of requests in flight, and their records are sent again;
//! the follower skips those it already has.

use std::collections::VecDeque;
use std::ops::Range;

use felix_uring_protocol::ids::Offset;

use super::halt::HaltReason;
use super::limits::ShipLimits;
use super::pace::Doubling;
use super::status::{Exchange, Surplus};
use crate::MonoTime;

/// The id of a request to a follower. Ids ascend within one cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct RequestId(pub u64);

/// A request to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Request {
    /// An empty batch at this offset, which finds out how far the follower's log matches.
    Probe { at: Offset },
    /// The driver reads the leader's records from `from` on, calls `on_fetched`, and sends them to the follower.
    Fetch {
        from: Offset,
        max_bytes: u32,
        max_records: u32,
    },
    /// Announces the leader's base. A follower with an empty log starts its log there.
    Bootstrap { base: Offset },
    /// The follower discards its log and starts an empty one at `base`.
    Rebuild { base: Offset },
    /// Requests the follower's status; see
    /// [`ReplicateBody::Status`](crate::replication::ReplicateBody::Status).
    Status { confirm: bool },
    /// The follower trims its log to the leader's base.
    Trim { base: Offset },
}

/// A request for the driver to carry out, with its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct NumberedRequest {
    pub id: RequestId,
    pub request: Request,
}

/// The result of reading the leader's log for an [`Request::Fetch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fetched {
    /// At least one record, from the requested offset up to `end`.
    Records { end: Offset, bytes: u64 },
    /// The requested offset is below the leader's base.
    Trimmed,
    /// The leader's own log cannot be read now.
    Failed,
}

/// The offsets of the leader's log that a cursor needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogView {
    pub base: u64,
    /// One past the last synced record; nothing above it is shipped.
    pub synced: u64,
    /// The known commit offset, on the main log of a `Quorum` shard only. No bootstrap or rebuild may use a higher
    /// base: the follower's answer would advance the commit offset over records that the follower does not hold.
    pub committed: Option<u64>,
    /// The highest offset from which a follower that has acknowledged nothing may ask for records. A follower that asks
    /// for a higher one may have trimmed records that this log never had, and is sent the leader's base instead.
    pub heads_end: u64,
    /// The shard is not open yet, so a failed request to the follower is retried after a delay between
    /// `ShipLimits::probe_base` and `probe_max`.
    pub is_probing: bool,
    /// For a compacted log, the offset after the live values that compaction appended again. A follower is told to trim
    /// to the base only once it has reached this offset.
    pub restated: Option<u64>,
}

impl LogView {
    pub(super) fn may_place(&self) -> bool {
        self.committed
            .is_none_or(|committed| self.base <= committed)
    }
}

/// Why shipping to a follower is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PauseCause {
    /// The follower's catalog does not have this generation yet.
    StaleRoute,
    Unavailable,
    Overload,
    /// The request could not be sent, or no answer came.
    Unreachable,
    /// The follower's disk is full or has failed; it is retried periodically.
    StorageFailed,
    /// The follower keeps answering `LogGap` (resend from a given offset) without accepting a batch.
    GapLoop,
    /// The follower acknowledged less than it was sent.
    Behind,
    /// The leader's own log could not be read.
    OwnRead,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Pause {
    pub until: MonoTime,
    pub cause: PauseCause,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Halt {
    pub reason: HaltReason,
    /// The earliest time at which a rebuild may be requested, or a follower that has refused requests is tried again.
    pub retry_at: MonoTime,
    /// A rebuild request is in flight.
    pub is_asked: bool,
    /// The offset of the first differing record, if the follower named one.
    pub differs_at: u64,
}

impl Halt {
    /// Whether the cause may pass on the follower alone, unseen by the leader.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(
            self.reason,
            HaltReason::Unauthorized | HaltReason::Malformed
        )
    }
}

/// A request in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Probe {
        at: u64,
    },
    Records {
        first: u64,
        end: u64,
        bytes: u64,
    },
    Bootstrap,
    /// A trim or bootstrap request that only lets the follower trim to `base`; it already has the records from there
    /// on. Shipping does not wait for the answer.
    Base {
        base: u64,
    },
    Rebuild,
    Status {
        confirm: bool,
    },
    /// A trim request in place of a bootstrap, so that the follower keeps any records from the leader's base on. Unlike
    /// with `Base`, shipping waits for the answer.
    Trim,
}

/// A cursor's state, for status reports and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CursorPhase {
    /// The follower has not answered at this generation yet.
    Start,
    Shipping,
    Paused(PauseCause),
    /// The follower must be bootstrapped or trimmed to the leader's base.
    Offering,
    Halted(HaltReason),
    /// The follower has discarded its log and is being refilled.
    Rebuilding,
}

/// The leader's view of one follower's progress in one log, at one generation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cursor {
    /// The offset at which the comparison of the two logs begins.
    start: u64,
    /// The highest offset that the follower can validly acknowledge: the leader's tail when it began to lead, or the
    /// end of the records that it has sent since.
    pub(super) shipped: u64,
    pub(super) exchange: Exchange,
    /// The next offset to fetch; a guess until the first answer.
    pub(super) next: u64,
    /// The highest offset that the follower acknowledged at this generation.
    pub(super) position: Option<u64>,
    /// An answer has shown where the follower's log ends.
    pub(super) is_started: bool,
    /// The follower rejects empty batches, so it cannot be probed.
    pub(super) probe_refused: bool,
    pub(super) must_offer: bool,
    pub(super) window: VecDeque<(RequestId, Sent)>,
    pub(super) window_bytes: u64,
    pub(super) fetching: Option<(RequestId, u64)>,
    pub(super) next_id: u64,
    pub(super) pause: Option<Pause>,
    pub(super) halt: Option<Halt>,
    pub(super) holds_slot: bool,
    /// During a rebuild: where the leader's log ended when the fetch in progress began.
    rebuild_tail: Option<u64>,
    /// During a rebuild: the end of the first batch in flight that left nothing more to fetch.
    pub(super) last_rebuild_batch: Option<u64>,
    /// The base that the follower was last told at this generation.
    pub(super) told_base: u64,
    /// An answer on the current connection has shown that the follower supports this log's message kinds.
    pub(super) is_known_to_take_it: bool,
    pub(super) gaps: u32,
    pub(super) last_gap: u64,
    pub(super) damaged: u32,
    pub(super) stale: Doubling,
    pub(super) passing: Doubling,
    pub(super) storage_failed: bool,
    pub(super) refused_rebuilds: Doubling,
}

/// The request that a cursor would send next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Want {
    Nothing,
    Probe {
        at: u64,
    },
    /// A probe with the generation history, on which the follower truncates a former leader's surplus.
    Truncation {
        at: u64,
    },
    Fetch {
        from: u64,
    },
    Bootstrap,
    /// For a compacted log: send the leader's new base, so that the follower trims too.
    Base,
    /// Allow the follower's retention to trim the stream below `base`.
    Release {
        base: u64,
    },
    Rebuild,
    Status {
        confirm: bool,
    },
}

impl Cursor {
    /// A cursor for a new generation. The comparison of logs begins at `start`, which does not count as
    /// acknowledged.
    pub fn new(start: u64) -> Self {
        Self {
            start,
            shipped: start,
            next: start,
            ..Self::default()
        }
    }

    /// The acknowledged offset that counts towards the commit offset; `None` if the follower is halted or has not
    /// answered.
    pub fn counted(&self) -> Option<u64> {
        self.position.filter(|_| self.halt.is_none())
    }

    /// The highest offset that the follower acknowledged at this generation, even if it is halted.
    pub fn position(&self) -> Option<u64> {
        self.position
    }

    /// Whether shipping is running or merely paused, as opposed to halted.
    pub(super) fn is_shipped_to(&self) -> bool {
        self.halt.is_none()
    }

    /// Why the follower is halted. A pause for its full or failed disk counts too, as `HaltReason::Storage`.
    pub fn halted(&self) -> Option<HaltReason> {
        let paused = self
            .pause
            .filter(|pause| pause.cause == PauseCause::StorageFailed)
            .map(|_| HaltReason::Storage);
        self.halt.map(|halt| halt.reason).or(paused)
    }

    pub fn phase(&self) -> CursorPhase {
        if let Some(halt) = self.halt {
            return CursorPhase::Halted(halt.reason);
        }
        if let Some(pause) = self.pause {
            return CursorPhase::Paused(pause.cause);
        }
        if self.holds_slot {
            return CursorPhase::Rebuilding;
        }
        match (self.must_offer, self.is_started) {
            (true, _) => CursorPhase::Offering,
            (false, false) => CursorPhase::Start,
            (false, true) => CursorPhase::Shipping,
        }
    }

    /// How many requests are in flight or being fetched.
    pub fn in_flight(&self) -> usize {
        self.window.len() + usize::from(self.fetching.is_some())
    }

    /// The time of the cursor's next timer: for ending a pause, retrying a rebuild or sending the commit offset.
    #[inline]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        if let Some(halt) = self.halt {
            let awaits_rebuild = halt.reason.is_rebuildable() && !halt.is_asked;
            return (awaits_rebuild || halt.is_refusal()).then_some(halt.retry_at);
        }
        self.pause
            .map(|pause| pause.until)
            .or(self.exchange.commit_due)
    }

    /// Ends the timers that have expired: a pause of shipping, and the delay after which a new commit offset is sent in
    /// a probe if no batch has carried it.
    #[inline]
    pub fn on_time(&mut self, now: MonoTime) {
        self.exchange.commit_due.take_if(|due| *due <= now);
        if self.pause.is_some_and(|pause| pause.until <= now) {
            self.pause = None;
        }
    }

    /// The request that is due at `now`.
    pub(super) fn want(&self, log: &LogView, limits: &ShipLimits, now: MonoTime) -> Want {
        if let Some(halt) = self.halt {
            let may = halt.reason.is_rebuildable()
                && !halt.is_asked
                && now >= halt.retry_at
                && log.may_place();
            return if may { Want::Rebuild } else { Want::Nothing };
        }
        // A follower whose disk is full still gets status requests, because its answers renew the leader's lease.
        let may_ask = self.exchange.must_ask && self.is_paused_for_storage();
        if (self.pause.is_some_and(|pause| now < pause.until) && !may_ask)
            || self.fetching.is_some()
        {
            return Want::Nothing;
        }
        let is_alone = self.window.is_empty();
        let compare_at = self.exchange.compare_at.filter(|_| !self.is_started);
        match (self.exchange.must_ask, compare_at) {
            (true, _) | (_, Some(_)) if !is_alone => return Want::Nothing,
            (true, _) => {
                return Want::Status {
                    confirm: self.exchange.claims,
                };
            }
            (false, Some(from)) => return Want::Fetch { from },
            (false, None) => {}
        }
        let is_below = self.is_started && self.next < log.base;
        if is_below && !self.must_offer && !self.probe_refused && log.restated.is_some() {
            // Probe first: the follower may hold more than it has acknowledged, and a bootstrap would make it trim
            // records whose compacted replacements it does not have yet.
            return match is_alone {
                true => Want::Probe { at: log.base },
                false => Want::Nothing,
            };
        }
        if self.must_offer || is_below {
            let may = is_alone && log.may_place();
            return if may { Want::Bootstrap } else { Want::Nothing };
        }
        if !self.is_started && !self.probe_refused {
            return match is_alone {
                true => Want::Probe { at: self.next },
                false => Want::Nothing,
            };
        }
        if !is_alone && !self.has_room(limits) {
            return Want::Nothing;
        }
        if self.is_owed_the_base(log) {
            return Want::Base;
        }
        if self.next < log.synced {
            return Want::Fetch { from: self.next };
        }
        match self.position {
            // Nothing is left to ship, but the follower has acknowledged nothing. Send the last record, or a probe, to
            // get an ack.
            None if is_alone && self.probe_refused && log.synced > log.base => Want::Fetch {
                from: log.synced - 1,
            },
            None if is_alone && !self.probe_refused => Want::Probe { at: self.next },
            None | Some(_) => Want::Nothing,
        }
    }

    /// Whether shipping waits because the follower, which has answered at this generation, could not store a batch.
    pub(super) fn is_paused_for_storage(&self) -> bool {
        let is_for_storage = |pause: Pause| pause.cause == PauseCause::StorageFailed;
        self.position.is_some() && self.storage_failed && self.pause.is_some_and(is_for_storage)
    }

    /// Whether to tell the follower the new base: only once it holds the live values that compaction appended again.
    fn is_owed_the_base(&self, log: &LogView) -> bool {
        let holds_all = log.restated.is_some_and(|end| self.position >= Some(end));
        self.told_base < log.base && holds_all && log.may_place()
    }

    pub(super) fn has_room(&self, limits: &ShipLimits) -> bool {
        // Until the first answer `next` is a guess, so send one batch at a time: further batches could be wasted.
        let batches = if self.is_started {
            limits.window_batches
        } else {
            1
        };
        self.window.len() < batches && self.window_bytes < limits.window_bytes
    }

    /// Turns the result of [`Self::want`] into a request and records it as in flight.
    pub(super) fn ask(
        &mut self,
        want: Want,
        log: &LogView,
        limits: &ShipLimits,
    ) -> Option<NumberedRequest> {
        self.shipped = self.shipped.max(log.base);
        let trims = self.exchange.is_understood();
        let (request, sent) = match want {
            Want::Nothing => return None,
            Want::Status { confirm } => (Request::Status { confirm }, Sent::Status { confirm }),
            Want::Probe { at } => (Request::Probe { at: Offset(at) }, Sent::Probe { at }),
            Want::Truncation { at } => {
                self.exchange.surplus = Surplus::Truncating(RequestId(self.next_id));
                (Request::Probe { at: Offset(at) }, Sent::Probe { at })
            }
            Want::Fetch { from } => {
                let id = self.take_id();
                self.next = from;
                self.fetching = Some((id, from));
                self.rebuild_tail = self.holds_slot.then_some(log.synced);
                let request = Request::Fetch {
                    from: Offset(from),
                    max_bytes: limits.batch_bytes,
                    max_records: match self.exchange.compare_at.filter(|_| !self.is_started) {
                        Some(_) => 1,
                        None => limits.batch_records,
                    },
                };
                return Some(NumberedRequest { id, request });
            }
            Want::Bootstrap => {
                self.must_offer = true;
                self.told_base = log.base;
                let base = Offset(log.base);
                match trims && !std::mem::take(&mut self.exchange.trim_refused) {
                    true => (Request::Trim { base }, Sent::Trim),
                    false => (Request::Bootstrap { base }, Sent::Bootstrap),
                }
            }
            Want::Base => {
                // Send each base once. `told_base` is reset if the request may have been lost.
                self.told_base = log.base;
                let base = Offset(log.base);
                // A follower that does not support `Trim` gets a bootstrap instead. If it runs version 0.1.0, that
                // makes it trim; otherwise it refuses the bootstrap, which is harmless.
                let request = match trims {
                    true => Request::Trim { base },
                    false => Request::Bootstrap { base },
                };
                (request, Sent::Base { base: log.base })
            }
            Want::Release { base } => {
                (self.told_base, self.exchange.owed_base) = (base, None);
                (Request::Trim { base: Offset(base) }, Sent::Base { base })
            }
            Want::Rebuild => {
                if let Some(halt) = &mut self.halt {
                    halt.is_asked = true;
                }
                self.discard();
                self.told_base = log.base;
                let base = Offset(log.base);
                (Request::Rebuild { base }, Sent::Rebuild)
            }
        };
        let id = self.take_id();
        self.window.push_back((id, sent));
        Some(NumberedRequest { id, request })
    }

    /// Completes a fetch. Returns true if the records are to be sent now as request `id`, after everything sent
    /// before.
    pub fn on_fetched(
        &mut self,
        id: RequestId,
        fetched: Fetched,
        limits: &ShipLimits,
        now: MonoTime,
        random: &mut u64,
    ) -> bool {
        let Some((_, first)) = self.fetching.take_if(|(expected, _)| *expected == id) else {
            return false;
        };
        match fetched {
            Fetched::Records { end, bytes } if end.0 > first => {
                self.on_records_sent(id, first..end.0, bytes);
                if self.rebuild_tail.take().is_some_and(|tail| end.0 >= tail) {
                    self.last_rebuild_batch.get_or_insert(end.0);
                }
                true
            }
            Fetched::Trimmed if !self.is_started && self.exchange.compare_at.is_some() => {
                self.start_over();
                false
            }
            Fetched::Trimmed => {
                // The records to ship next have been trimmed, so the follower needs a bootstrap or trim to the leader's
                // base.
                self.must_offer = true;
                false
            }
            Fetched::Records { .. } | Fetched::Failed => {
                let wait =
                    self.passing
                        .next_jittered(limits.passing_base, limits.passing_max, random);
                self.pause = Some(Pause {
                    until: now + wait,
                    cause: PauseCause::OwnRead,
                });
                false
            }
        }
    }

    #[inline]
    pub(super) fn on_records_sent(&mut self, id: RequestId, records: Range<u64>, bytes: u64) {
        self.next = records.end;
        self.shipped = self.shipped.max(records.end);
        self.window_bytes += bytes;
        let sent = Sent::Records {
            first: records.start,
            end: records.end,
            bytes,
        };
        self.window.push_back((id, sent));
    }

    /// Whether fetch `id` is in progress and has not been abandoned.
    pub(super) fn awaits(&self, id: RequestId) -> bool {
        self.fetching.is_some_and(|(awaited, _)| awaited == id)
    }

    /// Replaces a due bootstrap with a probe, since the follower may hold more than it has acknowledged. Does nothing
    /// if the follower rejects empty batches: it would have to be probed with records that the leader has trimmed.
    pub(super) fn ask_before_offer(&mut self) {
        if !self.probe_refused {
            (self.must_offer, self.is_started) = (false, false);
        }
    }

    /// Handles a reconnection to the follower: ends the pauses and halts that a reconnection or upgrade may cure.
    pub fn on_peer_up(&mut self) {
        // The follower may have restarted, so forget which requests it understood and which base it was told.
        (self.is_known_to_take_it, self.told_base) = (false, 0);
        self.pause
            .take_if(|pause| pause.cause == PauseCause::Unreachable);
        let may_be_cured =
            |halt: &mut Halt| halt.is_refusal() || halt.reason == HaltReason::Unsupported;
        let was_halted = self.halt.take_if(may_be_cured);
        self.restart_if(was_halted.is_some());
    }

    /// Retries a follower that refused requests, after a catalog reload that left this shard's assignment unchanged.
    pub fn on_view(&mut self) {
        self.pause
            .take_if(|pause| pause.cause == PauseCause::StaleRoute);
        let was_refused = self.halt.take_if(|halt| halt.is_refusal());
        self.restart_if(was_refused.is_some());
    }

    /// Retries a follower that refused requests, if that is due. Returns whether it was.
    #[inline]
    pub(super) fn retry_refused(&mut self, now: MonoTime) -> bool {
        let is_due = |halt: &mut Halt| halt.is_refusal() && halt.retry_at <= now;
        let was_refused = self.halt.take_if(is_due).is_some();
        self.restart_if(was_refused);
        was_refused
    }

    /// Ends the rebuild in progress. Returns whether there was one, whose slot must be given back.
    pub(super) fn release_slot(&mut self) -> bool {
        self.rebuild_tail = None;
        self.last_rebuild_batch = None;
        std::mem::take(&mut self.holds_slot)
    }

    /// Forgets the follower's acknowledged offset and the requests in flight.
    pub(super) fn start_over(&mut self) {
        self.discard();
        (self.next, self.position, self.told_base) = (self.start, None, 0);
        (self.is_started, self.must_offer) = (false, false);
        self.exchange.compare_at = None;
    }

    /// As [`Self::start_over`], unless a rebuild request is in flight: its answer resets the cursor anyway.
    pub(super) fn forget_answers(&mut self) {
        if !self.halt.is_some_and(|halt| halt.is_asked) {
            self.start_over();
        }
    }

    /// If the halted follower awaits a rebuild, ends the halt and requests its status: an operator may have repaired
    /// it.
    pub(super) fn look_again(&mut self) {
        let waits = |halt: &mut Halt| halt.reason.is_rebuildable() && !halt.is_asked;
        if self.halt.take_if(waits).is_some() {
            self.start_over();
            self.exchange.must_ask = true;
        }
    }

    fn restart_if(&mut self, is_over: bool) {
        if is_over {
            self.is_started = false;
            self.probe_refused = false;
        }
    }

    #[inline]
    pub(super) fn take_id(&mut self) -> RequestId {
        let id = RequestId(self.next_id);
        self.next_id += 1;
        id
    }

    /// Abandons the requests sent after `id`. The answers to earlier ones still count.
    pub(super) fn discard_after(&mut self, id: RequestId) {
        while self.window.back().is_some_and(|(later, _)| *later > id) {
            if let Some((_, Sent::Records { bytes, .. })) = self.window.pop_back() {
                self.window_bytes -= bytes;
            }
        }
        self.fetching = None;
    }

    /// Abandons all requests in flight and rewinds to the lowest offset among them.
    pub(super) fn discard(&mut self) {
        let lowest = self.window.iter().filter_map(|(_, sent)| sent.first());
        let fetching = self.fetching.map(|(_, first)| first);
        if let Some(first) = lowest.chain(fetching).min() {
            self.next = self.next.min(first);
        }
        self.window.clear();
        self.rebuild_tail = None;
        self.last_rebuild_batch = None;
        self.exchange.commit_told = 0;
        self.window_bytes = 0;
        self.fetching = None;
    }
}

impl Sent {
    /// The first offset of a probe or batch.
    pub(super) fn first(self) -> Option<u64> {
        match self {
            Self::Probe { at } => Some(at),
            Self::Records { first, .. } => Some(first),
            Self::Bootstrap
            | Self::Base { .. }
            | Self::Rebuild
            | Self::Status { .. }
            | Self::Trim => None,
        }
    }
}
