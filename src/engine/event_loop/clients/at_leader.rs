//! Requests that only a stream shard's leader serves: conditional publishes, commits, the state, reads.
//!
//! Permission before existence, as for everything else. Nothing is forwarded. A request that takes several
//! steps at the shard's core carries its progress in its waiter.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::auth::{Action, Resource};
use felix_uring_catalog::{RouteTable, ShardRoute};
use felix_uring_machines::client_code::{invalid, of_refused_batch};
use felix_uring_machines::client_session::{Requested, cursor_error};
use felix_uring_machines::stream::{CommitRecord, Label, StateAt, TimeSearch, into_events};
use felix_uring_machines::subscription::StartRefusal;
use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::limits::USUAL_ANSWER_BYTES;
use felix_uring_protocol::wire::client::messages::{
    Commit, CommitOk, LogStart, LogStartView, OffsetValue, PublishOk, PublishRefused,
    RefusedReason, StateChange, StateValue, StreamRecord, StreamRecords,
};
use felix_uring_protocol::wire::client::{Answer, Blob, Refusal, Request};
use felix_uring_protocol::wire::internal::RecordRole;
use felix_uring_protocol::wire::routing::shard_for_key;
use storage_uring::ReadBatch;

use super::Clients;
use super::answers::Parked;
use super::auth::Identity;
use super::cache::check_sizes;
use super::publish::{check_record_sizes, section};
use super::requests::{found, shard_at};
use super::stream::Stream;
use crate::event_loop::context::{
    self, ClientQuery, Context, Failure, Page, Query, Read, ReadRequest, Reply, Response, Room,
    StreamOp, StreamReply, Waiter, Work,
};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;
use crate::metrics::AckOutcome;

/// Records and bytes of one `stream_records` at most, and where the request names none.
const PAGE_RECORDS: u64 = 10_000;
const PAGE_BYTES: u64 = 4 << 20;
/// What a record takes in the answer besides its payload and publisher.
const RECORD_JSON_BYTES: usize = 100;
const READ_BYTES: usize = 1 << 20;
/// Small, since a search for a time, or a short page, uses few of the records.
const SHORT_READ_BYTES: usize = 16 << 10;
/// Room for an operator's list.
const LIST_BYTES: usize = 1 << 20;

/// Tenant, namespace and stream; then the shard if it is named, and the key.
pub(super) struct Address<'a>([&'a str; 3], Option<u32>, Option<&'a [u8]>);

macro_rules! address {
    ($m:ident, $shard:expr, $key:expr) => {
        Address([&$m.tenant_id, &$m.namespace, &$m.stream], $shard, $key)
    };
}

impl<'a> Address<'a> {
    /// Where a request goes, the right that it needs, and its id. `None` if [`Stream::at_leader`] does not serve it.
    pub(super) fn of(request: &'a Request) -> Option<(Self, Action, u64)> {
        let (read, write) = (Action::StreamSubscribe, Action::StreamPublish);
        Some(match request {
            Request::PublishIf(m) => (
                address!(m, m.shard, m.key.as_ref().map(Blob::as_ref)),
                write,
                m.request_id,
            ),
            Request::Commit(m) => (
                address!(m, m.shard, Some(&m.entity_key.0)),
                write,
                m.request_id,
            ),
            Request::StateGet(m) => (
                address!(m, m.shard, Some(&m.entity_key.0)),
                read,
                m.request_id,
            ),
            Request::StreamRead(m) => (address!(m, Some(m.shard), None), read, m.request_id),
            Request::OffsetForTime(m) => (address!(m, Some(m.shard), None), read, m.request_id),
            _ => return None,
        })
    }

    pub(super) fn shard<'r>(&self, routes: &'r RouteTable) -> Result<&'r ShardRoute, Refusal> {
        let &Self([tenant, namespace, stream], shard, key) = self;
        let route = found(routes.stream(tenant, namespace, stream))?;
        shard_at(
            route,
            shard.unwrap_or_else(|| shard_for_key(key, route.shards.len() as u32, route.routing)),
        )
    }
}

