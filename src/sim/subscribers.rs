//! Subscribers of the streams. Each connects to a random core, usually of its shard's leader, and some are slow.
//! When a subscription ends, the subscriber reconnects. Once faults have stopped, all read to the end.

use felix_uring_machines::subscription::{EndReason, Ended, StartRefusal};
use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::wire::client::messages::{CursorErrorReason, StartAt};
use felix_uring_protocol::wire::client::{Answer, ToClient};

use super::check::subscribers::{Handed, Subscribed};
use super::core::stream_of;
use super::env::{CoreAt, Event};
use super::workload::Subject;
use super::world::World;

/// A scheduled action of the simulated subscriber whose index is `number`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SubscriberEvent {
    /// The subscriber subscribes if it is not connected, and otherwise may disconnect.
    Turn { number: usize },
    /// The subscriber reads `bytes` bytes of the events sent to it. `life` identifies the connection; if that has
    /// closed, nothing happens.
    Taken {
        number: usize,
        life: u64,
        bytes: usize,
    },
}

#[derive(Debug, Default)]
struct Subscriber {
    shard: usize,
    is_slow: bool,
    connection: Option<(CoreAt, u32)>,
    is_subscribed: bool,
    /// The offset that the subscriber expects next, or resumes at.
    next: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    all: Vec<Subscriber>,
    connections: u32,
    /// Frames that arrived on connections which a scripted scenario opened.
    unclaimed: Vec<(u32, ToClient)>,
    /// The connections of a script's clients in a run that also has subscribers.
    pub(super) scripted: Vec<u32>,
}

impl World {
    pub(super) fn add_subscribers(&mut self) {
        for number in 0..self.env.random.subscribers.between(2, 5) as usize {
            let choices = &mut self.env.random.subscribers;
            self.subscribers.all.push(Subscriber {
                // Pick any shard but the last, which belongs to the cache.
                shard: choices.index(self.env.catalog.shards.len() - 1),
                is_slow: choices.chance(300),
                ..Subscriber::default()
            });
            self.subscriber_event_within(600_000, SubscriberEvent::Turn { number });
        }
    }

    fn subscriber_event_within(&mut self, most_us: u64, event: SubscriberEvent) {
        let after_us = self.env.random.subscribers.between(1, most_us);
        self.env.schedule(after_us, Event::Subscriber(event));
    }

    pub(super) fn on_subscriber(&mut self, event: SubscriberEvent) {
        match event {
            SubscriberEvent::Turn { number } => {
                if self.subscribers.all[number].connection.is_none() {
                    self.subscribe(number);
                } else if self.env.may_inject && self.env.random.subscribers.chance(150) {
                    self.end_subscription(number, EndReason::StoppedByClient, None);
                }
                self.subscriber_event_within(600_000, event);
            }
            SubscriberEvent::Taken {
                number,
                life,
                bytes,
            } => {
                let connection = self.subscribers.all[number].connection;
                if let Some((at, conn)) = connection.filter(|(_, conn)| u64::from(*conn) == life) {
                    self.nodes[at.node][at.core].take_events(&mut self.env, conn, bytes);
                }
            }
        }
    }

    fn subscribe(&mut self, number: usize) {
        let (subscriber, env) = (&mut self.subscribers.all[number], &mut self.env);
        let (shard, choices) = (subscriber.shard, &mut env.random.subscribers);
        let node = match choices.chance(150) {
            true => choices.index(env.plan.nodes),
            false => env.catalog.current(shard).leader,
        };
        let owner = &self.nodes[node][env.core_of(node, shard)];
        let (cores, choices) = (env.cores(node), &mut env.random.subscribers);
        let anywhere = choices.below(owner.journal.durable_tail(stream_of(shard)) + 2);
        let fresh_start = *choices.pick(&[
            StartAt::Earliest,
            StartAt::Latest,
            StartAt::Offset(anywhere),
        ]);
        subscriber.next = subscriber.next.filter(|_| choices.chance(700));
        let core = &mut self.nodes[node][choices.index(cores)];
        if env.incarnation[node].is_some() {
            self.subscribers.connections += 1;
            let conn = self.subscribers.connections;
            subscriber.connection = Some((core.at, conn));
            let start = subscriber.next.map_or(fresh_start, StartAt::Offset);
            let request = serde_json::json!({"type": "subscribe", "start": start});
            core.authenticate(conn, 0, shard, Subject::Allowed);
            core.send_json(env, conn, shard, request);
        }
    }

    fn subscribed(&self, number: usize, node: usize) -> Subscribed {
        let shard = self.subscribers.all[number].shard;
        let is_marked = self.env.catalog.needs_majority(shard);
        Subscribed {
            number,
            node,
            shard,
            is_marked,
        }
    }

    /// Allocates a connection number for a scripted scenario, which uses its own connections instead of simulated
    /// subscribers.
    pub(super) fn new_connection(&mut self) -> u32 {
        self.subscribers.connections += 1;
        self.subscribers.connections
    }

    pub(super) fn has_unclaimed_frames(&self) -> bool {
        !self.subscribers.unclaimed.is_empty()
    }

