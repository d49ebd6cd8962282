//! Carries frames between simulated brokers. Each request is decoded and shown to the checkers when it is sent. It may
//! then be altered, duplicated or answered here, to model a foreign or a faulty peer.

use bytes::Bytes;
use felix_uring_engine::transport::{self, CloseReason};
use felix_uring_machines::cache::record::CounterRecord;
use felix_uring_machines::handshake::CloseCause;
use felix_uring_machines::outcome::{PeerCode, Target};
use felix_uring_machines::replication::frames::RequestFrame;
use felix_uring_machines::replication::leader::FollowerIdx;
use felix_uring_machines::replication::types::kind_of;
use felix_uring_machines::replication::{ReplicateAnswer, ReplicateBody};
use felix_uring_protocol::ids::{CorrelationId, Generation, Offset};
use felix_uring_protocol::wire::internal::{
    Credential, LogBatch, Message, NotLeader, Payloads, ShardRef, Text, decode_frame, encode,
    refusal,
};

use super::Core;
use super::host::{ACCEPTED, CLIENT, DIALLED, conn_id};
use crate::disk::{LogKey, SimLog};
use crate::env::{Env, Fault};
use crate::network::{Arrival, ConnId, Side};
use crate::scenarios::Tamper;
use crate::workload::{RecordMark, token};

/// Correlation id of injected requests, whose answers nobody waits for.
pub(super) const UNAWAITED: CorrelationId = CorrelationId(u64::MAX - 1);

/// The QUIC stream on which a request is being sent to node `to`.
pub(super) struct Wire<'a> {
    pub env: &'a mut Env,
    pub conn: ConnId,
    pub stream: u8,
    pub to: usize,
}

impl Wire<'_> {
    pub(super) fn send(&mut self, frame: Bytes) {
        self.env.send(self.conn, Side::Dialler, self.stream, frame);
    }

    pub(super) fn answer(&mut self, frame: Bytes) {
        self.env.send(self.conn, Side::Listener, self.stream, frame);
    }

    pub(super) fn forges(&mut self) -> bool {
        let per_mille = self.env.plan.bad_credential_per_mille;
        self.env.injects(Fault::BadCredential, per_mille)
    }

    pub(super) fn sheds(&mut self) -> bool {
        let per_mille = self.env.plan.shed_per_mille;
        self.env.injects(Fault::Shedding, per_mille)
    }

    /// Sometimes the broker that a made-up redirect names.
    pub(super) fn false_owner(&mut self) -> Option<Text> {
        let next = (self.to + 1) % self.env.plan.nodes;
        let injects = self.env.injects(Fault::FalseRedirect, 8);
        injects.then(|| Text::from(&self.env.catalog.nodes[next]))
    }

    fn is_legacy(&self) -> bool {
        self.env.plan.legacy_nodes[self.to]
    }
}

fn end_of(conn: transport::ConnId) -> (ConnId, Side) {
    match conn.generation {
        DIALLED => (ConnId(conn.index), Side::Dialler),
        _ => (ConnId(conn.index), Side::Listener),
    }
}

impl Core {
    pub(super) fn on_arrival(&mut self, env: &Env, id: ConnId, side: Side, arrival: Arrival) {
        let conn = conn_id(id.0, [DIALLED, ACCEPTED][side as usize]);
        let peer = &env.catalog.nodes[env.network.place(id, side.other()).node];
        let mut io = self.io.borrow_mut();
        let reason = match arrival {
            Arrival::Connected | Arrival::Accepted => return io.connect(conn, peer.as_str()),
            Arrival::Bytes { stream, bytes } => return io.receive(conn, stream.into(), bytes),
            Arrival::Closed(CloseCause::TimedOut) => CloseReason::TimedOut,
            Arrival::Closed(_) => CloseReason::Reset,
        };
        io.close(conn, reason);
    }

    pub(super) fn on_close(&mut self, env: &mut Env, conn: transport::ConnId) {
        if conn.generation == CLIENT {
            let running = self.running.as_ref();
            let is_stopping = running.is_some_and(|it| it.event_loop.cx.is_draining);
            return assert!(is_stopping, "a sound client is disconnected");
        }
        let (conn, side) = end_of(conn);
        env.close(conn, side);
    }

