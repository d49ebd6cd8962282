//! The clients of one core: encodes their requests as frames of the client protocol, and decodes
//! the answers.
//!
//! Each tenant has a connection. Its publishes to a shard share one QUIC stream, so the broker must keep their order. Every
//! other request has a stream to itself, because an error answer carries no request id. Each subscriber has its own connection.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::Catalog;
use felix_uring_engine::transport::{ConnId, StreamId};
use felix_uring_machines::cache::Operation;
use felix_uring_machines::group::{GroupOp, GroupReply, SeekTo};
use felix_uring_machines::outcome::Appended;
use felix_uring_protocol::ids::{Offset, ShardId};
use felix_uring_protocol::wire::client::ack::{PublishAck, PublishOutcome};
use felix_uring_protocol::wire::client::blob::Blob;
use felix_uring_protocol::wire::client::messages::{GroupAckAll, StartAt, encode_message};
use felix_uring_protocol::wire::client::{
    AckGranularity, AckRequest, Answer, Flags, FrameHeader, FrameReader, PublishBatch, ReadEvent,
    ReadLimits, ToClient,
};
use felix_uring_protocol::wire::internal::Payloads;
use serde_json::{Value, json};

use super::host::{CLIENT, conn_id, event_stream};
use super::outcomes::{cache_outcome, failed, group_outcome, is_draining, single_results};
use super::{Core, Work};
use crate::catalog::TENANTS;
use crate::check::Ended;
use crate::consumers::{GroupAt, group_name};
use crate::env::Env;
use crate::workload::{REVOCABLE, Request, Subject, token_of};

const PUBLISH_STREAM: usize = 0;
/// The connection of each tenant. Subscribers and scenarios number theirs from 1 up.
const WORKLOAD_CONNS: [u32; TENANTS.len()] = [0, u32::MAX - 1, u32::MAX - 2];
/// How soon a revocation must end the QUIC streams that are open.
const REVOCATION_US: u64 = 2_000_000;

#[derive(Default)]
pub(super) struct Clients {
    /// For each connection, who has authenticated on each of its QUIC streams.
    subjects: BTreeMap<u32, Vec<Subject>>,
    /// Authenticated QUIC streams without a pending request.
    idle: BTreeMap<(u32, Subject), Vec<usize>>,
    publishes: BTreeMap<u64, Arc<Request>>,
    pending: BTreeMap<(u32, usize), Pending>,
    revoked_since_us: Option<u64>,
    /// Frames for subscribers, as (connection, size, frame). The size counts against flow control until the subscriber
    /// reads the frame; it is 0 unless the frame came on the QUIC stream that carries the subscription's events.
    pub for_subscribers: Vec<(u32, usize, ToClient)>,
}

impl Clients {
    fn opened(&self) -> usize {
        self.subjects.values().map(Vec::len).sum()
    }
}

#[derive(Clone, Copy)]
struct Sent {
    at_us: u64,
    /// Whether the request opened its QUIC stream.
    is_first: bool,
}

enum Pending {
    Cache(Arc<Request>, Sent),
    Group {
        at: GroupAt,
        ticket: u64,
        sent_us: u64,
        /// The offsets of a request with many acks, whose tickets count from `ticket`.
        acks: Vec<u64>,
    },
}

fn json_frame(message: &Value) -> Bytes {
    let body = message.to_string();
    let (flags, body_bytes) = (Flags::JSON, body.len() as u32);
    Bytes::from([&FrameHeader { flags, body_bytes }.encode(), body.as_bytes()].concat())
}

pub(crate) fn scoped(shard: &ShardId, kind: &str, mut message: Value) -> Bytes {
    message["type"] = kind.into();
    message["tenant_id"] = shard.tenant.as_str().into();
    message["namespace"] = shard.namespace.as_str().into();
    message[shard.kind.word()] = shard.name.as_str().into();
    json_frame(&message)
}