    pub(super) fn take_unclaimed_frames(&mut self) -> Vec<(u32, ToClient)> {
        std::mem::take(&mut self.subscribers.unclaimed)
    }

    /// Delivers what a core has sent to subscribers.
    pub(super) fn step_subscribers(&mut self, node: usize, core: usize) {
        for (conn, bytes, frame) in self.nodes[node][core].take_subscriber_frames() {
            let (all, on) = (&self.subscribers.all, (self.nodes[node][core].at, conn));
            let Some(number) = all.iter().position(|it| it.connection == Some(on)) else {
                if all.is_empty() || self.subscribers.scripted.contains(&conn) {
                    self.nodes[node][core].take_events(&mut self.env, conn, bytes);
                    self.subscribers.unclaimed.push((conn, frame));
                }
                continue;
            };
            let (is_slow, life) = (all[number].is_slow && self.env.may_inject, conn.into());
            let taken = SubscriberEvent::Taken {
                number,
                life,
                bytes,
            };
            self.subscriber_event_within(if is_slow { 1_500_000 } else { 100 }, taken);
            self.on_subscriber_frame(self.subscribed(number, node), frame);
        }
    }

    fn on_subscriber_frame(&mut self, who: Subscribed, frame: ToClient) {
        let is_leader =
            self.env.catalog.current(who.shard).leader == who.node && self.leads_openly(who.shard);
        let core = self.env.core_of(who.node, who.shard);
        let (subscriber, judge) = (&mut self.subscribers.all[who.number], &mut self.env.judge);
        let (reason, resume) = match frame {
            ToClient::Events(batch) => {
                let handed = Handed {
                    first: batch.base_offset.unwrap_or(0),
                    skipped: batch.skipped_before,
                    records: &batch.payloads[..],
                };
                subscriber.next = Some(handed.first + handed.records.len() as u64);
                let journal = &self.nodes[who.node][core].journal;
                return judge.on_handed(who, &handed, journal);
            }
            ToClient::Answer(Answer::EventStreamHello(_)) => return,
            ToClient::Answer(Answer::Subscribed(it)) => {
                subscriber.is_subscribed = true;
                let start = subscriber.next.get_or_insert(it.start_offset.unwrap_or(0));
                return judge.on_subscribed(who, *start);
            }
            ToClient::Answer(Answer::SubscribeCursorError(it)) => {
                if subscriber.next.take().is_some()
                    && is_leader
                    && it.reason == CursorErrorReason::InFuture
                {
                    let (requested, available) = (Offset(it.requested), Offset(it.available));
                    judge.on_resume_refused(
                        who,
                        StartRefusal::InFuture {
                            requested,
                            available,
                        },
                    );
                }
                (EndReason::StoppedByClient, None)
            }
            ToClient::Answer(Answer::ShardMoved(it)) => {
                (EndReason::ShardMoved { owner: None }, it.resume_from)
            }
            ToClient::Answer(Answer::SubscriptionLagged(it)) => {
                (EndReason::Lagged, Some(it.resume_from))
            }
            _ => (EndReason::StorageFailed, None),
        };
        self.end_subscription(who.number, reason, resume);
    }

    fn end_subscription(&mut self, number: usize, reason: EndReason, resume: Option<u64>) {
        let subscriber = &mut self.subscribers.all[number];
        let (at, conn) = subscriber.connection.take().expect("it is connected");
        self.nodes[at.node][at.core].disconnect(&mut self.env, conn);
        if !std::mem::take(&mut subscriber.is_subscribed) {
            return self.env.judge.on_start_refused();
        }
        subscriber.next = resume.or(subscriber.next);
        let resume_from = Offset(subscriber.next.unwrap_or(0));
        let who = self.subscribed(number, at.node);
        self.env.judge.on_subscription_ended(
            who,
            &Ended {
                reason,
                resume_from,
            },
        );
    }

    /// Disconnects the subscribers of broker `node`, whose process has died.
    pub(super) fn drop_subscribers_of(&mut self, node: usize) {
        for it in &mut self.subscribers.all {
            it.is_subscribed &= it.connection.take_if(|(at, _)| at.node == node).is_none();
        }
    }

    /// Makes the shard's subscribers, which must be disconnected, start afresh.
    pub(super) fn forget_resume_offsets(&mut self, shard: usize) {
        for subscriber in &mut self.subscribers.all {
            if subscriber.shard == shard {
                subscriber.next = None;
            }
        }
    }

    /// Checks at the end of a run that every subscriber has received every readable record.
    pub(super) fn subscribers_at_the_end(&mut self) {
        for (number, it) in self.subscribers.all.iter().enumerate() {
            let who = self.subscribed(number, self.env.catalog.current(it.shard).leader);
            let owner = &self.nodes[who.node][self.env.core_of(who.node, it.shard)];
            let is_there =
                it.is_subscribed && it.connection.is_some_and(|(at, _)| at.node == who.node);
            let durable = owner.journal.durable_tail(stream_of(it.shard));
            self.env
                .judge
                .on_last_place(who, it.next.filter(|_| is_there), durable);
        }
    }
}