    pub(super) fn on_peer_frame(
        &mut self,
        env: &mut Env,
        at: transport::ConnId,
        stream: u8,
        frame: Bytes,
    ) {
        let (conn, side) = end_of(at);
        if side == Side::Listener {
            env.send(conn, side, stream, frame);
            return;
        }
        let to = env.network.place(conn, Side::Listener).node;
        let mut wire = Wire {
            env,
            conn,
            stream,
            to,
        };
        let message = decode_frame(frame.clone()).expect("I41: an unreadable request");
        let network = &wire.env.network;
        let is_unknown = match &message {
            _ if wire.is_legacy() => message.kind().is_optional(),
            // Scripts and false refusals act on single requests, so some followers read no shared frames.
            Message::MultiRecords(_, batches) => batches.is_empty() && !network.shares_batches,
            Message::SharedRunProbe(_) => !network.reads_runs[to],
            _ => false,
        };
        if is_unknown {
            return wire.send(of_unknown_kind(&frame));
        }
        match message {
            Message::ForwardPublish(_) | Message::CacheOp(_) => {
                self.on_lone_forward(wire, message, frame)
            }
            Message::ConditionalOp(op, _) => {
                self.on_lone_forward(wire, Message::CacheOp(*op), frame)
            }
            Message::SharedRun(run) => self.on_run(wire, run),
            Message::MultiRecords(id, batches) => self.on_multi_records(wire, id, batches),
            message => match RequestFrame::of(message) {
                Some(request) => self.on_replicate(wire, request, frame),
                None => wire.send(frame),
            },
        }
    }

    fn on_lone_forward(&mut self, mut wire: Wire<'_>, mut message: Message, frame: Bytes) {
        if self.passes(&mut wire, &mut message, &frame) {
            wire.send(frame);
            forge(&mut wire, message);
        }
    }