pub(crate) fn ack_all_frame(
    shard: &ShardId,
    group: &str,
    offsets: Vec<u64>,
    request_id: u64,
) -> Bytes {
    let [tenant_id, namespace, stream] = shard.names().map(str::to_owned);
    let request = GroupAckAll {
        tenant_id,
        namespace,
        stream,
        shard: shard.shard,
        group: group.to_owned(),
        offsets,
        request_id,
    };
    encode_message(&request).expect("a poll's offsets fit a frame")
}

pub(crate) fn auth_frame(tenant: &str, token: &str) -> Bytes {
    json_frame(&json!({
        "type": "auth", "tenant_id": tenant, "token": token,
        "client_flags": Flags::ALL.bits(), "client_features": i32::MAX,
    }))
}

/// A publish without a key to the stream of `shard`.
pub(crate) fn publish_batch(shard: &ShardId, request_id: u64, payloads: Payloads) -> PublishBatch {
    PublishBatch {
        ack: Some(AckRequest {
            request_id,
            granularity: AckGranularity::PerBatch,
        }),
        producer: None,
        key: None,
        tenant_id: shard.tenant.as_str().into(),
        namespace: shard.namespace.as_str().into(),
        stream: shard.name.as_str().into(),
        payloads,
    }
}

impl Core {
    fn write(&self, conn: u32, stream: usize, frame: Bytes) {
        self.io
            .borrow_mut()
            .receive(conn_id(conn, CLIENT), stream, frame);
    }

    fn tenant_of(&self, shard: usize) -> usize {
        let is_owner = |it: &&str| *it == self.shards[shard].tenant.as_str();
        TENANTS.iter().position(is_owner).expect("a known tenant")
    }

    /// Authenticates a QUIC stream as a subject of the tenant that owns `shard`. Stream 0 also opens the connection.
    pub(crate) fn authenticate(&self, conn: u32, stream: usize, shard: usize, who: Subject) {
        if stream == 0 {
            self.io.borrow_mut().connect(conn_id(conn, CLIENT), "");
        }
        let tenant = self.tenant_of(shard);
        let auth = auth_frame(TENANTS[tenant], token_of(tenant, who));
        self.write(conn, stream, auth);
    }

    /// Returns the connection and QUIC stream for a request to `shard`.
    fn stream_for(&mut self, shard: usize, is_publish: bool, who: Subject) -> (u32, usize) {
        let conn = WORKLOAD_CONNS[self.tenant_of(shard)];
        if let Entry::Vacant(first) = self.clients.subjects.entry(conn) {
            first.insert(vec![Subject::Allowed]);
            self.authenticate(conn, PUBLISH_STREAM, shard, Subject::Allowed);
        }
        let open = match (who, is_publish) {
            (Subject::Stranger, _) => None,
            (Subject::Second, _) => self.clients.subjects[&conn]
                .iter()
                .position(|known| *known == who),
            (_, true) => Some(PUBLISH_STREAM),
            (_, false) => self.clients.idle.entry((conn, who)).or_default().pop(),
        };
        let stream = open.unwrap_or_else(|| {
            let subjects = self.clients.subjects.entry(conn).or_default();
            let stream = subjects.len();
            subjects.push(who);
            self.authenticate(conn, stream, shard, who);
            stream
        });
        (conn, stream)
    }

    /// Opens a QUIC stream that stays unused, so that the next one has another number.
    pub(crate) fn skip_stream(&mut self, shard: usize) {
        self.stream_for(shard, false, Subject::Allowed);
    }

    fn publish_frame(&self, shard: usize, request_id: u64, payloads: Payloads) -> Bytes {
        let batch = publish_batch(&self.shards[shard], request_id, payloads);
        batch.encode().expect("short records fit")
    }

    /// Sends a publish on the first QUIC stream of a scenario's connection. Returns the size of its frame.
    pub(crate) fn send_publish(
        &mut self,
        env: &mut Env,
        conn: u32,
        shard: usize,
        request_id: u64,
        payloads: Payloads,
    ) -> u64 {
        let frame = self.publish_frame(shard, request_id, payloads);
        let bytes = frame.len() as u64;
        self.write(conn, 0, frame);
        self.wake_in(env, 1);
        bytes
    }

