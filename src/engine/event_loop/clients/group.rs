//! Consumer group requests of clients: checked, done by the core that owns the shard, answered.
//!
//! Permission before existence, as for everything else. A broker that does not lead the shard
//! names the one that does; nothing is forwarded.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::RouteTable;
use felix_uring_catalog::auth::{Action, Resource};
use felix_uring_catalog::queue::{GroupOrder, queue_of};
use felix_uring_machines::client_code::invalid;
use felix_uring_machines::client_session::Requested;
use felix_uring_machines::group::{
    Delivered, GroupOp, GroupRefusal, GroupReply, Member, Poll, Probe, SeekTo,
};
use felix_uring_protocol::limits::{
    MAX_ACKS_PER_REQUEST, MAX_GROUP_MEMBER_BYTES, MAX_GROUP_NAME_BYTES, USUAL_ANSWER_BYTES,
};
use felix_uring_protocol::wire::client::messages::{
    CacheOk, GroupAcked, GroupDeadLetterList, GroupDefaults, GroupDefaultsView, GroupDeleted,
    GroupExtended, GroupInfo, GroupList, GroupPage, GroupPosition, GroupRecord, GroupRecords,
    StartAt,
};
use felix_uring_protocol::wire::client::{Answer, Blob, ErrorCode, Features, Refusal, Request};

use super::Clients;
use super::answers::Parked;
use super::auth::Identity;
use super::requests::{found, shard_at};
use super::stream::Stream;
use crate::event_loop::context::{
    self, ClientGroup, ClientQuery, Context, Failure, GroupWork, Query, Reply, Response, Room,
    Waiter, Work,
};
use crate::event_loop::host::Host;

/// A request whichever message it came in.
struct Parsed {
    tenant_id: String,
    namespace: String,
    stream: String,
    shard: u32,
    group: String,
    request_id: u64,
    action: Action,
    op: GroupOp,
}

/// Splits a message into what all of them have and its operation.
macro_rules! parsed {
    ($m:ident, $action:ident, $op:expr) => {
        Parsed {
            tenant_id: $m.tenant_id,
            namespace: $m.namespace,
            stream: $m.stream,
            shard: $m.shard,
            group: $m.group,
            request_id: $m.request_id,
            action: Action::$action,
            op: $op,
        }
    };
}

impl Parsed {
    fn of(request: Request, principal: &str, session: u64) -> Result<Self, Refusal> {
        let parsed = match request {
            Request::GroupPoll(m) => {
                let member = match m.consumer {
                    Some(consumer) => Some(member(principal, &consumer, session)?),
                    None => None,
                };
                let poll = Poll {
                    max_records: m.max_records as usize,
                    wait: Duration::from_millis(m.wait_ms),
                    visibility: Some(Duration::from_millis(m.visibility_ms)),
                    member,
                    reclaim: m.reclaim,
                };
                parsed!(m, GroupConsume, GroupOp::of_poll(poll))
            }
            Request::GroupAck(m) => {
                parsed!(m, GroupConsume, GroupOp::Ack { offset: m.offset })
            }
            Request::GroupAckAll(m) if m.offsets.len() > MAX_ACKS_PER_REQUEST => {
                let why =
                    format!("a request may acknowledge at most {MAX_ACKS_PER_REQUEST} records");
                return Err(Refusal::new(ErrorCode::LimitExceeded, why));
            }
            Request::GroupAckAll(m) => parsed!(m, GroupConsume, GroupOp::AckAll(m.offsets)),
            Request::GroupNack(m) => {
                let op = GroupOp::Nack {
                    offset: m.offset,
                    delay: Duration::from_millis(m.delay_ms),
                    attempts: m.attempts,
                };
                parsed!(m, GroupConsume, op)
            }
            Request::GroupExtend(m) => {
                let op = GroupOp::Extend {
                    offset: m.offset,
                    attempts: m.attempts,
                    by: Duration::from_millis(m.extend_ms),
                };
                parsed!(m, GroupConsume, op)
            }
            Request::GroupDeadLetter(m) => {
                parsed!(m, GroupConsume, GroupOp::DeadLetter { offset: m.offset })
            }
            Request::GroupDeadLetters(m) => parsed!(m, GroupConsume, GroupOp::ListDead),
            Request::GroupDescribe(m) => parsed!(m, GroupConsume, GroupOp::Describe),
            Request::GroupDiscard(m) => {
                parsed!(m, GroupManage, GroupOp::Discard { offset: m.offset })
            }
            Request::GroupRedrive(m) => {
                parsed!(m, GroupManage, GroupOp::Redrive { offset: m.offset })
            }
            Request::GroupSeek(m) => {
                let to = match m.start {
                    StartAt::Latest => SeekTo::Latest,
                    StartAt::Earliest => SeekTo::Earliest,
                    StartAt::Offset(offset) => SeekTo::Offset(offset),
                };
                let if_new = m.if_new;
                parsed!(m, GroupManage, GroupOp::Seek { to, if_new })
            }
            Request::GroupDelete(m) => parsed!(m, GroupManage, GroupOp::Delete),
            Request::GroupProbe(m) => {
                let probe = if m.may_retry {
                    Probe::LeastFailed
                } else {
                    Probe::Untried
                };
                let visibility = Duration::from_millis(m.visibility_ms);
                parsed!(m, GroupConsume, GroupOp::Probe { probe, visibility })
            }
            Request::GroupRelease(m) => {
                let release = GroupOp::Release {
                    offset: m.offset,
                    attempts: m.attempts,
                };
                parsed!(m, GroupConsume, release)
            }
            Request::GroupSkip(m) => parsed!(m, GroupManage, GroupOp::Skip { offset: m.offset }),
            _ => return Err(invalid("not a group request")),
        };
        Ok(parsed)
    }
}

