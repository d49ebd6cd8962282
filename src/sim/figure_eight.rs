//! Scripts figure 8 of the Raft paper: three leaders in a row, of which the second writes a record that no other
//! replica gets.
//!
//! Random faults hardly ever produce it. It takes five replicas and these steps:
//!
//! 1. The first leader writes a record that only one follower gets.
//! 2. The second leader lacks that record, and writes another at its offset.
//! 3. The third leader has the first record, ships it to a majority, and writes nothing.
//! 4. The operator picks a fourth leader. It can reach the second leader, but only one replica of that majority, which
//!    had the record already and so lacks the third generation in its generation history.
//!
//! The operator always promotes a replica that has both the newest generation and the highest end offset (see
//! `docs/catalog-file.md`). The script only chooses which replicas the operator can reach.

use super::core::CoreInput;
use super::env::{Event, Fault};
use super::operator::Replacement;
use super::world::World;

/// The script needs five replicas: two that hold the first record, and three as the second leader's majority.
pub(crate) const MEMBERS: usize = 5;
/// How long each network partition lasts; longer than any step of the script needs it.
const CUT_US: u64 = 4_000_000;
/// How many times the script polls for a step's completion before it is abandoned.
const MOST_LOOKS: u32 = 250;

#[derive(Debug, Clone)]
pub(crate) struct FigureEight {
    shard: usize,
    step: Step,
    looks: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The first leader and one follower are partitioned from the rest, and take a write.
    Apart { first: usize, with: usize },
    /// Waiting for the second leader, which is not one of the two replicas in `apart`, to open.
    Second { apart: [usize; 2], second: usize },
    /// The second leader is isolated and takes writes.
    Alone { apart: [usize; 2], second: usize },
    /// Waiting for the third leader, one of the two holders of the first record, to open. The `unaware` replicas are
    /// cut off from it.
    Third {
        third: usize,
        other: usize,
        unaware: [usize; 2],
    },
}

impl World {
    /// Starts the script if all five replicas are up and no move or repair of the shard is in progress.
    pub(crate) fn begin_figure_eight(&mut self, shard: usize) -> bool {
        let current = self.env.catalog.current(shard).clone();
        let is_whole = current
            .replicas
            .iter()
            .all(|node| self.is_up(*node) && !self.held[*node]);
        let is_busy = self.moves.contains_key(&shard) || !self.mended(shard);
        let may = current.replicas.len() == MEMBERS && !is_busy;
        if self.figure_eight.is_some() || !is_whole || !may || !self.leads_openly(shard) {
            return false;
        }
        let first = current.leader;
        let others: Vec<usize> = self.others(shard, &[first]);
        let with = *self.env.random.schedule.pick(&others);
        self.env.count_fault(Fault::FigureEight);
        self.part(shard, &[first, with]);
        self.write_at(shard, first);
        self.go_on(shard, Step::Apart { first, with }, 250_000);
        true
    }

    /// Advances the script by one step, or polls again.
    pub(crate) fn on_figure_eight(&mut self) {
        let Some(FigureEight { shard, step, looks }) = self.figure_eight.take() else {
            return;
        };
        if !self.env.may_inject || looks > MOST_LOOKS {
            return;
        }
        let leader = self.env.catalog.current(shard).leader;
        match step {
            Step::Apart { first, with } if leader == first => {
                let seen = self.others(shard, &[first, with]);
                if let Some(second) = self.replace_seeing(shard, first, &seen) {
                    let apart = [first, with];
                    self.go_on(shard, Step::Second { apart, second }, 20_000);
                }
            }
            Step::Second { apart, second } if leader == second => {
                if !self.leads_openly(shard) {
                    return self.look_again(shard, step, looks);
                }
                self.part(shard, &[second]);
                // Write twice, so that the second leader's log is usually longer than the first leader's. With a
                // shorter log it could not be promoted in step 4.
                self.write_at(shard, second);
                self.write_at(shard, second);
                self.go_on(shard, Step::Alone { apart, second }, 150_000);
            }
            Step::Alone { apart, second } if leader == second => {
                if !apart.iter().all(|node| self.is_up(*node)) {
                    return self.look_again(shard, step, looks);
                }
                self.third_leader(shard, apart, second);
            }
            Step::Third {
                third,
                other,
                unaware: [second, late],
            } if leader == third => {
                let has_shipped = looks > 2 && self.leads_openly(shard);
                if !has_shipped {
                    return self.look_again(shard, step, looks);
                }
                self.env.count_fault(Fault::FigureEightEnded);
                self.replace_seeing(shard, third, &[second, late, other]);
            }
            // Another fault has replaced the leader meanwhile, which ends the script.
            Step::Apart { .. } | Step::Second { .. } | Step::Alone { .. } | Step::Third { .. } => {}
        }
    }

    /// Promotes one of the two holders of the first record, and cuts it off from the second leader and one more
    /// replica.
    fn third_leader(&mut self, shard: usize, apart: [usize; 2], second: usize) {
        let seen = self.others(shard, &[second]);
        let Some(third) = self.replace_seeing(shard, second, &seen) else {
            return;
        };
        let Some(other) = apart.into_iter().find(|node| *node != third) else {
            return;
        };
        let rest = self.others(shard, &[apart[0], apart[1], second]);
        if !apart.contains(&third) || rest.is_empty() {
            return;
        }
        let late = *self.env.random.schedule.pick(&rest);
        let unaware = [second, late];
        self.part(shard, &unaware);
        let step = Step::Third {
            third,
            other,
            unaware,
        };
        self.go_on(shard, step, 20_000);
    }

    fn go_on(&mut self, shard: usize, step: Step, after_us: u64) {
        let looks = 0;
        self.figure_eight = Some(FigureEight { shard, step, looks });
        self.env.schedule(after_us, Event::FigureEight);
    }

    fn look_again(&mut self, shard: usize, step: Step, looks: u32) {
        let looks = looks + 1;
        self.figure_eight = Some(FigureEight { shard, step, looks });
        self.env.schedule(20_000, Event::FigureEight);
    }

    /// The shard's replicas, except those in `but`.
    pub(super) fn others(&self, shard: usize, but: &[usize]) -> Vec<usize> {
        let holders = self.env.catalog.current(shard).replicas.iter().copied();
        holders.filter(|node| !but.contains(node)).collect()
    }

    /// Ends all network partitions, and starts a temporary one between `group` and the other replicas.
    fn part(&mut self, shard: usize, group: &[usize]) {
        self.env.heal_cuts();
        for outside in self.others(shard, group) {
            for inside in group {
                self.env.cut_both_ways(*inside, outside, CUT_US);
            }
        }
    }

    /// Sends writes for the shard to the broker `node`.
    fn write_at(&mut self, shard: usize, node: usize) {
        let Some(at) = self.core_at(node, 0).filter(|_| self.has_bursts) else {
            return;
        };
        for request in self.extra_requests(shard) {
            let after_us = 5_000 + self.env.random.workload.below(60_000);
            self.env
                .schedule_input(after_us, at, CoreInput::Request(request));
        }
    }

    /// Stops the leader, and promotes one of the reachable replicas `seen`. Returns the new leader, if any.
    fn replace_seeing(&mut self, shard: usize, old: usize, seen: &[usize]) -> Option<usize> {
        if self.held[old] {
            return None;
        }
        self.held[old] = true;
        self.crash_if_up(old);
        self.promote(Replacement { shard, old }, Some(seen));
        let leader = self.env.catalog.current(shard).leader;
        (leader != old).then_some(leader)
    }
}