    /// Notes whether the catalog that the event loop has just taken revokes tokens.
    pub(super) fn note_catalog(&mut self, env: &Env, catalog: &Catalog) {
        let since = self.clients.revoked_since_us.or(Some(env.now_us));
        // With etcd the tenants are revoked one by one. Only the last shard, the cache, gets revocable requests.
        let tenant = self.shards[self.shards.len() - 1].tenant.as_str();
        let is_revoked = catalog.policy(tenant).revoked.contains_key(REVOCABLE);
        self.clients.revoked_since_us = since.filter(|_| is_revoked);
    }

    pub(crate) fn knows_revocation(&self) -> bool {
        self.clients.revoked_since_us.is_some()
    }

    /// I81: a core that knows of a revocation refuses the token at once on a new QUIC stream, and soon on an open one.
    fn check_revocation(&self, env: &mut Env, request: &Request, sent: Sent, ended: &Ended) {
        let since_us = self
            .clients
            .revoked_since_us
            .filter(|_| request.is_revocable());
        let grace_us = if sent.is_first { 0 } else { REVOCATION_US };
        if since_us.is_some_and(|since_us| sent.at_us > since_us + grace_us) {
            env.judge.count("revoked_requests", 1);
            if *ended != Ended::Refused {
                let seen = format!(
                    "request {} has a revoked token and ends {ended:?}",
                    request.id
                );
                env.judge.fail(81, seen);
            }
        }
    }

    /// The core reads the request in its next turn.
    pub(crate) fn send_request(&mut self, env: &mut Env, request: Arc<Request>) {
        env.judge.on_start(&request, self.at, env.now_us);
        let is_publish = matches!(request.work, Work::Publish(_));
        let is_second = is_publish && env.has_second_publisher && request.shard % 2 == 1;
        let who = match (request.has_good_credential, request.is_revocable()) {
            (false, _) => Subject::Stranger,
            (true, false) if is_second => Subject::Second,
            (true, false) => Subject::Allowed,
            (true, true) => Subject::Revocable,
        };
        let opened = self.clients.opened();
        let (conn, stream) = self.stream_for(request.shard, is_publish, who);
        let sent = Sent {
            at_us: env.now_us,
            is_first: self.clients.opened() > opened,
        };
        let (shard, request_id) = (&self.shards[request.shard], request.id);
        match &request.work {
            Work::Publish(payloads) => {
                let frame = self.publish_frame(request.shard, request_id, payloads.clone());
                self.write(conn, stream, frame);
                self.clients.publishes.insert(request_id, request);
            }
            Work::Cache(op) => {
                let (kind, mut message) = match op.operation.clone() {
                    Operation::Put { value, ttl_ms } => {
                        ("cache_put", json!({"value": Blob(value), "ttl_ms": ttl_ms}))
                    }
                    Operation::PutIf {
                        value,
                        ttl_ms,
                        condition,
                    } => (
                        "cache_put_if",
                        json!({"value": Blob(value), "ttl_ms": ttl_ms, "condition": condition}),
                    ),
                    Operation::DeleteIf { version } => {
                        ("cache_delete_if", json!({"version": version}))
                    }
                    Operation::Watch { .. } => unreachable!("a watch has a connection of its own"),
                    Operation::Get | Operation::GetVersioned => ("cache_get", json!({})),
                    Operation::Delete => ("cache_delete", json!({})),
                    Operation::CounterAdd { delta } => ("counter_add", json!({"delta": delta})),
                    Operation::CounterGet => ("counter_get", json!({})),
                };
                message["key"] = op.key[..].into();
                message["request_id"] = request_id.into();
                self.write(conn, stream, scoped(shard, kind, message));
                self.clients
                    .pending
                    .insert((conn, stream), Pending::Cache(request, sent));
            }
        }
    }