fn commit_op(m: &Commit) -> Result<StreamOp, Refusal> {
    for StateChange::Put { key, .. } | StateChange::Delete { key } in &m.changes {
        check_sizes(key.len(), 0)?;
    }
    let record = Blob(CommitRecord::encode(&m.event.0, &m.changes).into());
    append_op(&[record], RecordRole::Commit, m.expected_offset)
}

fn append_op(
    records: &[Blob],
    role: RecordRole,
    expected: Option<u64>,
) -> Result<StreamOp, Refusal> {
    let payloads = section(records)?;
    check_record_sizes(&payloads)?;
    Ok(StreamOp::Append {
        payloads,
        role,
        expected,
    })
}

fn range(from: u64, max_bytes: usize) -> Work {
    Work::Read(ReadRequest::Range { from, max_bytes })
}

fn value(at: u64) -> Work {
    Work::Read(ReadRequest::Value { at })
}

pub(super) fn mismatch(request_id: u64, tail: u64) -> PublishRefused {
    let reason = RefusedReason::OffsetMismatch { tail };
    let message = of_refused_batch(&reason).message.into_owned();
    PublishRefused {
        request_id,
        reason,
        message,
    }
}

/// A limit of 0 is none.
fn at_most(asked: u64, most: u64) -> usize {
    (if asked == 0 { most } else { asked.min(most) }) as usize
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn at_leader(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        request: &Request,
    ) -> Result<(), Refusal> {
        let (address, action, request_id) =
            Address::of(request).ok_or_else(|| invalid("not a request for a stream"))?;
        let [tenant, namespace, stream] = address.0;
        identity.authorize(action, Resource::stream(tenant, namespace, stream))?;
        let shard = address.shard(routes)?;
        if self.redirect(Requested::OneShotAtLeader, shard) {
            return Ok(());
        }
        let indexed = |op| Work::Stream(op, Arc::clone(&identity.grant));
        let (work, query) = match request {
            Request::PublishIf(m) => {
                let op = append_op(&m.payloads, RecordRole::Plain, Some(m.expected_offset))?;
                (
                    indexed(op),
                    Query::Publish {
                        records: m.payloads.len(),
                    },
                )
            }
            Request::Commit(m) => (indexed(commit_op(m)?), Query::Commit),
            Request::StateGet(m) => {
                let key: Arc<str> = m.key.as_str().into();
                (
                    indexed(StreamOp::State {
                        key: Arc::clone(&key),
                    }),
                    Query::State(key, None),
                )
            }
            Request::StreamRead(m) => {
                let page = Page {
                    records: Vec::new(),
                    next: m.from,
                    end: m.end.unwrap_or(u64::MAX),
                    max_records: at_most(m.max_records, PAGE_RECORDS),
                    bytes_left: at_most(m.max_bytes, PAGE_BYTES),
                };
                (page.next_read(), Query::Read(page))
            }
            Request::OffsetForTime(m) => (
                Work::Read(ReadRequest::Bounds),
                Query::Time(m.at_micros, None),
            ),
            _ => return Err(invalid("not a request for a stream")),
        };
        self.ask(shard, request_id, work, query);
        Ok(())
    }

    pub(super) fn ask_log_start(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        query: &LogStart,
    ) -> Result<(), Refusal> {
        let resource = Resource::stream(&query.tenant_id, &query.namespace, &query.stream);
        identity.authorize(Action::StreamSubscribe, resource)?;
        let shard = address!(query, Some(query.shard), None).shard(routes)?;
        if !self.redirect(Requested::OneShotAtLeader, shard) {
            let work = Work::Read(ReadRequest::Bounds);
            self.ask(shard, query.request_id, work, Query::LogStart);
        }
        Ok(())
    }

    fn answer_log_start(&mut self, request_id: u64, reply: Reply) {
        let Ok(Response::Read(Read::Bounds {
            base,
            complete_from_us,
            ..
        })) = reply
        else {
            let failure = reply.err().unwrap_or(Failure::NotReady);
            return self.refuse(Requested::OneShotAtLeader, failure.to_client(false));
        };
        self.answer(LogStartView {
            offset: base,
            complete_from_micros: complete_from_us,
            request_id,
        });
    }

    pub(super) fn ask(&mut self, shard: &ShardRoute, request_id: u64, work: Work, query: Query) {
        let bytes = work.held_bytes();
        self.conn.in_flight_bytes += bytes;
        let (room, needed) = match &query {
            Query::State(..) => (self.reserve(USUAL_ANSWER_BYTES), 0),
            Query::Read(page) => (self.reserve(page.room_bytes()), page.room_bytes()),
            Query::Inspect => (
                self.cx
                    .reserve_room(self.id.0, self.conn.usage.tenant, LIST_BYTES),
                0,
            ),
            Query::Publish { .. }
            | Query::Commit
            | Query::Trim
            | Query::Groups
            | Query::GroupStatus(_)
            | Query::LogStart
            | Query::Time(..) => (Room::default(), 0),
        };
        let waiter = Box::new(ClientQuery {
            origin: self.id,
            request_id,
            core: shard.core.0,
            shard: Arc::clone(&shard.shard_id),
            bytes,
            room,
            query,
        });
        match needed > waiter.room.bytes {
            true => self.park(Parked::Query(waiter), needed),
            false => _ = self.submit(shard, work, Waiter::Query(waiter)),
        }
    }
}

