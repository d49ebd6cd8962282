//! One follower's replica of one log.
//!
//! Every request from a leader passes these checks in order: offset overflow, generation, membership (the sender leads
//! the shard and this broker follows it), checksum and the log's health. Then the request's generation is persisted,
//! and the request is handled according to its kind. The requests of a log are *decided* (checked, compared with the
//! log, and their writes started) one at a time, in arrival order. Their disk work is pipelined, and each is answered,
//! in order, once all the work that it depends on is durable.
//!
//! This module does no I/O. Stored records that a batch overlaps are read for comparison ([`FollowerAction::Read`]).
//!
//! Invariants:
//! * I8, I9: the accepted generation only grows, and is on disk before any positive or `LogGap` (resend from another
//!   offset) answer at that generation.
//! * I10: after an answer at a generation, the log is never changed for an older one.
//! * I15: a request refused for its generation, membership or checksum changes nothing.
//! * I16: a positive answer exceeds neither the durable tail nor the matched offset, below which the log is known to
//!   equal the leader's.
//! * I17: records are stored at the offset the leader named, or not at all.
//! * I19, I20: truncation removes only records of the log's last generation, which must be older than the leader's, and
//!   never a record that matched the current leader's log.
//! * I21: a bootstrap removes nothing. A rebuild discards the log in one durable step, so no old record is
//!   compared or acknowledged afterwards, even after a crash.

mod action;
mod checks;
mod disk;
mod generations;
mod invariants;
pub mod position;
mod records;
mod status;
mod streaming;
mod whole;

use std::collections::VecDeque;

use bytes::Bytes;
use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::limits::{
    FOLLOWER_OWED_ANSWERS, FOLLOWER_WAITING_BYTES, FOLLOWER_WAITING_REQUESTS,
};

use crate::outcome::PeerCode;
use crate::rewind::Rewind;
use crate::stream::Label;

use super::history::trusted_commit;
use super::types::{LogState, ReplicaLog, ReplicaView, ReplicateAnswer, is_a_state, is_main};
use super::violation::Violation;
use position::Positions;

pub use action::{
    DiskError, DiskWork, FollowerAction, FollowerNote, FollowerRequest, StoredReadError,
};
pub use checks::answer_of_outsider;
pub use streaming::NextBatch;

/// Whether the log can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LogHealth {
    /// The log is being opened or closed.
    Opening,
    Open,
    /// A sync of the log has failed since the process started.
    Poisoned,
    /// Recovery found damage in the log. Only a rebuild makes it usable again.
    Broken,
    /// This broker's storage cannot open the log, not even for a rebuild.
    Unusable,
}

/// A snapshot of a follower's log, for `/status`, metrics and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerState {
    pub health: LogHealth,
    /// First offset held.
    pub base: u64,
    /// One past the last record, durable or not.
    pub tail: u64,
    /// One past the last durable record.
    pub durable_tail: u64,
    /// The highest generation accepted.
    pub accepted: Generation,
    /// The matched offset: below it, this process knows that the log equals the current leader's.
    pub match_offset: Option<u64>,
    /// The number of requests that are queued or still being compared with the log.
    pub waiting: usize,
    /// The number of requests whose answers wait for disk writes to become durable.
    pub owed: usize,
}

/// How far the log is known to equal that of one generation's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Matched {
    generation: Generation,
    match_offset: Option<u64>,
    /// The connection that carried all requests of this generation; `None` if there were several.
    connection: Option<u64>,
}

/// The request being decided, and what it waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Current {
    request: FollowerRequest,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The request must be decided again, starting with the checks.
    Decide,
    /// The same, once all pending disk work has ended.
    DecideWhenQuiet,
    /// Records up to `until` must be durable before they can be read.
    AwaitDurable { from: u64, until: u64 },
    /// A read of the stored records to compare is in flight.
    Reading { ticket: u64, next: u64, until: u64 },
    /// All pending disk work must be durable before the log is changed other than by an append.
    AwaitQuiet(Change),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// Truncate the log to `at` and store the rest of the batch.
    Truncate { at: u64 },
    /// Make the empty log start at offset `base`.
    Bootstrap { base: u64 },
    /// Discard the log and start an empty one at `base`.
    Rebuild { base: u64 },
}

/// Disk work that has been started and is not yet reflected in `durable_tail`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pending {
    ticket: u64,
    /// The log's durable tail once this work has completed.
    tail_after: u64,
    /// The work discards records that were not matched with the leader. Until it completes, storage still reports
    /// their offsets and serves them.
    discards_unmatched: bool,
    is_done: bool,
}

/// An answer that waits for disk work.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Owed {
    request: u64,
    generation: Generation,
    /// The ticket of the newest disk work that the answer waits for; 0 for none.
    after: u64,
    answer: OwedAnswer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OwedAnswer {
    /// Acknowledge the lower of the matched offset and the durable tail, as they are when the answer is sent.
    Matched,
    Fixed(ReplicateAnswer),
}