pub(super) fn check_group_name(name: &str) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > MAX_GROUP_NAME_BYTES {
        let why = format!("a group's name has 1 to {MAX_GROUP_NAME_BYTES} bytes");
        return Err(invalid(why));
    }
    Ok(())
}

fn member(principal: &str, consumer: &str, session: u64) -> Result<Member, Refusal> {
    if consumer.is_empty() || consumer.len() > MAX_GROUP_MEMBER_BYTES {
        let why = format!("consumer must have 1 to {MAX_GROUP_MEMBER_BYTES} bytes");
        return Err(invalid(why));
    }
    Ok(Member {
        // A name belongs to its principal: no one takes another's claims back.
        name: Arc::from(format!("{principal}\n{consumer}")),
        session,
    })
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn group(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        class: Requested,
        request: Request,
    ) -> Result<(), Refusal> {
        let m = Parsed::of(request, &identity.grant.sub, self.conn.serial)?;
        let resource = Resource::Group {
            tenant: &m.tenant_id,
            namespace: &m.namespace,
            stream: &m.stream,
            group: &m.group,
        };
        identity.authorize(m.action, resource)?;
        let route = found(routes.stream(&m.tenant_id, &m.namespace, &m.stream))?;
        let shard = shard_at(route, m.shard)?;
        check_group_name(&m.group)?;
        if self.redirect(class, shard) {
            return Ok(());
        }
        let features = self.state.session.offer().features();
        let room = if m.op.is_poll() && self.state.poll.is_none() {
            Room::unreserved()
        } else if m.op.is_poll() || matches!(m.op, GroupOp::ListDead) {
            self.reserve(USUAL_ANSWER_BYTES)
        } else {
            Room::default()
        };
        self.send_group(Box::new(ClientGroup {
            origin: self.id,
            class,
            request_id: m.request_id,
            core: shard.core.0,
            shard: Arc::clone(&shard.shard_id),
            features,
            room,
            group: Arc::from(m.group),
            op: GroupWork {
                task: m.op,
                caller: identity.caller(self.conn),
            },
            taken_at: self.cx.now,
        }));
        Ok(())
    }

    pub(super) fn answer_group_defaults(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        query: &GroupDefaults,
    ) -> Result<(), Refusal> {
        let millis = |time: Duration| time.as_millis() as u64;
        let limits = &self.cx.settings.groups;
        let mut view = GroupDefaultsView {
            visibility_ms: millis(limits.claim),
            request_id: query.request_id,
            ..GroupDefaultsView::default()
        };
        if !query.stream.is_empty() {
            let tenant = identity.grant.tenant.as_str();
            let resource = Resource::Group {
                tenant,
                namespace: &query.namespace,
                stream: &query.stream,
                group: &query.group,
            };
            identity.authorize(Action::GroupConsume, resource)?;
            let route = found(routes.stream(tenant, &query.namespace, &query.stream))?;
            let shard = &shard_at(route, 0)?.shard_id;
            let queue = queue_of(routes.catalog(), shard);
            view.visibility_ms = millis(queue.visibility_timeout.unwrap_or(limits.claim));
            view.max_attempts = queue.max_attempts.or(Some(limits.attempts));
            let retry_delays = limits.retry_delays_of(queue);
            view.retry_delays_ms = retry_delays.iter().copied().map(millis).collect();
            view.ordered = queue.order == GroupOrder::Shard;
            view.kept = self.cx.is_in_backlog(shard, query.group.as_str());
        }
        self.answer(view);
        Ok(())
    }

    pub(super) fn list_groups(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        m: GroupList,
    ) -> Result<(), Refusal> {
        identity.authorize(
            Action::GroupConsume,
            Resource::stream(&m.tenant_id, &m.namespace, &m.stream),
        )?;
        let shard = shard_at(
            found(routes.stream(&m.tenant_id, &m.namespace, &m.stream))?,
            m.shard,
        )?;
        if m.after.len() > MAX_GROUP_NAME_BYTES {
            return Err(invalid("after is longer than any group's name"));
        }
        if !self.redirect(Requested::OneShotAtLeader, shard) {
            self.ask(
                shard,
                m.request_id,
                Work::ListGroups(m.after),
                Query::Groups,
            );
        }
        Ok(())
    }

    pub(super) fn answer_groups(&mut self, request: &ClientQuery, reply: Reply) {
        let Ok(Response::Groups(mut groups, next)) = reply else {
            let failure = reply.err().unwrap_or(Failure::StorageFailed);
            return self.refuse(Requested::OneShotAtLeader, failure.to_client(false));
        };
        let [tenant, namespace, stream] = request.shard.names();
        let who = self.state.identity.as_ref();
        groups.retain(|it| {
            let resource = Resource::Group {
                tenant,
                namespace,
                stream,
                group: &it.group,
            };
            who.is_some_and(|who| who.grant.allows(Action::GroupConsume, &resource))
        });
        self.answer(GroupPage {
            groups,
            next,
            request_id: request.request_id,
        });
    }

    pub(super) fn send_group(&mut self, taken: Box<ClientGroup>) {
        let (mut op, route) = (taken.op.clone(), self.cx.routes.shard(&taken.shard));
        let is_poll = op.task.is_poll();
        if let GroupOp::Poll(poll) = &mut op.task {
            // A poll does not hold on to much room while it waits.
            poll.wait = if taken.room.is_large() {
                Duration::ZERO
            } else {
                wait_left(self.cx, &taken)
            };
        }
        let work = Work::Group {
            group: Arc::clone(&taken.group),
            op,
            room: taken.room.bytes,
        };
        let generation = route.map(|it| it.generation).unwrap_or_default();
        let request = context::Request::new(Arc::clone(&taken.shard), generation, work);
        let id = self.cx.request(taken.core, request, Waiter::Group(taken));
        if is_poll {
            self.state.poll = Some(id);
        }
    }
}