    /// Shows an attempt to the checkers. `records` are those that it carries.
    pub(super) fn note_attempt<'a>(
        &mut self,
        wire: &mut Wire<'_>,
        generation: Generation,
        records: impl IntoIterator<Item = &'a [u8]>,
    ) {
        let env = &mut *wire.env;
        let marks = records.into_iter().filter_map(RecordMark::read);
        for id in marks.filter(|it| it.place == 0).map(|it| it.request) {
            let node = env.catalog.nodes[wire.to].clone();
            let target = Target { node, generation };
            if self.targets.insert(id, target.clone()).as_ref() != Some(&target) {
                env.judge.on_redirect(id, &env.catalog, &target);
            }
            env.judge.on_send(id);
            env.judge.on_transmit(id, wire.to, generation.0);
        }
    }

    /// Reports a forward to the checker and injects faults. Returns false if this function has already sent an altered
    /// frame or a made-up refusal; the caller then must not send `frame`.
    fn passes(&mut self, wire: &mut Wire<'_>, message: &mut Message, frame: &Bytes) -> bool {
        let (kind, correlation) = (message.kind(), message.correlation());
        let (shard, credential, records) = match message {
            Message::ForwardPublish(m) => {
                (&m.shard, &mut m.credential, m.payloads.iter().collect())
            }
            Message::CacheOp(m) => (&m.shard, &mut m.credential, vec![&m.value[..]]),
            _ => return true,
        };
        let generation = shard.generation;
        self.note_attempt(wire, generation, records);
        if wire.is_legacy() {
            // Make the receiver act like an old release, which knows no message kind with a credential and checks no
            // tokens: change a forward with a credential to an unknown kind, and add a valid credential to a forward
            // without one.
            wire.send(
                match std::mem::replace(credential, Credential::new(token(true)).ok()) {
                    Some(_) => of_unknown_kind(frame),
                    None => encoded(message),
                },
            );
            return false;
        }
        if wire.sheds() {
            let shed = refusal(kind, correlation, PeerCode::Overload, Offset(0), "shedding");
            wire.answer(encoded(&shed));
            return false;
        }
        if let Some(node_id) = wire.false_owner() {
            wire.answer(encoded(&Message::NotLeader(NotLeader {
                correlation,
                node_id,
                advertise_addr: Text::shortened(""),
                generation,
            })));
            return false;
        }
        if wire.env.injects(Fault::UnknownKind, 5) {
            wire.send(of_unknown_kind(&unawaited(frame)));
        }
        true
    }

    /// Shows each batch of a shared frame to the checkers. A batch may be damaged, and the frame repeated.
    fn on_multi_records(
        &self,
        mut wire: Wire<'_>,
        correlation: CorrelationId,
        mut batches: Vec<LogBatch>,
    ) {
        let mut names = None;
        for batch in &mut batches {
            names = batch.names.clone().or(names);
            let [tenant, namespace, stream] = *names.clone().expect("I41: a batch without names");
            let shard = ShardRef {
                tenant,
                namespace,
                stream,
                shard: batch.shard,
                generation: batch.generation,
            };
            let (log, body) = (batch.log, ReplicateBody::of_shared(batch.clone()));
            wire.env.judge.count("shared_batches", 1);
            if !wire.env.etcd.reuses_names {
                self.check_request(
                    &mut wire,
                    &RequestFrame {
                        correlation,
                        shard,
                        log,
                        body,
                    },
                );
            }
            if wire.env.injects(Fault::DamagedBatch, 10) {
                batch.payloads = damaged(&batch.payloads, wire.env.random.faults.number());
            }
        }
        let frame = encoded(&Message::MultiRecords(correlation, batches));
        wire.send(frame.clone());
        if wire.env.injects(Fault::LateDuplicate, 10) {
            wire.send(unawaited(&frame));
        }
    }

    fn check_request(&self, wire: &mut Wire<'_>, request: &RequestFrame) -> LogKey {
        let (env, ends) = (&mut *wire.env, (self.at.node, wire.to));
        let shard = env
            .catalog
            .shard_by_ref(kind_of(request.log), &request.shard);
        let (shard, log) = (shard.expect("in the catalog"), SimLog::of(request.log));
        let (key, generation) = (LogKey { shard, log }, request.shard.generation.0);
        let (commit, mode) = (
            self.seen.led[&shard].commit,
            env.catalog.shards[shard].acknowledge,
        );
        env.note(|| format!("{ends:?} {key:?} at {generation}: {:?}", request.body));
        env.judge
            .on_ship(ends, key, generation, &request.body, commit, mode);
        if let Some((first, _, records)) = request.body.batch().filter(|it| !it.2.is_empty()) {
            env.check_landed(ends.0, shard, generation);
            self.check_shipped(env, key, wire.to, first + records.len() as u64);
        }
        if env.etcd.is_on && matches!(request.body, ReplicateBody::Rebuild { .. }) {
            env.check_landed(ends.0, shard, generation);
            env.check_rebuild(wire.to, shard, generation);
        }
        key
    }

    fn on_replicate(&self, mut wire: Wire<'_>, mut request: RequestFrame, frame: Bytes) {
        if wire.env.etcd.reuses_names {
            return wire.send(frame);
        }
        let key = self.check_request(&mut wire, &request);
        let (env, log, generation) = (&mut *wire.env, key.log, request.shard.generation.0);
        match env.wiretap.on_request(wire.to, log, &request.body) {
            Some(Tamper::Refuse(code)) => {
                let refused = ReplicateAnswer::refused(code, "by script");
                return wire.answer(refused.frame(request.correlation));
            }
            Some(Tamper::Append(bodies)) => {
                wire.send(frame);
                for body in bodies {
                    let shard = request.shard.clone();
                    wire.send(unawaited(&framed(RequestFrame {
                        body,
                        shard,
                        ..request
                    })));
                }
                return;
            }
            None => {}
        }
        if let ReplicateBody::Records { payloads, .. } | ReplicateBody::Committed { payloads, .. } =
            &mut request.body
        {
            if env.injects(Fault::DamagedBatch, 10) {
                *payloads = damaged(payloads, env.random.faults.number());
                return wire.send(framed(request));
            }
            if let Some(code) = payloads
                .iter()
                .next()
                .and_then(|it| false_refusal(env, log, it))
            {
                if env.random.faults.chance(500) {
                    wire.send(unawaited(&frame));
                }
                let refused = ReplicateAnswer::refused(code, "for no reason");
                return wire.answer(refused.frame(request.correlation));
            }
        }
        wire.send(frame.clone());
        if wire.env.injects(Fault::LateDuplicate, 10) {
            wire.send(unawaited(&frame));
        }
        if let Some(body) = self.contradiction(&mut wire, key, generation) {
            wire.send(unawaited(&framed(RequestFrame { body, ..request })));
        }
    }

    /// Sometimes returns a batch with different bytes for a record of this generation that the follower has acked.
    fn contradiction(
        &self,
        wire: &mut Wire<'_>,
        key: LogKey,
        generation: u64,
    ) -> Option<ReplicateBody> {
        // Skip this fault once a disk was replaced: the follower may have lost the record, and would accept the batch.
        let is_replaced =
            [Fault::DiskLost, Fault::DiskRestored].map(|it| wire.env.faults.contains_key(&it));
        let leader = self
            .leader(key.shard)
            .filter(|it| it.generation().0 == generation)?;
        let follower = self.seen.led[&key.shard]
            .followers
            .iter()
            .position(|it| *it == wire.to)?;
        let held = leader
            .cursor(FollowerIdx(follower as u16), key.log.wire())?
            .counted()?;
        let applies = key.log.is_main() && held > leader.floor() && !is_replaced.contains(&true);
        let injects = applies && wire.env.injects(Fault::Contradiction, 15);
        injects.then(|| ReplicateBody::records(held - 1, batch([b"?".to_vec()])))
    }
}