/// Recovery from failed disk work: pending work drains, then the log's state is read from storage again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resync {
    Draining,
    Asked,
}

/// One follower's replica of one log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowerLog {
    me: NodeId,
    /// The log is compacted, so it is trimmed whenever the leader announces a new base.
    takes_base: bool,
    /// The log is a companion log. Unlike a main log, it refuses a leader's request to trim past the matched offset.
    is_companion: bool,
    view: Option<ReplicaView>,
    /// The generation since which the current leader is known to have led without interruption.
    leader_since: Generation,
    health: LogHealth,
    /// The log's state with all pending disk work applied; only `durable_tail` waits for completions.
    at: LogState,
    matched: Option<Matched>,
    /// The generation and connection of the leader's latest status request with `confirm` set. Requests of that
    /// generation on earlier connections are refused, which shuts out a second process with the leader's node id.
    confirmed: Option<(Generation, u64)>,
    /// A generation whose leader has sent a status request, and the newest connection that has carried any other.
    newest_connection: Option<(Generation, u64)>,
    /// The generation whose leader sent a record that conflicts with a committed one.
    below_commit: Option<Generation>,
    /// A generation, and a damaged record that no replica could replace with the same one under its leader.
    irreparable: Option<(Generation, u64)>,
    /// The generation whose leader lacked committed records, if an operator has accepted their loss.
    accepted_loss: Option<Generation>,
    /// A generation, and the base to which its leader has allowed retention to trim.
    released: Option<(Generation, u64)>,
    waiting: VecDeque<FollowerRequest>,
    waiting_bytes: usize,
    current: Option<Current>,
    pending: VecDeque<Pending>,
    owed: VecDeque<Owed>,
    resync: Option<Resync>,
    violation: Option<Violation>,
    last_ticket: u64,
    outbox: VecDeque<FollowerAction>,
}

impl FollowerLog {
    /// A follower of a stream's log. It refuses every request as unavailable until `on_state`.
    pub fn new(me: NodeId, view: Option<ReplicaView>) -> Self {
        let leader_since = view.as_ref().map_or(Generation(0), |view| view.generation);
        Self {
            me,
            takes_base: false,
            is_companion: false,
            view,
            leader_since,
            health: LogHealth::Opening,
            at: LogState::default(),
            matched: None,
            confirmed: None,
            newest_connection: None,
            below_commit: None,
            irreparable: None,
            accepted_loss: None,
            released: None,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            current: None,
            pending: VecDeque::new(),
            owed: VecDeque::new(),
            resync: None,
            violation: None,
            last_ticket: 0,
            outbox: VecDeque::new(),
        }
    }

    /// Sets which of the shard's logs this is. A compacted log is trimmed when the leader says so: only the leader
    /// knows which records replace the trimmed ones, and whether every possible next leader holds them.
    #[must_use]
    pub fn of_log(self, log: ReplicaLog) -> Self {
        Self {
            takes_base: is_a_state(log),
            is_companion: !is_main(log),
            ..self
        }
    }

    /// A snapshot of the log's offsets and queues.
    pub fn state(&self) -> FollowerState {
        FollowerState {
            health: self.health,
            base: self.at.base,
            tail: self.at.tail,
            durable_tail: self.at.durable_tail,
            accepted: self.at.accepted,
            match_offset: self.match_offset(),
            waiting: self.waiting.len() + usize::from(self.current.is_some()),
            owed: self.owed.len(),
        }
    }

    /// The offset below which this log is known to equal that of the catalog's current leader. `None` if the log was
    /// compared only with a former leader's, or holds no record of generation `leader_since` or later.
    ///
    /// Without such a record, all matched records are inherited, and a failover can still replace them with a former
    /// leader's uncommitted records of a higher generation (figure 8 of the Raft paper).
    pub fn matched_with_leader(&self) -> Option<u64> {
        let generation = self.view.as_ref()?.generation;
        let matched = self.matched.as_ref()?;
        let newest = self
            .at
            .history
            .generation_of(self.at.tail.checked_sub(1)?)?;
        let is_of_its_run = newest >= self.leader_since;
        matched
            .match_offset
            .filter(|_| matched.generation == generation && is_of_its_run)
    }

    /// The offset below which every record that storage serves is known to equal that of `generation`'s leader.
    ///
    /// A trim or rebuild raises the matched offset past the records that it discards as soon as it is queued, so there
    /// is no such offset until it is durable, or until the log's state has been read again after its failure.
    pub fn matched_in_storage(&self, generation: Generation) -> Option<u64> {
        let is_settled = self.health != LogHealth::Poisoned
            && self.resync.is_none()
            && !self.is_discarding_unmatched();
        let matched = self.match_offset()?.min(self.at.durable_tail);
        (is_settled && self.at.accepted == generation).then_some(matched)
    }

