//! Ending what a token has opened, once the token has expired or the catalog has withdrawn it.
//!
//! No request pays for this. A connection is looked at when its earliest token expires, and all are, some in each
//! turn, when a tenant's keys or policy change.
//!
//! A stream whose token has lapsed is read no further, gets the answers that it is owed, and ends with an error.
//! The published clients never replace a stream of their pool. So their connection is closed instead, and they
//! come back with a new token.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use felix_uring_catalog::auth::{AuthError, Denial, Refused};
use felix_uring_machines::MonoTime;
use felix_uring_machines::client_session::{ConnectionClose, ConnectionSession};
use felix_uring_protocol::wire::client::messages::GroupRecords;
use felix_uring_protocol::wire::client::{ClientOffer, ErrorCode, Refusal};

use super::auth::Identity;
use super::{Clients, cancel_poll};
use crate::event_loop::context::{Context, Timer, Waiter};
use crate::event_loop::host::{Host, Network};
use crate::metrics::CloseReason;
use crate::transport::{ConnId, StreamId};

/// Streams and subscriptions looked at in one turn; a connection is not split.
const CHECKS_PER_TURN: usize = 2048;
/// From this many open streams on, a connection is taken for a pool. The published clients keep 40.
const POOL_STREAMS: usize = 16;
/// How long requests that were taken before the token lapsed may take to be answered.
const ANSWER_PATIENCE: Duration = Duration::from_millis(800);
/// Closing drops what has not arrived, so the last frames get this long.
const CLOSE_LINGER: Duration = Duration::from_millis(100);

/// When the connections of a core are looked at.
#[derive(Default)]
pub(super) struct Schedule {
    /// By the second since the epoch at which a token of the connection expires.
    expiries: BTreeSet<(u64, ConnId)>,
    /// Not yet compared with the latest catalog.
    unchecked: Vec<ConnId>,
    verifier_version: u64,
}

#[derive(Default)]
pub(super) struct ConnectionAccess {
    /// Its entry in [`Schedule::expiries`].
    expiry_s: Option<u64>,
    /// When withdrawn streams end, whatever they are still owed.
    deadline: Option<MonoTime>,
    closing: Option<Closing>,
}

struct Closing {
    denial: Denial,
    /// Nothing was owed or unsent at the last look.
    was_quiet: bool,
}

impl ConnectionAccess {
    /// What a client opens on such a connection would end without notice, so it is not read.
    pub(super) fn is_closing(&self) -> bool {
        self.closing.is_some()
    }
}

impl Schedule {
    /// A stream of the connection has authenticated with a token that expires then.
    pub(super) fn note_expiry(
        &mut self,
        id: ConnId,
        access: &mut ConnectionAccess,
        at_s: Option<u64>,
    ) {
        if let Some(at_s) = at_s.filter(|at_s| access.expiry_s.is_none_or(|known| *at_s < known)) {
            self.forget(id, access);
            access.expiry_s = Some(at_s);
            self.expiries.insert((at_s, id));
        }
    }

    pub(super) fn forget(&mut self, id: ConnId, access: &mut ConnectionAccess) {
        if let Some(at_s) = access.expiry_s.take() {
            self.expiries.remove(&(at_s, id));
        }
    }

    fn is_expiry_due(&self, now_s: u64) -> bool {
        let first = self.expiries.first();
        first.is_some_and(|(at_s, _)| *at_s <= now_s)
    }

    fn pop_due(&mut self, now_s: u64) -> Option<ConnId> {
        match self.is_expiry_due(now_s) {
            true => self.expiries.pop_first().map(|(_, id)| id),
            false => self.unchecked.pop(),
        }
    }
}

pub(super) fn refusal_of(denial: Denial, offer: &ClientOffer) -> Refusal {
    let code = match denial {
        Denial::KeyRemoved | Denial::Revoked | Denial::Suspended => ErrorCode::Revoked,
        // Felix 0.8 reports an expiry with this code, so its clients expect it.
        Denial::Token(AuthError::Expired) if offer.meets_baseline() => ErrorCode::Revoked,
        _ => ErrorCode::Unauthenticated,
    };
    Refusal::new(code, denial.client_text())
}