/// Sometimes returns an error code with which to refuse a valid batch, so that the leader stops shipping that log to
/// the follower for a while. This tests consumer groups with one log far behind the shard's other logs, and compaction
/// with a follower that stops halfway.
fn false_refusal(env: &mut Env, log: SimLog, first: &[u8]) -> Option<PeerCode> {
    let is_checkpoint = matches!(
        CounterRecord::decode(first),
        Ok(CounterRecord::Checkpoint { .. })
    );
    let per_mille = match log {
        SimLog::GroupDeadLetters => 25,
        SimLog::Stream => 8 + env.plan.group_requests as u64 / 2,
        SimLog::Counters if is_checkpoint => 200,
        SimLog::Cache | SimLog::Counters | SimLog::GroupCursors => 2,
    };
    if env.injects(Fault::FalseConflict, 3) {
        return Some(PeerCode::LogConflict);
    }
    // `Unauthorized` halts a follower until the operator reloads the catalog file. With etcd there is no such reload,
    // so use a code that the leader retries by itself.
    let code = if env.etcd.is_on {
        PeerCode::Unavailable
    } else {
        PeerCode::Unauthorized
    };
    env.injects(Fault::FalseRefusal, per_mille).then_some(code)
}

pub(super) fn encoded(message: &Message) -> Bytes {
    encode(message).expect("a short message fits")
}

fn framed(request: RequestFrame) -> Bytes {
    request.into_parts().expect("it fits").concat().into()
}

fn batch(records: impl AsRef<[Vec<u8>]>) -> Payloads {
    Payloads::from_slices(records.as_ref()).expect("short records fit")
}

/// Sometimes repeats a forward with a bad token, to test that the leader checks the token itself.
fn forge(wire: &mut Wire<'_>, message: Message) {
    let Message::ForwardPublish(mut forged) = message else {
        return;
    };
    if wire.forges() {
        forged.credential = Credential::new(token(false)).ok();
        forged.payloads = forged_records();
        wire.send(unawaited(&encoded(&Message::ForwardPublish(forged))));
    }
}

pub(super) fn forged_records() -> Payloads {
    batch([b"no owner\0\0\0\0".to_vec()])
}

fn of_unknown_kind(frame: &[u8]) -> Bytes {
    Bytes::from([&frame[..6], &999u16.to_be_bytes(), &frame[8..]].concat())
}

fn unawaited(frame: &[u8]) -> Bytes {
    Bytes::from([&frame[..12], &UNAWAITED.0.to_be_bytes(), &frame[20..]].concat())
}

/// The same batch with a byte moved from one payload to the next, or with a bit flipped.
fn damaged(payloads: &Payloads, draw: u64) -> Payloads {
    let mut records: Vec<Vec<u8>> = payloads.iter().map(<[u8]>::to_vec).collect();
    match &mut records[..] {
        [first, second, ..] if draw.is_multiple_of(2) => drop(second.splice(..0, first.pop())),
        [.., last] if last.is_empty() => last.push(0),
        [.., last] => {
            let at = (draw as usize / 2) % last.len();
            last[at] ^= 1 << (draw % 8);
        }
        [] => {}
    }
    batch(records)
        .with_marks(payloads.marks().cloned())
        .with_generations(payloads.generations())
}
