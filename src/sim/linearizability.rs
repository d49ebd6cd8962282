//! The search for a sequential order of a history's operations that respects real time. The caller supplies the
//! sequential specification of the object under test, such as a lock.
//!
//! It is the search of Wing and Gong with Lowe's memoization: extend the order by each operation whose predecessors in
//! time are all in it, and never visit the same set of operations in the same state twice.

use std::collections::HashSet;
use std::hash::Hash;
use std::ops::Range;

/// The end time of an unanswered operation. Such an operation may take effect at any time after its start, or never.
pub(crate) const NEVER: u64 = u64::MAX;

/// The operations that are not ordered yet, by their index.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Unordered {
    /// The operations that may come next in the order.
    pub ready: Vec<usize>,
    /// The operations that started after one in `ready` had ended.
    pub later: Range<usize>,
}

impl Unordered {
    fn first_end(&self, spans: &[Range<u64>]) -> u64 {
        let ends = self.ready.iter().map(|at| spans[*at].end);
        ends.min().unwrap_or(NEVER)
    }

    fn admit(&mut self, spans: &[Range<u64>]) {
        while !self.later.is_empty() && spans[self.later.start].start < self.first_end(spans) {
            self.ready.extend(self.later.next());
        }
    }
}

/// The result of a [`search`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Some order explains every answer.
    Linearizable,
    /// No order explains the answers of the first `n` operations, where `n` is this value.
    FailsWithin(usize),
    /// The search reached `max_steps` without a result.
    Undecided,
}

/// Searches for a valid order, from `S::default()`. `spans` holds each operation's start and end, sorted by start.
///
/// `successors` lists the ready operations whose answers fit a state, each with the state that it leads to. The last
/// entry of that list is tried first.
pub(crate) fn search<S: Clone + Default + Eq + Hash>(
    spans: &[Range<u64>],
    max_steps: usize,
    successors: impl Fn(&S, &Unordered) -> Vec<(usize, S)>,
) -> Verdict {
    let mut all = Unordered {
        ready: Vec::new(),
        later: 0..spans.len(),
    };
    all.admit(spans);
    let mut stack = vec![(all, S::default())];
    let (mut visited, mut furthest) = (HashSet::new(), 0);
    for _ in 0..max_steps {
        let Some((unordered, state)) = stack.pop() else {
            return Verdict::FailsWithin(furthest);
        };
        if unordered.first_end(spans) == NEVER {
            return Verdict::Linearizable;
        }
        furthest = furthest.max(unordered.later.start);
        for (chosen, state) in successors(&state, &unordered) {
            let mut rest = unordered.clone();
            rest.ready.retain(|at| *at != chosen);
            rest.admit(spans);
            if visited.insert((rest.clone(), state.clone())) {
                stack.push((rest, state));
            }
        }
    }
    Verdict::Undecided
}