fn lapse(cx: &Context<impl Host>, identity: &Identity) -> Option<Denial> {
    let expiry_s = cx.verifier.stream_expiry_s(&identity.grant);
    match expiry_s.is_some_and(|at_s| at_s <= cx.agreed.civil_s()) {
        true => Some(AuthError::Expired.into()),
        false => cx
            .verifier
            .check_standing(&identity.grant, &identity.issue)
            .err(),
    }
}

#[derive(Clone, Copy)]
enum Holder {
    Stream(StreamId),
    Subscription(u64),
}

impl Clients {
    pub(crate) fn has_access_work(&self, cx: &Context<impl Host>) -> bool {
        let schedule = &self.shared.access;
        schedule.verifier_version != cx.verifier.version()
            || !schedule.unchecked.is_empty()
            || schedule.is_expiry_due(cx.agreed.civil_s())
    }

    /// Call before streams are read.
    pub(crate) fn check_access(&mut self, cx: &mut Context<impl Host>) {
        let schedule = &mut self.shared.access;
        if schedule.verifier_version != cx.verifier.version() {
            schedule.verifier_version = cx.verifier.version();
            schedule.unchecked = self.conns.keys().copied().collect();
        }
        let mut checks = 0;
        while checks < CHECKS_PER_TURN {
            let Some(id) = self.shared.access.pop_due(cx.agreed.civil_s()) else {
                break;
            };
            checks += 1 + self.check_connection(cx, id);
        }
    }

    fn holders(&self, id: ConnId) -> Vec<(Holder, Rc<Identity>)> {
        let streams = self.conns.get(&id).into_iter().flat_map(|it| it.1.iter());
        let streams = streams
            .filter(|(_, state)| !state.session.is_withdrawn())
            .filter_map(|(id, state)| Some((Holder::Stream(*id), state.identity.clone()?)));
        let subscriptions = self.shared.subscriptions.identities(id);
        let subscriptions = subscriptions.map(|(token, who)| (Holder::Subscription(token), who));
        streams.chain(subscriptions).collect()
    }

    /// Returns how many streams and subscriptions it has.
    fn check_connection(&mut self, cx: &mut Context<impl Host>, id: ConnId) -> usize {
        let holders = self.holders(id);
        let Some((conn, _)) = self
            .conns
            .get_mut(&id)
            .filter(|it| !it.0.access.is_closing())
        else {
            return 0;
        };
        self.shared.access.forget(id, &mut conn.access);
        let (mut valid, mut lapsed) = (Vec::new(), Vec::new());
        for (holder, who) in &holders {
            match lapse(cx, who) {
                None => valid.push(who),
                Some(denial) => lapsed.push((*holder, who, denial)),
            }
        }
        // A connection without streams must not outlast its last token either.
        let last = conn.last_identity.as_ref();
        valid.extend(last.filter(|who| lapse(cx, who).is_none()));
        let expiries = valid
            .iter()
            .filter_map(|who| cx.verifier.stream_expiry_s(&who.grant));
        self.shared
            .access
            .note_expiry(id, &mut conn.access, expiries.min());
        if valid.is_empty() && conn.session.is_authenticated() {
            conn.session = ConnectionSession::new(cx.mono, cx.settings.auth_timeout);
            let at = cx.mono + cx.settings.auth_timeout;
            cx.timers.push(at, Timer::ClientConn { conn: id });
        }
        let Some(&(_, who, denial)) = lapsed.first() else {
            return holders.len();
        };
        let refused = Refused {
            remote: conn.remote,
            tenant: who.grant.tenant.as_str(),
            subject: Some(&who.grant.sub),
        };
        let event = "open streams are ended because their token is no longer valid";
        cx.verifier.refusals.log(cx.now, event, refused, denial);
        let is_stream = |holder: &Holder| matches!(holder, Holder::Stream(_));
        let has_pool = holders.iter().filter(|it| is_stream(&it.0)).count() >= POOL_STREAMS;
        // A connection that others share, as through a gateway, stays open for them.
        let is_same_client = |other: &&Rc<Identity>| {
            other.grant.tenant == who.grant.tenant && other.grant.sub == who.grant.sub
        };
        let is_pool = has_pool
            && lapsed.iter().any(|it| is_stream(&it.0))
            && valid.iter().all(is_same_client);
        let deadline = cx.mono + ANSWER_PATIENCE;
        conn.access.deadline = Some(deadline);
        if is_pool {
            conn.access.closing = Some(Closing {
                denial,
                was_quiet: false,
            });
            holders
                .iter()
                .for_each(|(holder, _)| self.send_away(cx, id, *holder, denial));
            self.handle_access_timer(cx, id);
        } else {
            cx.timers.push(deadline, Timer::ClientConn { conn: id });
            for (holder, _, denial) in lapsed {
                self.withdraw(cx, id, holder, denial);
            }
        }
        holders.len()
    }

