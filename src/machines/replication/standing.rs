//! Judges whether one of this broker's logs has caught up with that of another broker, from the offsets that it names.
//!
//! Only reported, for `/caught-up`: nothing is decided by it. The offsets come from a fetch of no records, which earlier
//! releases answer too, so a rolling upgrade can wait for it.

use std::time::Duration;

use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::FetchAnswer;

use crate::MonoTime;

/// How long a broker has to be out of reach, or a shard closed at its leader, before nobody waits for it. It covers a
/// failed dial and the next one, and the opening of a shard.
pub const ABSENCE_PATIENCE: Duration = Duration::from_secs(5);
/// A log that reaches an offset this soon after it was named keeps up. Logs are looked at once a second.
const TARGET_LIFETIME: Duration = Duration::from_millis(2500);

/// The role of the broker that a log is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PeerRole {
    Leader,
    /// This broker should lead the shard, but has not opened it. Its disk may have been replaced.
    Follower,
}

/// What this broker holds of a log.
#[derive(Debug, Clone, Copy)]
pub struct Holding {
    pub generation: Generation,
    pub is_main: bool,
    pub durable_tail: u64,
    /// How far the log is known to equal the leader's. `None` until the leader has compared it.
    pub matched: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    CaughtUp,
    /// The other broker has not answered, or has not compared the logs yet.
    Unconfirmed,
    Lacking {
        records: u64,
    },
    /// The leader replicates nothing until it has opened the shard, for which it may wait for further brokers to start.
    LeaderClosed,
}

#[derive(Debug)]
struct Target {
    named_at: MonoTime,
    generation: Generation,
    base: u64,
    tail: u64,
    commit: u64,
}

/// What is known of one log of another broker.
#[derive(Debug, Default)]
pub struct Comparison {
    target: Option<Target>,
    /// Since when the other broker has answered that it is not leading.
    closed_since: Option<MonoTime>,
}

impl Comparison {
    pub fn on_answer(&mut self, now: MonoTime, answer: &FetchAnswer) {
        self.closed_since = match answer.matched {
            Some(_) => None,
            None => self.closed_since.or(Some(now)),
        };
        self.target = Some(Target {
            named_at: now,
            generation: answer.generation,
            base: answer.base,
            tail: answer.tail,
            commit: answer.commit,
        });
    }

    pub fn standing(&self, now: MonoTime, peer: PeerRole, own: Holding) -> Standing {
        let Some(target) = &self.target else {
            return Standing::Unconfirmed;
        };
        if peer == PeerRole::Follower {
            // What a follower holds beyond its commit offset may never have been acknowledged.
            return match target.commit.saturating_sub(own.durable_tail) {
                0 => Standing::CaughtUp,
                records => Standing::Lacking { records },
            };
        }
        // One of the two has an outdated catalog.
        if target.generation != own.generation {
            return Standing::Unconfirmed;
        }
        match self.closed_since {
            Some(since) if now.since(since) >= ABSENCE_PATIENCE => return Standing::LeaderClosed,
            Some(_) => return Standing::Unconfirmed,
            None => {}
        }
        // A leader whose records have all been trimmed has none to compare, however long the follower waits.
        let is_emptied = target.base > 0 && target.base == target.tail;
        let emptied_at = (is_emptied && own.durable_tail == target.tail).then_some(target.tail);
        // A leader sends nothing for an empty companion log.
        let matched = own.matched.or(emptied_at).or((!own.is_main).then_some(0));
        let is_fresh = now.since(target.named_at) <= TARGET_LIFETIME;
        let held = matched.unwrap_or(own.durable_tail);
        match target.tail.saturating_sub(held) {
            0 if matched.is_some() && is_fresh => Standing::CaughtUp,
            0 => Standing::Unconfirmed,
            records => Standing::Lacking { records },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::{CaughtUp, Lacking, LeaderClosed, Unconfirmed};
    use super::*;

    fn at(s: u64) -> MonoTime {
        MonoTime::ZERO + Duration::from_secs(s)
    }

    fn answer(generation: u64, matched: Option<u64>) -> FetchAnswer {
        FetchAnswer {
            generation: Generation(generation),
            tail: 100,
            commit: 90,
            matched,
            ..FetchAnswer::default()
        }
    }

    fn holding(durable_tail: u64, matched: Option<u64>) -> Holding {
        Holding {
            generation: Generation(2),
            is_main: true,
            durable_tail,
            matched,
        }
    }

    #[test]
    fn a_follower_has_to_match_a_recent_tail_of_its_own_generation() {
        for (generation, now, own, expected) in [
            (2, 1, holding(100, Some(100)), CaughtUp),
            (2, 1, holding(0, None), Lacking { records: 100 }),
            (2, 1, holding(100, Some(60)), Lacking { records: 40 }),
            (2, 1, holding(100, None), Unconfirmed),
            (2, 3, holding(100, Some(100)), Unconfirmed),
            (3, 1, holding(100, Some(100)), Unconfirmed),
        ] {
            let mut comparison = Comparison::default();
            let before = comparison.standing(at(0), PeerRole::Leader, own);
            comparison.on_answer(at(0), &answer(generation, Some(100)));
            let after = comparison.standing(at(now), PeerRole::Leader, own);
            assert_eq!([before, after], [Unconfirmed, expected], "{own:?}");
        }
    }

    #[test]
    fn a_log_that_ends_where_the_emptied_log_of_its_leader_does_needs_no_comparison() {
        for (base, own_tail, is_main, expected) in [
            (100, 100, true, CaughtUp),
            (100, 100, false, CaughtUp),
            (99, 100, true, Unconfirmed),
            (100, 90, true, Lacking { records: 10 }),
            (100, 110, true, Unconfirmed),
        ] {
            let mut comparison = Comparison::default();
            let answer = FetchAnswer {
                base,
                ..answer(2, Some(100))
            };
            comparison.on_answer(at(0), &answer);
            let own = Holding {
                is_main,
                ..holding(own_tail, None)
            };
            let standing = comparison.standing(at(1), PeerRole::Leader, own);
            assert_eq!(standing, expected, "{base} {own:?}");
        }
    }

    #[test]
    fn a_closed_leader_is_waited_for_only_briefly_and_again_once_it_opens() {
        let mut comparison = Comparison::default();
        for (now, matched, expected) in [
            (0, None, Unconfirmed),
            (4, None, Unconfirmed),
            (5, None, LeaderClosed),
            (6, Some(100), Lacking { records: 100 }),
        ] {
            comparison.on_answer(at(now), &answer(2, matched));
            let standing = comparison.standing(at(now), PeerRole::Leader, holding(0, None));
            assert_eq!(standing, expected, "{now}");
        }
    }

    #[test]
    fn a_closed_leader_has_to_hold_what_its_followers_know_to_be_committed() {
        let mut comparison = Comparison::default();
        comparison.on_answer(at(0), &answer(2, None));
        let of = |tail| comparison.standing(at(9), PeerRole::Follower, holding(tail, None));
        assert_eq!([of(0), of(90)], [Lacking { records: 90 }, CaughtUp]);
    }
}