fn ask_on(cx: &mut Context<impl Host>, request: Box<ClientQuery>, work: Work) {
    let route = cx.routes.shard(&request.shard);
    let generation = route.map(|it| it.generation).unwrap_or_default();
    let next = context::Request::new(Arc::clone(&request.shard), generation, work);
    cx.request(request.core, next, Waiter::Query(request));
}

/// Repeats the read of a page or of a value of the state, which has more room now.
pub(super) fn ask_again(cx: &mut Context<impl Host>, request: Box<ClientQuery>) {
    let work = match &request.query {
        Query::Read(page) => range(page.next, page.bytes_left.min(READ_BYTES)),
        Query::State(_, at) => value(at.and_then(|it| it.held_at).unwrap_or_default()),
        _ => Work::Read(ReadRequest::Bounds),
    };
    ask_on(cx, request, work);
}

/// What follows from a reply.
pub(super) enum Step {
    Answer(Answer),
    Ask(Work),
}

fn answer(answer: impl Into<Answer>) -> Result<Step, Failure> {
    Ok(Step::Answer(answer.into()))
}

impl Clients {
    pub(crate) fn handle_query_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        mut request: Box<ClientQuery>,
        reply: Reply,
    ) {
        let (origin, bytes) = (request.origin, request.bytes);
        if let Query::Trim = request.query {
            return self.respond(cx, origin, bytes, |it| it.answer_trim(&request, reply));
        }
        if let Query::Groups = request.query {
            return self.respond(cx, origin, bytes, |it| it.answer_groups(&request, reply));
        }
        if let Query::GroupStatus(group) = &request.query {
            return self.respond(cx, origin, bytes, |stream| {
                stream.answer_group_status(&request, group, reply)
            });
        }
        if let Query::LogStart = request.query {
            return self.respond(cx, origin, bytes, |stream| {
                stream.answer_log_start(request.request_id, reply)
            });
        }
        let note = match &reply {
            Ok(Response::Read(Read::Trimmed { note, .. })) => note.clone(),
            _ => None,
        };
        let is_write = matches!(request.query, Query::Publish { .. } | Query::Commit);
        let result = match reply.and_then(|response| step(cx, &mut request, response)) {
            Ok(Step::Ask(work)) if self.owns(request.origin.0) => return ask_on(cx, request, work),
            Ok(Step::Ask(_)) => return cx.release_room(request.room),
            Ok(Step::Answer(answer @ Answer::SubscribeCursorError(_))) if note.is_some() => {
                cx.release_room(request.room);
                return self.respond(cx, origin, bytes, |it| it.answer_noted(answer, note));
            }
            Ok(Step::Answer(answer)) => Ok(answer),
            Err(Failure::NeedsRoom(bytes)) => {
                return self.park(cx, Parked::Query(request), bytes as usize);
            }
            Err(failure) => Err(failure.to_client(is_write)),
        };
        self.end_request(cx, Parked::Query(request).ending(), result);
    }
}