    fn withdraw(&mut self, cx: &mut Context<impl Host>, id: ConnId, holder: Holder, why: Denial) {
        match holder {
            Holder::Subscription(token) => self.shared.subscriptions.withdraw(cx, token, why),
            Holder::Stream(stream) => self.respond(cx, (id, stream), 0, |stream| {
                let refusal = refusal_of(why, stream.state.session.offer());
                stream.state.session.withdraw(refusal);
                if let Some(poll) = stream.state.poll.take() {
                    cancel_poll(stream.cx, poll);
                    stream.state.session.abandon_request();
                }
            }),
        }
    }

    fn send_away(&mut self, cx: &mut Context<impl Host>, id: ConnId, holder: Holder, why: Denial) {
        match holder {
            Holder::Subscription(token) => self.shared.subscriptions.withdraw(cx, token, why),
            Holder::Stream(stream) => self.respond(cx, (id, stream), 0, |stream| {
                if let Some(poll) = stream.state.poll.take() {
                    let request_id = poll_request_id(stream.cx, poll);
                    cancel_poll(stream.cx, poll);
                    let records = Vec::new();
                    stream.answer(GroupRecords {
                        records,
                        request_id,
                    });
                }
            }),
        }
    }

    /// A timer of the connection is due; it may be another one than this module's.
    pub(super) fn handle_access_timer(&mut self, cx: &mut Context<impl Host>, id: ConnId) {
        let Some((conn, streams)) = self.conns.get_mut(&id) else {
            return;
        };
        let is_late = conn.access.deadline.take_if(|at| *at <= cx.mono).is_some();
        let Some(closing) = &mut conn.access.closing else {
            let withdrawn = streams
                .iter()
                .filter(|(_, it)| is_late && it.session.is_withdrawn());
            for stream in Vec::from_iter(withdrawn.map(|(stream, _)| *stream)) {
                self.respond(cx, (id, stream), 0, |it| it.state.session.end_withdrawn());
            }
            return;
        };
        // Those that were being opened when the token lapsed.
        let opened = Vec::from_iter(self.shared.subscriptions.identities(id));
        for (token, _) in &opened {
            self.shared
                .subscriptions
                .withdraw(cx, *token, closing.denial);
        }
        let is_quiet = opened.is_empty()
            && streams.values().all(|it| it.session.owed() == 0)
            && cx.pump.conn_queued_bytes(id) == 0;
        if !(is_late || std::mem::replace(&mut closing.was_quiet, is_quiet) && is_quiet) {
            // Answers of this turn are still queued, so the first look comes soon.
            let wait = if is_quiet {
                CLOSE_LINGER
            } else {
                CLOSE_LINGER / 10
            };
            return cx
                .timers
                .push(cx.mono + wait, Timer::ClientConn { conn: id });
        }
        let reason = closing.denial.client_text();
        cx.metrics
            .connections_closed
            .inc(CloseReason::ClientAccessEnded);
        self.handle_closed(cx, id);
        let code = ConnectionClose::AuthenticationTimeout.code();
        cx.pump.close(id, code, reason.as_bytes(), cx.now);
    }
}

fn poll_request_id(cx: &mut Context<impl Host>, poll: u64) -> u64 {
    match cx.waiter(poll) {
        Some(Waiter::Group(it)) => it.request_id,
        _ => 0,
    }
}
