//! What an operator is told of a group's members: who polls, who holds a claim, and at whom a record became a dead letter.
//!
//! None of it is stored, and no delivery depends on it.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use super::Member;
use super::machine::{DeliveryState, Group};
use crate::MonoTime;

/// How many of the clients that polled last are remembered. Any others are taken to be still connected.
const MAX_POLLERS: usize = 16;

/// An authenticated client, which all its polls and claims share.
#[derive(Debug)]
pub struct Caller {
    pub subject: String,
    pub address: SocketAddr,
    /// The client's connection holds the strong reference. Its core need not be that of the group.
    pub connection: Weak<()>,
}

impl Caller {
    pub fn has_left(&self) -> bool {
        self.connection.strong_count() == 0
    }
}

/// Whose poll or claim it is.
#[derive(Debug, Clone, Default)]
pub struct Holder {
    /// `None` if the poll gave no name.
    pub(super) member: Option<Member>,
    /// `None` for a claim that an earlier leader granted.
    pub caller: Option<Arc<Caller>>,
}

impl Holder {
    /// The name that the member chose. A claim that an earlier leader granted has none.
    pub fn name(&self) -> Option<&str> {
        let joined = &self.member.as_ref()?.name;
        let subject = &self.caller.as_ref()?.subject;
        joined.strip_prefix(subject.as_str())?.strip_prefix('\n')
    }
}

/// What ended the last delivery of a dead letter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Nack,
    ClaimExpired,
    /// Its member came back on another connection.
    Reclaim,
    /// Its member asked for a dead letter.
    Request,
    /// It waited for a retry while the stream's attempts were lowered.
    AttemptsLowered,
    /// It was redriven, and its ack could not be stored.
    AckNotStored,
}

/// How a record came to be a dead letter.
#[derive(Debug, Clone)]
pub struct Burial {
    pub cause: Cause,
    pub attempts: u32,
    pub holder: Holder,
}

/// The claim that has lasted longest.
#[derive(Debug, Clone)]
pub struct OldestClaim {
    pub offset: u64,
    pub attempts: u32,
    pub since: MonoTime,
    pub holder: Holder,
}

/// What a group and its members are doing.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    pub oldest_claim: Option<OldestClaim>,
    /// When the next delay ends, and its record.
    pub next_retry: Option<(MonoTime, u64)>,
    pub waiting_polls: usize,
    /// Since the group was loaded.
    pub last_poll: Option<MonoTime>,
    /// The same among the clients that may still be connected.
    pub last_connected_poll: Option<MonoTime>,
}

#[derive(Debug, Default)]
pub(super) struct Pollers {
    /// The clients that polled last, each with the time of its last poll. The latest comes last.
    recent: Vec<(Arc<Caller>, MonoTime)>,
    /// The last poll of a connected client that had to make room in `recent`.
    forgotten: Option<MonoTime>,
}

impl Pollers {
    fn note(&mut self, now: MonoTime, caller: &Arc<Caller>) {
        let recent = &mut self.recent;
        if let Some((last, at)) = recent.last_mut()
            && Arc::ptr_eq(last, caller)
        {
            *at = now;
            return;
        }
        recent.retain(|(other, _)| !Arc::ptr_eq(other, caller) && !other.has_left());
        if recent.len() == MAX_POLLERS {
            self.forgotten = Some(recent.remove(0).1);
        }
        recent.push((Arc::clone(caller), now));
    }

    fn last_connected(&self) -> Option<MonoTime> {
        let connected = self.recent.iter().rfind(|(caller, _)| !caller.has_left());
        connected.map(|(_, at)| *at).or(self.forgotten)
    }
}

impl Group {
    /// Names the client whose poll, probe or wait has just arrived. Call it before the next `poll_action`.
    pub fn note_poller(&mut self, now: MonoTime, ticket: u64, caller: Arc<Caller>) {
        self.pollers.note(now, &caller);
        if let Some(poll) = self.newest_poll(ticket) {
            poll.holder.caller = Some(caller);
        }
    }