fn wait_left(cx: &Context<impl Host>, request: &ClientGroup) -> Duration {
    let GroupOp::Poll(poll) = &request.op.task else {
        return Duration::ZERO;
    };
    let wait = poll.wait.min(cx.settings.groups.longest_wait);
    wait.saturating_sub(cx.now - request.taken_at)
}

impl Clients {
    pub(crate) fn handle_group_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        id: u64,
        request: Box<ClientGroup>,
        result: Result<GroupReply, GroupRefusal>,
    ) {
        let streams = self.conns.get_mut(&request.origin.0).map(|it| &mut it.1);
        if let Some(state) = streams.and_then(|it| it.get_mut(&request.origin.1)) {
            state.poll.take_if(|poll| *poll == id);
        }
        match result {
            Err(GroupRefusal::Log(Failure::NeedsRoom(bytes))) => {
                self.park(cx, Parked::Group(request), bytes as usize)
            }
            // Another member took the records that this one had made room for.
            Ok(GroupReply::Records(records))
                if records.is_empty()
                    && request.room.is_large()
                    && !wait_left(cx, &request).is_zero() =>
            {
                self.park(cx, Parked::Group(request), USUAL_ANSWER_BYTES)
            }
            result => {
                let result = result.map(|reply| answer_of(&request, reply));
                let ending = Parked::Group(request).ending();
                self.end_request(cx, ending, result.map_err(GroupRefusal::to_client));
            }
        }
    }
}

fn answer_of(client: &ClientGroup, reply: GroupReply) -> Answer {
    let request_id = client.request_id;
    match reply {
        GroupReply::Records(records) => {
            let records = records.into_iter();
            Answer::from(GroupRecords {
                records: records
                    .map(|record| record_of(record, client.features))
                    .collect(),
                request_id,
            })
        }
        GroupReply::Settled => CacheOk { request_id }.into(),
        GroupReply::Acked { refused } => Answer::from(GroupAcked {
            refused,
            request_id,
        }),
        GroupReply::Extended { visible } => Answer::from(GroupExtended {
            visible_ms: visible.as_millis() as u64,
            request_id,
        }),
        GroupReply::DeadLetters(offsets) => Answer::from(GroupDeadLetterList {
            offsets,
            request_id,
        }),
        GroupReply::Position { offset, moved } => Answer::from(GroupPosition {
            offset,
            moved,
            request_id,
        }),
        GroupReply::Info(info) => Answer::from(GroupInfo {
            committed: info.committed,
            tail: info.tail,
            in_flight: info.in_flight,
            owed: info.owed,
            dead_letters: info.dead_letters,
            request_id,
        }),
        GroupReply::Deleted { existed } => Answer::from(GroupDeleted {
            existed,
            request_id,
        }),
    }
}

fn record_of(record: Delivered, features: Features) -> GroupRecord {
    GroupRecord {
        offset: record.offset,
        payload: Blob(record.payload),
        attempts: record.attempts,
        skipped_before: match features.contains(Features::GROUP_SKIPPED) {
            true => record.skipped_before,
            false => 0,
        },
        publisher: record
            .publisher
            .filter(|_| features.contains(Features::GROUP_PUBLISHER)),
        timestamp_micros: record
            .time_us
            .filter(|_| features.contains(Features::RECORD_TIMESTAMPS)),
    }
}
