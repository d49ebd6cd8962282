//! Things a core does at a time, checked once a turn.
//!
//! A timer is never cancelled; what it names is generation-checked, so a timer that fires for
//! work that is over finds nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::quota::Direction;
use felix_uring_protocol::ids::{NodeId, TenantId};

use super::{Context, GroupKey, Host};
use crate::transport::{ConnId, StreamId};

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Timer {
    /// Ask the forward's machine what to do next.
    Forward {
        token: u64,
    },
    /// Look at a peer link's deadlines.
    Link {
        node: NodeId,
    },
    /// Ping the peers.
    Ping,
    /// Close a connection whose refusal had time to leave.
    ClosePeer {
        conn: ConnId,
        reason: &'static str,
    },
    /// Look at a client connection's deadline.
    ClientConn {
        conn: ConnId,
    },
    /// Look at a client stream's deadline.
    ClientStream {
        conn: ConnId,
        stream: StreamId,
    },
    /// Look at a led shard's deadlines.
    Leader {
        led: u64,
    },
    /// Look at the link of a replication queue that has something to send.
    ReplicationQueue {
        node: NodeId,
    },
    /// Ship the records that linger.
    Linger,
    /// Look at a consumer group's deadlines.
    Group(GroupKey),
    /// Release those that wait for a tenant's rate.
    Rate {
        tenant: TenantId,
        direction: Direction,
    },
    /// Go on with the compaction of a log.
    Compaction,
    /// Writes that wait for their window may be overdue.
    WaitingWrites,
    WaitingForwards,
}

/// When the one timer that counts for some piece of work fires.
///
/// Invariant INV-12: a timer that an earlier one has replaced still fires, but arms no other. Otherwise timers would
/// multiply for as long as the work goes on.
#[derive(Debug, Default)]
pub(crate) struct Alarm(Option<MonoTime>);

impl Alarm {
    pub(crate) fn is_armed(&self) -> bool {
        self.0.is_some()
    }

    /// Call it when one of its timers fires. Returns false for a replaced timer, which must be ignored.
    pub(crate) fn take_due(&mut self, now: MonoTime) -> bool {
        self.0.take_if(|at| *at <= now).is_some()
    }
}

/// The timers of one core.
#[derive(Default)]
pub struct Timers {
    /// By time, then in the order they were set.
    due: BTreeMap<(MonoTime, u64), Timer>,
    sequence: u64,
    /// [`Host::suspended`] as of this turn.
    suspended: Duration,
}

impl<H: Host> Context<H> {
    pub(crate) fn tick_leases(&mut self) {
        if self.is_on_etcd() {
            self.timers.suspended = self.host.suspended().max(self.timers.suspended);
        }
    }

    pub(crate) fn is_on_etcd(&self) -> bool {
        self.routes.catalog().view().is_some()
    }

    /// The time of this turn on the clock of leases, which runs on while the host is suspended.
    pub(crate) fn lease_time(&self) -> MonoTime {
        self.mono + self.timers.suspended
    }

    /// Reads the clock: the process may have stood still since the turn began.
    pub(crate) fn exact_mono(&self) -> MonoTime {
        MonoTime::ZERO + self.host.now().saturating_duration_since(self.started)
    }

    pub(crate) fn exact_lease_time(&self) -> MonoTime {
        self.exact_mono() + self.timers.suspended
    }
}

impl Timers {
    /// Timers not due yet, those of work that is over included.
    pub(crate) fn len(&self) -> usize {
        self.due.len()
    }

    pub(crate) fn push(&mut self, at: MonoTime, timer: Timer) {
        self.sequence += 1;
        self.due.insert((at, self.sequence), timer);
    }

    /// Sets a timer for the deadline, unless the alarm fires no later.
    pub(crate) fn arm(
        &mut self,
        Alarm(armed): &mut Alarm,
        deadline: Option<MonoTime>,
        timer: impl FnOnce() -> Timer,
    ) {
        if let Some(at) = deadline.filter(|at| armed.is_none_or(|armed| *at < armed)) {
            *armed = Some(at);
            self.push(at, timer());
        }
    }

    /// The next timer that is due.
    pub(crate) fn pop_due(&mut self, now: MonoTime) -> Option<Timer> {
        let first = self.due.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    pub(crate) fn next(&self) -> Option<MonoTime> {
        self.due.first_key_value().map(|((at, _), _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_timers_do_not_multiply() {
        let (mut timers, mut alarm) = (Timers::default(), Alarm::default());
        let arm = |timers: &mut Timers, alarm: &mut Alarm, at| {
            timers.arm(alarm, Some(MonoTime::from_micros(at)), || Timer::Compaction)
        };
        for now in 0..1000 {
            while timers.pop_due(MonoTime::from_micros(now)).is_some() {
                if alarm.take_due(MonoTime::from_micros(now)) {
                    arm(&mut timers, &mut alarm, now + 10);
                }
            }
            // An earlier deadline replaces the one that was just armed.
            arm(&mut timers, &mut alarm, now + 3);
            assert!((1..=5).contains(&timers.len()), "{} at {now}", timers.len());
        }
    }

    #[test]
    fn due_timers_come_in_order_and_no_others() {
        let mut timers = Timers::default();
        for (at, token) in [(30, 3), (10, 1), (20, 2), (10, 11)] {
            timers.push(MonoTime::from_micros(at), Timer::Forward { token });
        }
        let mut fired = Vec::new();
        while let Some(timer) = timers.pop_due(MonoTime::from_micros(20)) {
            fired.push(timer);
        }
        let expected = [1, 11, 2].map(|token| Timer::Forward { token });
        assert_eq!(fired, expected);
        assert_eq!(timers.next(), Some(MonoTime::from_micros(30)));
    }
}