fn step(
    cx: &Context<impl Host>,
    request: &mut ClientQuery,
    response: Response,
) -> Result<Step, Failure> {
    let (request_id, bytes, room) = (request.request_id, request.bytes, request.room.bytes);
    let count = |records: usize| {
        cx.metrics.publishes_acked.inc(AckOutcome::Local);
        cx.metrics.published_records.add(records as u64);
        cx.metrics.published_bytes.add(bytes as u64);
    };
    match (&mut request.query, response) {
        (Query::Publish { records }, Response::Stream(StreamReply::Appended { offset })) => {
            count(*records);
            answer(PublishOk {
                request_id,
                offset: Some(offset),
            })
        }
        (Query::Commit, Response::Stream(StreamReply::Appended { offset })) => {
            count(1);
            answer(CommitOk { request_id, offset })
        }
        (_, Response::Stream(StreamReply::Mismatch { tail })) => answer(mismatch(request_id, tail)),
        (Query::State(_, found), Response::Stream(StreamReply::State(at))) => {
            match found.insert(at).held_at {
                Some(offset) => Ok(Step::Ask(value(offset))),
                None => state_value(request_id, at, None),
            }
        }
        (Query::State(key, Some(at)), Response::Read(read)) => match read {
            Read::Batch(batch) => {
                let record = batch.records.first().ok_or(Failure::Moved)?;
                let value = CommitRecord::read(record)
                    .value_of(key)
                    .ok_or(Failure::NotReady)?;
                Failure::check_room(value.len(), room)?;
                // A copy, so that an answer that waits does not keep the whole commit.
                state_value(request_id, *at, Some(Bytes::copy_from_slice(value)))
            }
            // A value that was trimmed meanwhile has been copied or replaced: the client asks again.
            Read::Trimmed { .. } | Read::Bounds { .. } | Read::Events { .. } => {
                Err(Failure::NotReady)
            }
        },
        (Query::Read(page), Response::Read(read)) => page.step(request_id, room, read),
        (Query::Time(at_us, search), Response::Read(read)) => {
            let search = match (read, search) {
                (
                    Read::Bounds {
                        base, readable_end, ..
                    },
                    unbegun @ None,
                ) => unbegun.insert(TimeSearch::new(*at_us, base, readable_end)),
                (Read::Batch(batch), Some(search)) if !batch.records.is_empty() => {
                    search.on_records(&batch);
                    search
                }
                (Read::Trimmed { base, .. }, Some(search)) => {
                    search.on_trimmed(base);
                    search
                }
                _ => return Err(Failure::NotReady),
            };
            match search.next_read() {
                Some(from) => Ok(Step::Ask(range(from, SHORT_READ_BYTES))),
                None => answer(OffsetValue {
                    offset: search.offset(),
                    request_id,
                }),
            }
        }
        (Query::Inspect, response) => super::inspect::step(cx, request, response),
        _ => {
            internal_fault(&cx.metrics, "a query got a reply of another kind");
            Err(Failure::StorageFailed)
        }
    }
}

fn state_value(request_id: u64, at: StateAt, value: Option<Bytes>) -> Result<Step, Failure> {
    answer(StateValue {
        version: at.version.filter(|_| value.is_some()),
        value: value.map(Blob),
        as_of: at.as_of,
        request_id,
    })
}

impl Page {
    /// What the page can come to, unless its first record is larger.
    fn room_bytes(&self) -> usize {
        self.bytes_left + self.max_records * RECORD_JSON_BYTES
    }