    pub(super) fn send_group_request(
        &mut self,
        now_us: u64,
        at: GroupAt,
        ticket: u64,
        op: GroupOp,
    ) {
        let mut acks = Vec::new();
        let (kind, mut message) = match op {
            GroupOp::AckAll(offsets) => {
                acks = offsets;
                ("ack_all", json!({}))
            }
            GroupOp::Poll(it) => (
                "poll",
                json!({"max_records": it.max_records, "wait_ms": it.wait.as_millis(),
                    "visibility_ms": it.visibility.unwrap_or_default().as_millis()}),
            ),
            GroupOp::Ack { offset } => ("ack", json!({"offset": offset})),
            GroupOp::Nack {
                offset,
                delay,
                attempts,
            } => (
                "nack",
                json!({"offset": offset, "delay_ms": delay.as_millis(), "attempts": attempts}),
            ),
            GroupOp::Extend {
                offset,
                attempts,
                by,
            } => (
                "extend",
                json!({"offset": offset, "extend_ms": by.as_millis(), "attempts": attempts}),
            ),
            GroupOp::DeadLetter { offset } => ("dead_letter", json!({"offset": offset})),
            GroupOp::Redrive { offset } => ("redrive", json!({"offset": offset})),
            GroupOp::Discard { offset } => ("discard", json!({"offset": offset})),
            GroupOp::ListDead => ("dead_letters", json!({})),
            GroupOp::Describe => ("describe", json!({})),
            GroupOp::Delete => ("delete", json!({})),
            GroupOp::Wait(_)
            | GroupOp::Probe { .. }
            | GroupOp::Release { .. }
            | GroupOp::Skip { .. }
            | GroupOp::Status { .. } => {
                unreachable!("simulated members send no such request")
            }
            GroupOp::Seek { to, if_new } => {
                let start = match to {
                    SeekTo::Earliest => StartAt::Earliest,
                    SeekTo::Latest => StartAt::Latest,
                    SeekTo::Offset(offset) => StartAt::Offset(offset),
                };
                ("seek", json!({"start": start, "if_new": if_new}))
            }
        };
        let (conn, stream) = self.stream_for(at.shard, false, Subject::Allowed);
        let shard = &self.shards[at.shard];
        message["shard"] = shard.shard.into();
        message["group"] = group_name(at.group).into();
        message["request_id"] = ticket.into();
        let frame = if acks.is_empty() {
            scoped(shard, &format!("group_{kind}"), message)
        } else {
            ack_all_frame(shard, group_name(at.group), acks.clone(), ticket)
        };
        self.write(conn, stream, frame);
        let pending = Pending::Group {
            at,
            ticket,
            sent_us: now_us,
            acks,
        };
        self.clients.pending.insert((conn, stream), pending);
    }

    /// Adds the shard's tenant, namespace and name to the JSON `request`, and sends it on the first QUIC stream of
    /// `conn`.
    pub(crate) fn send_json(&mut self, env: &mut Env, conn: u32, shard: usize, mut request: Value) {
        let (shard, kind) = (&self.shards[shard], request["type"].take());

        self.write(
            conn,
            0,
            scoped(shard, kind.as_str().unwrap_or_default(), request),
        );
        self.wake_in(env, 1);
    }

    pub(crate) fn take_events(&mut self, env: &mut Env, conn: u32, bytes: usize) {
        self.io.borrow_mut().take(conn_id(conn, CLIENT), bytes);
        self.wake_in(env, 1);
    }

    pub(crate) fn disconnect(&mut self, env: &mut Env, conn: u32) {
        let reason = felix_uring_engine::transport::CloseReason::Reset;
        self.io.borrow_mut().close(conn_id(conn, CLIENT), reason);
        self.wake_in(env, 1);
    }

    pub(crate) fn take_subscriber_frames(&mut self) -> Vec<(u32, usize, ToClient)> {
        std::mem::take(&mut self.clients.for_subscribers)
    }

