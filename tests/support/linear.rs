//! Is a recorded history of one key linearizable?
//!
//! This file models a cache key and a counter. [`search`], which is shared with the simulator, looks for an order of
//! the operations that explains all answers.
//!
//! A write that only the leader holds may be lost with it, but in one way only: the next leader continues from a prefix
//! of the old leader's log. [`Call::Lose`] models such a change of leader as an operation that returns the key to an
//! earlier state, no older than the last [`Call::Keep`], at which all replicas were caught up. So the check still finds
//! an add to a counter that was applied twice, a lost add followed by one that survived, and a lost add that every
//! replica held.

use felix_uring::sim::linearizability::{search, Verdict};

/// An operation on one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Get,
    Put(u64),
    Delete,
    Add(i64),
    Sum,
    /// Every replica holds all writes so far.
    Keep,
    /// A change of leader, which may lose the newest writes since the last `Keep`.
    Lose,
}

/// The result of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// The value that a get read or a delete removed; `None` if the key had none.
    Value(Option<u64>),
    Stored,
    Sum(Option<i64>),
    /// No result to check: for `Keep`, `Lose`, and a delete that may have run twice because the ingress resent it.
    Done,
    /// The outcome is unknown.
    Unknown,
}

/// One operation, with the times it was sent and answered.
#[derive(Debug, Clone, Copy)]
pub struct Operation {
    pub call: Call,
    pub seen: Seen,
    pub sent_ns: u64,
    /// `u64::MAX` if the outcome is unknown.
    pub answered_ns: u64,
}

/// The state of one key: a value, or a counter's sum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Held {
    value: Option<u64>,
    sum: Option<i64>,
}

impl Held {
    /// The key's state after the operation; `None` if the recorded answer is impossible in this state.
    fn after(self, operation: &Operation) -> Option<Self> {
        let fits = |seen: Seen| operation.seen == Seen::Unknown || operation.seen == seen;
        match operation.call {
            Call::Get => fits(Seen::Value(self.value)).then_some(self),
            Call::Sum => fits(Seen::Sum(self.sum)).then_some(self),
            Call::Put(value) => fits(Seen::Stored).then_some(Self {
                value: Some(value),
                ..self
            }),
            Call::Delete => (operation.seen == Seen::Done || fits(Seen::Value(self.value)))
                .then_some(Self {
                    value: None,
                    ..self
                }),
            Call::Add(delta) => {
                let sum = Some(self.sum.unwrap_or(0) + delta);
                fits(Seen::Sum(sum)).then_some(Self { sum, ..self })
            }
            Call::Keep | Call::Lose => Some(self),
        }
    }
}

/// A key's state, and the earlier states to which later `Lose` operations will return it, oldest first.
///
/// At each write, the search branches on whether a `Lose` will return to the replaced state. Keeping every earlier
/// state instead would make each order of concurrent writes a separate search state.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
struct State {
    now: Held,
    chosen: Vec<Held>,
}

impl State {
    /// The states the operation may lead to; none when its answer does not fit. `losses` is how many
    /// `Lose` may come before the next `Keep`.
    fn after(&self, operation: &Operation, losses: usize) -> Vec<Self> {
        let Some(now) = self.now.after(operation) else {
            return Vec::new();
        };
        let state = |now, chosen: &[Held]| Self {
            now,
            chosen: chosen.to_vec(),
        };
        let plain = state(now, &self.chosen);
        match (operation.call, self.chosen.split_last()) {
            (Call::Keep, _) => vec![state(now, &[])],
            (Call::Lose, Some((back, older))) if older.len() + 1 == losses => {
                vec![state(*back, older)]
            }
            (Call::Lose, Some((back, older))) => vec![state(*back, older), plain],
            _ if now != self.now && self.chosen.len() < losses => {
                vec![state(now, &[&self.chosen[..], &[self.now]].concat()), plain]
            }
            _ => vec![plain],
        }
    }
}

impl Operation {
    fn is_read(&self) -> bool {
        matches!(self.call, Call::Get | Call::Sum)
    }
}