    /// Reads about as much as the missing records need, judged by the size of the last one.
    fn next_read(&self) -> Work {
        let missing = (self.max_records - self.records.len()) as u64;
        let missing = missing.min(self.end.saturating_sub(self.next)) as usize;
        let last_bytes = self.records.last().map_or(0, |last| last.payload.0.len());
        let bytes = missing.saturating_mul(last_bytes + RECORD_JSON_BYTES);
        // Offsets that hold no event are skipped, in runs of at least this size.
        let bytes = bytes.clamp(SHORT_READ_BYTES, READ_BYTES);
        range(self.next, bytes.min(self.bytes_left))
    }

    fn step(&mut self, request_id: u64, room: usize, read: Read) -> Result<Step, Failure> {
        if let (Read::Batch(batch), true) = (&read, self.records.is_empty()) {
            Failure::check_room(batch.records.first().map_or(0, Bytes::len), room)?;
        }
        let requested = Offset(self.next);
        let refusal = match read {
            Read::Batch(batch) if batch.records.is_empty() => return Err(Failure::Moved),
            Read::Batch(batch) => {
                if self.take(&into_events(batch)) {
                    return Ok(Step::Ask(self.next_read()));
                }
                None
            }
            _ if !self.records.is_empty() => None,
            Read::Trimmed { base, .. } => Some(StartRefusal::TooOld {
                requested,
                available: Offset(base),
            }),
            // Held and not committed yet is the end as well: the client asks again.
            Read::Bounds {
                readable_end,
                durable_tail,
                ..
            } if self.next > durable_tail => Some(StartRefusal::InFuture {
                requested,
                available: Offset(readable_end),
            }),
            Read::Bounds { .. } | Read::Events { .. } => None,
        };
        if let Some(refusal) = refusal.and_then(cursor_error) {
            return answer(refusal);
        }
        answer(StreamRecords {
            records: std::mem::take(&mut self.records),
            next_offset: self.next,
            request_id,
        })
    }

    /// True if there is room for more. The first record is taken whatever its size.
    fn take(&mut self, batch: &ReadBatch) -> bool {
        for (payload, label) in batch.records.iter().zip(Label::of_each(batch)) {
            if label.is_copy() && self.has_room() {
                self.next += 1;
                continue;
            }
            let is_too_large = payload.len() > self.bytes_left && !self.records.is_empty();
            if !self.has_room() || is_too_large {
                return false;
            }
            self.records.push(StreamRecord {
                offset: self.next,
                payload: Blob(payload.clone()),
                publisher: label.publisher_name(),
                timestamp_micros: label.time_us,
            });
            self.next += 1;
            self.bytes_left = self.bytes_left.saturating_sub(payload.len());
            // JSON may take six bytes for one of a name, and the answer has to fit a frame.
            let beside = RECORD_JSON_BYTES + 6 * label.mark.publisher.map_or(0, <[u8]>::len);
            self.max_records = self.max_records.min(PAGE_BYTES as usize / beside);
        }
        self.has_room()
    }

    fn has_room(&self) -> bool {
        self.next < self.end && self.records.len() < self.max_records && self.bytes_left > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the next read of a page of `max_records` that ends at `end`, and has one record of `first_bytes`.
    fn read_bytes(max_records: usize, end: u64, first_bytes: usize) -> usize {
        let first = StreamRecord {
            offset: 0,
            payload: Blob(vec![0; first_bytes].into()),
            publisher: None,
            timestamp_micros: 0,
        };
        let page = Page {
            records: vec![first],
            next: 1,
            end,
            max_records,
            bytes_left: PAGE_BYTES as usize,
        };
        match page.next_read() {
            Work::Read(ReadRequest::Range { max_bytes, .. }) => max_bytes,
            _ => panic!("no read of a range"),
        }
    }

    #[test]
    fn a_page_reads_little_more_than_its_records() {
        assert_eq!(read_bytes(10, u64::MAX, 100), SHORT_READ_BYTES);
        assert_eq!(read_bytes(10_000, 10, 100), SHORT_READ_BYTES);
        assert!((90_000..100_000).contains(&read_bytes(10, u64::MAX, 10_000)));
        assert_eq!(read_bytes(10_000, u64::MAX, 100), READ_BYTES);
    }
}