    /// The commit offset, capped at the durable tail, for storage to persist.
    #[inline]
    pub fn durable_commit(&self) -> u64 {
        self.at.commit.min(self.at.durable_tail)
    }

    /// The offset below which retention may trim this replica: what the current leader allows, capped at the matched
    /// offset.
    #[inline]
    pub fn released_below(&self) -> u64 {
        let released = self.released.filter(|it| it.0 == self.at.accepted);
        let base = released.map(|(_, base)| base);
        base.min(self.match_offset())
            .filter(|_| self.violation.is_none())
            .unwrap_or(0)
    }

    /// Whether no request waits for an answer.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.current.is_none() && self.owed.is_empty()
    }

    /// Whether no request, disk work or action is pending.
    pub fn is_at_rest(&self) -> bool {
        self.is_idle() && self.pending.is_empty() && self.resync.is_none() && self.outbox.is_empty()
    }

    /// Updates the shard's assignment; `None` if the catalog has none.
    pub fn on_view(&mut self, view: Option<ReplicaView>) {
        let continues = match (&self.view, &view) {
            (Some(old), Some(new)) => {
                old.leader == new.leader
                    && (old.generation == new.generation
                        || old.generation.0.checked_add(1) == Some(new.generation.0))
            }
            (Some(_), None) | (None, Some(_)) | (None, None) => false,
        };
        if let Some(new) = view.as_ref().filter(|_| !continues) {
            self.leader_since = new.generation;
        }
        self.view = view;
    }

    /// Sets the last generation whose leader an operator chose although it may lack committed records.
    pub fn on_accepted_loss(&mut self, generation: Option<Generation>) {
        self.accepted_loss = generation;
    }

    /// Sets the log's state from storage: at opening, and in answer to [`FollowerAction::ReportState`].
    pub fn on_state(&mut self, state: LogState) {
        self.at = state;
        self.matched = None;
        self.resync = None;
        if matches!(self.health, LogHealth::Opening | LogHealth::Broken) {
            self.health = LogHealth::Open;
        }
        if self.at.durable_tail < self.at.tail {
            // Storage has appends in flight whose completions this machine will not get, as it did not start them.
            // Accept the same generation again: that no-op completes after them, and so advances `durable_tail`.
            let generation = self.at.accepted;
            self.start(DiskWork::Accept { generation });
        }
    }

    /// Recovery found damage in the log; `accepted` is the accepted generation as far as it is still known. The
    /// leader's requests are refused with `LogConflict`, so that it rebuilds the replica.
    pub fn on_broken(&mut self, accepted: Generation) {
        self.cannot_be_read(accepted);
        self.health = LogHealth::Broken;
    }

    /// The log cannot be opened on this broker, not even for a rebuild.
    pub fn on_unusable(&mut self) {
        self.cannot_be_read(Generation(0));
        self.health = LogHealth::Unusable;
    }

    fn cannot_be_read(&mut self, accepted: Generation) {
        self.at = LogState {
            accepted,
            ..LogState::default()
        };
        self.matched = None;
        self.resync = None;
    }

    /// Takes the base that storage reports. It is ignored while a bootstrap or rebuild is pending, because
    /// storage then still reports the old log's base.
    #[inline]
    pub fn on_base_seen(&mut self, base: u64) {
        if base <= self.at.base {
            return;
        }
        if !self.is_discarding_unmatched() {
            self.on_base_raised(base);
        }
    }

    fn is_discarding_unmatched(&self) -> bool {
        self.pending.iter().any(|work| work.discards_unmatched)
    }

    /// Retention or compaction has trimmed the records below `base`.
    pub fn on_base_raised(&mut self, base: u64) {
        if base > self.at.base && base <= self.at.tail {
            self.at.base = base;
            self.at.history.raise_base(base);
        }
    }

    /// Queues a request, or refuses it with `Overload` if the queue is full.
    pub fn on_request(&mut self, request: FollowerRequest) {
        let bytes = request.body.wire_bytes();
        let is_full = self.waiting.len() >= FOLLOWER_WAITING_REQUESTS
            || (!self.waiting.is_empty() && self.waiting_bytes + bytes > FOLLOWER_WAITING_BYTES);
        if is_full {
            let answer = ReplicateAnswer::refused(PeerCode::Overload, "too many batches wait");
            let request = request.request;
            self.outbox
                .push_back(FollowerAction::Answer { request, answer });
            return;
        }
        self.waiting_bytes += bytes;
        self.waiting.push_back(request);
    }

    /// Completes a [`FollowerAction::Read`] with the offset of the first record and the records, or with an
    /// error.
    pub fn on_read(&mut self, ticket: u64, result: Result<(u64, &[Bytes]), StoredReadError>) {
        self.on_marked_read(ticket, result, &[]);
    }

    /// As [`Self::on_read`], with the records' labels, which are compared too.
    pub fn on_marked_read(
        &mut self,
        ticket: u64,
        result: Result<(u64, &[Bytes]), StoredReadError>,
        labels: &[Label<'_>],
    ) {
        let Some(current) = self.current.take() else {
            return;
        };
        match current.stage {
            Stage::Reading {
                ticket: asked,
                next,
                until,
            } if asked == ticket => self.take_read(current, next..until, result, labels),
            // Ignore the result: the current request is not waiting for this read.
            _ => self.current = Some(current),
        }
    }

    /// Completes a [`FollowerAction::Disk`]. The driver may pass an error at once, before it polls the next action.
    pub fn on_disk_done(&mut self, ticket: u64, result: Result<(), DiskError>) {
        match result {
            Ok(()) => self.work_is_durable(ticket),
            Err(error) => self.work_failed(ticket, error),
        }
    }

    /// The next action for the driver, which must carry out actions in the order in which they are returned.
    #[inline]
    pub fn poll_action(&mut self) -> Option<FollowerAction> {
        loop {
            if let Some(action) = self.outbox.pop_front() {
                self.outbox.rewind();
                return Some(action);
            }
            let has_work =
                self.resync.is_some() || self.current.is_some() || !self.waiting.is_empty();
            if !has_work || !self.advance() {
                return None;
            }
        }
    }

    /// Continues a `Resync` or the current request, or else starts the next request. Returns false if it made no
    /// progress.
    fn advance(&mut self) -> bool {
        if let Some(resync) = self.resync {
            let is_drained = self.pending.is_empty();
            if resync == Resync::Draining && is_drained {
                self.resync = Some(Resync::Asked);
                self.outbox.push_back(FollowerAction::ReportState);
                return true;
            }
            return false;
        }
        if let Some(current) = self.current.take() {
            return self.resume(current);
        }
        if self.owed.len() >= FOLLOWER_OWED_ANSWERS {
            return false;
        }
        let Some(request) = self.waiting.pop_front() else {
            return false;
        };
        self.waiting.rewind();
        self.waiting_bytes -= request.body.wire_bytes();
        self.decide(request);
        true
    }

    /// Resumes the request being decided. Returns false if it has to keep waiting.
    fn resume(&mut self, current: Current) -> bool {
        let Current { request, stage } = current;
        match stage {
            Stage::Decide => self.decide(request),
            Stage::DecideWhenQuiet if self.pending.is_empty() => self.decide(request),
            Stage::AwaitDurable { from, until } if self.at.durable_tail >= until => {
                self.ask_stored(request, from..until)
            }
            Stage::AwaitQuiet(change) if self.pending.is_empty() => {
                self.make_change(request, change)
            }
            Stage::DecideWhenQuiet
            | Stage::AwaitDurable { .. }
            | Stage::AwaitQuiet(_)
            | Stage::Reading { .. } => {
                self.wait(request, stage);
                return false;
            }
        }
        true
    }

    /// The commit offset, as far as it proves that the records below it are the leader's.
    fn trusted_commit(&self) -> u64 {
        trusted_commit(self.at.commit, self.last_generation(), self.accepted_loss)
    }

    fn positions(&self) -> Positions {
        Positions {
            base: self.at.base,
            tail: self.at.tail,
            match_offset: self.match_offset(),
            newest: self.at.history.newest(self.at.tail),
            commit: self.at.commit,
            is_given_up: false,
        }
    }

    fn wait(&mut self, request: FollowerRequest, stage: Stage) {
        self.current = Some(Current { request, stage });
    }

    fn owe(&mut self, request: &FollowerRequest, answer: OwedAnswer) {
        let after = self.pending.back().map_or(0, |pending| pending.ticket);
        self.owed.push_back(Owed {
            request: request.request,
            generation: request.generation,
            after,
            answer,
        });
        self.release();
    }

    fn refuse(&mut self, request: &FollowerRequest, code: PeerCode, detail: &'static str) {
        self.refuse_at(request, (code, detail), 0);
    }

    fn refuse_at(
        &mut self,
        request: &FollowerRequest,
        (code, detail): checks::Objection,
        expected_offset: u64,
    ) {
        let answer = ReplicateAnswer::Refused {
            code,
            expected_offset,
            detail,
        };
        self.owe(request, OwedAnswer::Fixed(answer));
    }

    #[inline]
    fn match_offset(&self) -> Option<u64> {
        self.matched.as_ref()?.match_offset
    }

    fn note(&mut self, note: FollowerNote) {
        // A halted replica has not taken the step that the note describes.
        if self.violation.is_none() {
            self.outbox.push_back(FollowerAction::Note(note));
        }
    }
}

#[cfg(test)]
mod tests;