/// Sorts the history by send time, and drops or resolves operations of unknown outcome where that cannot change the
/// verdict. Each one that remains may double the search.
fn prepared(history: &[Operation]) -> Vec<Operation> {
    let first_seen = |value| {
        let saw = history
            .iter()
            .filter(|it| it.seen == Seen::Value(Some(value)));
        saw.map(|it| it.answered_ns).min()
    };
    let settled = |operation: &Operation| match (operation.call, operation.seen) {
        (_, Seen::Unknown) if operation.is_read() => None,
        // A put of unknown outcome whose value was read must have taken effect before that read was answered. If the
        // value was never read, the put can be left out.
        (Call::Put(value), Seen::Unknown) => first_seen(value).map(|seen_ns| Operation {
            seen: Seen::Stored,
            answered_ns: seen_ns.max(operation.sent_ns),
            ..*operation
        }),
        _ => Some(*operation),
    };
    let mut operations: Vec<_> = history.iter().filter_map(settled).collect();
    operations.sort_by_key(|operation| operation.sent_ns);
    operations
}

/// Whether some order of the operations, each at one moment between its request and its answer, explains every answer.
/// No two puts may have the same value. `None` if the search was abandoned after `most` steps.
pub fn is_linearizable(history: &[Operation], most: usize) -> Option<bool> {
    let operations = prepared(history);
    let spans = Vec::from_iter(operations.iter().map(|it| match it.seen {
        Seen::Unknown => it.sent_ns..u64::MAX,
        _ => it.sent_ns..it.answered_ns + 1,
    }));
    let verdict = search(&spans, most, |state: &State, unordered| {
        let ready = unordered.ready.iter().map(|at| (*at, &operations[*at]));
        let later = &operations[unordered.later.clone()];
        let left = ready.clone().map(|(_, it)| it).chain(later);
        let keeps = left.clone().filter(|it| it.call == Call::Keep);
        let kept = keeps.map(|it| it.answered_ns).min().unwrap_or(u64::MAX);
        let is_near = |it: &&Operation| it.call == Call::Lose && it.sent_ns <= kept;
        let losses = left.filter(is_near).count();
        let mut next: Vec<_> = ready.collect();
        // Prune the search. If a read matches the key's current state, try only that read: it changes nothing. Deletes
        // of unknown outcome are interchangeable, so try at most one.
        let fits = |it: &Operation| it.is_read() && state.now.after(it).is_some();
        if let Some(read) = next.iter().find(|(_, it)| fits(it)) {
            next = vec![*read];
        }
        let mut may_delete = state.now.value.is_some();
        next.retain(|(_, it)| {
            (it.call, it.seen) != (Call::Delete, Seen::Unknown) || std::mem::take(&mut may_delete)
        });
        // `search` tries the last candidate first, so put the operation that was answered earliest at the end.
        next.sort_by_key(|(_, it)| std::cmp::Reverse(it.answered_ns));
        let apply = |(at, it)| std::iter::repeat(at).zip(state.after(it, losses));
        next.into_iter().flat_map(apply).collect()
    });
    (verdict != Verdict::Undecided).then_some(verdict == Verdict::Linearizable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(call: Call, seen: Seen, sent_ns: u64, answered_ns: u64) -> Operation {
        Operation {
            call,
            seen,
            sent_ns,
            answered_ns,
        }
    }

    const NONE: Seen = Seen::Value(None);
    const ONE: Seen = Seen::Value(Some(1));
    const NEVER: u64 = u64::MAX;

    #[test]
    fn linearizable_histories_pass_and_others_fail() {
        let put = |value, sent, answered| op(Call::Put(value), Seen::Stored, sent, answered);
        for (what, history, expected) in [
            (
                "in order",
                vec![put(1, 0, 1), op(Call::Get, ONE, 2, 3)],
                true,
            ),
            (
                "a lost put",
                vec![put(1, 0, 1), op(Call::Get, NONE, 2, 3)],
                false,
            ),
            (
                "overlapping",
                vec![put(1, 0, 5), op(Call::Get, NONE, 2, 3)],
                true,
            ),
            (
                "back in time",
                vec![
                    put(1, 0, 9),
                    op(Call::Get, ONE, 1, 2),
                    op(Call::Get, NONE, 3, 4),
                ],
                false,
            ),
            (
                "a delete that two saw",
                vec![
                    put(1, 0, 1),
                    op(Call::Delete, ONE, 2, 3),
                    op(Call::Delete, ONE, 4, 5),
                ],
                false,
            ),
            (
                "an unknown put that took effect late",
                vec![
                    op(Call::Put(1), Seen::Unknown, 0, NEVER),
                    op(Call::Get, NONE, 2, 3),
                    op(Call::Get, ONE, 4, 5),
                ],
                true,
            ),
            (
                "an unknown put that came and went",
                vec![
                    op(Call::Put(1), Seen::Unknown, 0, NEVER),
                    op(Call::Get, ONE, 2, 3),
                    op(Call::Get, NONE, 4, 5),
                ],
                false,
            ),
            (
                "an add counted twice",
                vec![
                    op(Call::Add(2), Seen::Sum(Some(2)), 0, 1),
                    op(Call::Sum, Seen::Sum(Some(4)), 2, 3),
                ],
                false,
            ),
            (
                "an unknown add, counted once",
                vec![
                    op(Call::Add(2), Seen::Unknown, 0, NEVER),
                    op(Call::Add(3), Seen::Sum(Some(5)), 2, 3),
                    op(Call::Sum, Seen::Sum(Some(5)), 4, 5),
                ],
                true,
            ),
        ] {
            assert_eq!(is_linearizable(&history, 10_000), Some(expected), "{what}");
        }
    }

    #[test]
    fn a_lost_leader_takes_the_end_of_its_log_with_it_and_nothing_else() {
        let add = |delta, sum, sent| op(Call::Add(delta), Seen::Sum(Some(sum)), sent, sent + 1);
        let sum = |sum, sent| op(Call::Sum, Seen::Sum(Some(sum)), sent, sent + 1);
        let keep = |sent| op(Call::Keep, Seen::Done, sent, sent + 1);
        let lose = |sent| op(Call::Lose, Seen::Done, sent, sent + 5);
        let before = [add(1, 1, 0), add(2, 3, 2), add(4, 7, 4)];
        for (what, after, expected) in [
            ("nothing is lost", vec![lose(6), sum(7, 20)], true),
            ("the last is lost", vec![lose(6), sum(3, 20)], true),
            ("all but the first", vec![lose(6), sum(1, 20)], true),
            ("one of the middle", vec![lose(6), sum(5, 20)], false),
            ("one is doubled", vec![lose(6), sum(11, 20)], false),
            (
                "what every replica had",
                vec![keep(6), lose(8), sum(3, 20)],
                false,
            ),
            (
                "what came since",
                vec![keep(6), add(8, 15, 8), lose(10), sum(7, 20)],
                true,
            ),
            (
                "what was lost comes back",
                vec![lose(6), sum(3, 20), lose(30), sum(7, 40)],
                false,
            ),
            (
                "and more with the next",
                vec![lose(6), sum(3, 20), lose(30), sum(1, 40)],
                true,
            ),
            (
                "an add of unknown outcome that came after all",
                vec![
                    op(Call::Add(8), Seen::Unknown, 5, NEVER),
                    lose(6),
                    sum(3, 20),
                    sum(11, 22),
                ],
                true,
            ),
            (
                "the same, twice",
                vec![
                    op(Call::Add(8), Seen::Unknown, 5, NEVER),
                    lose(6),
                    sum(3, 20),
                    sum(19, 22),
                ],
                false,
            ),
            ("lost without a change of leaders", vec![sum(3, 20)], false),
        ] {
            let history: Vec<_> = before.into_iter().chain(after).collect();
            assert_eq!(is_linearizable(&history, 100_000), Some(expected), "{what}");
        }
    }

    #[test]
    fn writes_that_overlap_and_unknown_outcomes_before_a_loss_leave_the_search_small() {
        let mut history = Vec::new();
        for round in 0..40 {
            let (value, sent) = (round * 3, round * 10);
            history.extend([
                op(Call::Put(value), Seen::Stored, sent, sent + 5),
                op(Call::Put(value + 1), Seen::Stored, sent, sent + 5),
                op(Call::Put(value + 2), Seen::Unknown, sent, NEVER),
            ]);
        }
        history.push(op(Call::Lose, Seen::Done, 500, 505));
        for (value, expected) in [(0, true), (62, true), (1_000, false)] {
            let read = op(Call::Get, Seen::Value(Some(value)), 600, 601);
            let history = [&history[..], &[read]].concat();
            assert_eq!(is_linearizable(&history, 20_000), Some(expected));
        }
    }
}