    /// Names the client that extends a claim, if an earlier leader has granted that claim.
    pub fn note_extender(&mut self, offset: u64, attempts: u32, caller: Arc<Caller>) {
        let delivery = self.delivery_mut(offset);
        if let Some(delivery) = delivery.filter(|delivery| delivery.attempts == attempts.max(1))
            && let DeliveryState::Claimed { holder, .. } = &mut delivery.state
        {
            holder.caller.get_or_insert(caller);
        }
    }

    pub fn awaits_retry(&self, offset: u64) -> bool {
        self.is_delayed(offset)
    }

    /// Visits the claims, but not the delays.
    pub fn activity(&self) -> Activity {
        let claims = self.due.claims.iter().filter_map(|&(_, offset)| {
            let delivery = self.delivery(offset)?;
            let DeliveryState::Claimed { since, holder, .. } = &delivery.state else {
                return None;
            };
            Some((*since, offset, delivery.attempts, holder))
        });
        let oldest = claims.min_by_key(|&(since, offset, ..)| (since, offset));
        let last_connected_poll = self.pollers.last_connected();
        // A poll is cancelled when its connection closes, but a wait lasts for its time.
        let waits = last_connected_poll.map_or(0, |_| self.waits.len());
        Activity {
            oldest_claim: oldest.map(|(since, offset, attempts, holder)| OldestClaim {
                offset,
                attempts,
                since,
                holder: holder.clone(),
            }),
            next_retry: self.due.delays.first().copied(),
            waiting_polls: self.polls.len() + waits,
            last_poll: self.pollers.recent.last().map(|(_, at)| *at),
            last_connected_poll,
        }
    }

    /// The history of a record whose dead-letter entry is being written.
    pub fn burial(&self, offset: u64) -> Option<&Burial> {
        self.burials.get(&offset)
    }

    /// Remembers why a record is to become a dead letter. A burial that had to be put off keeps its first cause.
    pub(super) fn note_burial(&mut self, offset: u64, cause: Cause) {
        let Some(delivery) = self.delivery(offset) else {
            return;
        };
        let holder = match &delivery.state {
            DeliveryState::Claimed { holder, .. } => holder.clone(),
            DeliveryState::Delayed { .. } if self.burials.contains_key(&offset) => return,
            _ => Holder::default(),
        };
        let burial = Burial {
            cause,
            attempts: delivery.told(),
            holder,
        };
        self.burials.insert(offset, burial);
    }

    /// Moves the end of a claim. Returns false if the record is not claimed.
    pub(super) fn move_claim_end(&mut self, offset: u64, until: MonoTime) -> bool {
        let state = self.delivery(offset).map(|delivery| &delivery.state);
        let Some(DeliveryState::Claimed { since, holder, .. }) = state else {
            return false;
        };
        let state = DeliveryState::Claimed {
            until,
            since: *since,
            holder: holder.clone(),
        };
        self.set_state(offset, state);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::group::GroupOp;
    use crate::group::{GroupLimits, Restored};

    /// Connects a client, which then waits for records.
    fn wait(group: &mut Group, ticket: u64) -> Arc<()> {
        let connection = Arc::new(());
        let caller = Caller {
            subject: String::new(),
            address: ([127, 0, 0, 1], 1).into(),
            connection: Arc::downgrade(&connection),
        };
        group.on_request(
            MonoTime::ZERO,
            ticket,
            GroupOp::Wait(Duration::from_secs(30)),
        );
        group.note_poller(MonoTime::ZERO, ticket, Arc::new(caller));
        connection
    }

    #[test]
    fn a_group_shows_no_members_only_if_all_are_known_to_have_left() {
        let mut group = Group::new(
            GroupLimits::default(),
            MonoTime::ZERO,
            Restored::default(),
            0,
            0,
        );
        drop(wait(&mut group, 0));
        let activity = group.activity();
        assert!(activity.last_poll.is_some() && activity.last_connected_poll.is_none());
        assert_eq!(activity.waiting_polls, 0);

        let _stays = wait(&mut group, 1);
        let others = (2..)
            .take(MAX_POLLERS)
            .map(|ticket| wait(&mut group, ticket));
        drop(Vec::from_iter(others));
        assert!(group.activity().last_connected_poll.is_some());
    }
}