    pub(super) fn on_client_frame(
        &mut self,
        env: &mut Env,
        conn: ConnId,
        id: StreamId,
        frame: Bytes,
    ) {
        let mut untaken = usize::from(id == event_stream()) * frame.len();
        let mut reader = FrameReader::new(ReadLimits::AUTHENTICATED);
        reader.push(frame);
        while let Some(ReadEvent::Frame(frame)) = reader.next() {
            let frame = ToClient::decode(frame).expect("I41: an unreadable answer");
            self.on_answer(env, conn, id, std::mem::take(&mut untaken), frame);
        }
        if reader.finish().is_err() {
            env.judge.fail(41, "a client is sent no frame".into());
        }
    }

    fn on_answer(
        &mut self,
        env: &mut Env,
        conn: ConnId,
        id: StreamId,
        untaken: usize,
        frame: ToClient,
    ) {
        env.note(|| format!("n{} answers on {id}: {frame:?}", self.at.node));
        let stream = id.index() as usize;
        let is_workload = WORKLOAD_CONNS.contains(&conn.index);
        let answer = match frame {
            ToClient::Answer(Answer::AuthOk(_)) => return,
            ToClient::Ack(ack) if is_workload => return self.on_ack(env, ack),
            ToClient::Answer(answer) if is_workload => answer,
            _ => {
                return self
                    .clients
                    .for_subscribers
                    .push((conn.index, untaken, frame));
            }
        };
        // The broker may end a QUIC stream after a refusal, so do not reuse that stream.
        let who = self.clients.subjects[&conn.index][stream];
        let is_refusal = matches!(answer, Answer::ErrorAnswer(_) | Answer::NotLeader(_));
        let idle = self.clients.idle.entry((conn.index, who)).or_default();
        match is_refusal {
            true => idle.retain(|it| *it != stream),
            false => idle.push(stream),
        }
        match self.clients.pending.remove(&(conn.index, stream)) {
            // A revocation ends an idle QUIC stream with an error.
            None if is_refusal && who == Subject::Revocable => {}
            // A broker that stops refuses the authentication of a new QUIC stream, and not only its request.
            None if is_draining(&answer) => {}
            Some(Pending::Cache(request, sent)) => {
                let ended = cache_outcome(answer);
                self.check_revocation(env, &request, sent, &ended);
                env.end_request(&request, ended);
            }
            Some(Pending::Group {
                at,
                ticket,
                sent_us,
                acks,
            }) => {
                let result = group_outcome(answer);
                let seen = self.view.map(|view| env.catalog.assignment(view, at.shard));
                let is_served = result
                    .as_ref()
                    .is_ok_and(|it| !matches!(it, GroupReply::Records(all) if all.is_empty()));
                // Tell the checker which generation served the request (I56). That is known only with a single core:
                // otherwise the shard's core may have a different catalog version than this core.
                if let Some(seen) =
                    seen.filter(|it| is_served && self.cores == 1 && it.leader == self.at.node)
                {
                    env.judge.on_served(
                        &env.catalog,
                        at.shard,
                        seen.generation,
                        sent_us,
                        env.now_us,
                    );
                }
                for (ticket, result) in (ticket..).zip(single_results(result, &acks)) {
                    env.judge.on_group_end(self.at, ticket, &result);
                    env.hear_group(self.at, at, ticket, result);
                }
            }
            None => env.judge.fail(40, format!("{answer:?} answers nothing")),
        }
    }

    fn on_ack(&mut self, env: &mut Env, ack: PublishAck) {
        let request = self.clients.publishes.remove(&ack.request_id);
        let Some(
            request @ Request {
                work: Work::Publish(records),
                ..
            },
        ) = request.as_deref()
        else {
            return env.judge.fail(40, format!("{ack:?} answers nothing"));
        };
        let ended = match ack.outcome {
            PublishOutcome::Failed(refusal) => failed(&refusal),
            PublishOutcome::Accepted { offset } => Ended::Stored {
                node: match ack.owner {
                    Some(owner) => env.catalog.node_by_name(&owner.node_id),
                    None => Some(self.at.node),
                },
                at: offset.map_or(Appended::NOTHING, |first| Appended {
                    first: Offset(first),
                    last: Offset(first + records.len() as u64 - 1),
                }),
            },
        };
        env.end_request(request, ended);
    }
}
