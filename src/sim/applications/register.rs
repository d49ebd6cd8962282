//! Checks that the operations on the lock, a cache key that clients write conditionally, are linearizable.

use std::collections::BTreeMap;

use felix_uring_protocol::wire::client::messages::CacheCondition;

use super::{Ask, Operation, Outcome};
use crate::linearizability::{Verdict, search};

/// Maps each version seen in an answer to its put. A put must keep one version, even through compactions.
pub(super) fn versions(history: &[Operation]) -> Result<BTreeMap<u64, usize>, String> {
    let (mut by_version, mut by_put) = (BTreeMap::new(), BTreeMap::new());
    for (id, operation) in history.iter().enumerate() {
        let (put, version) = match (&operation.ask, &operation.outcome) {
            (Ask::PutIf(_), Outcome::Stored(Some(version))) => (id, *version),
            (Ask::Get, Outcome::Read(Some(found), _)) => *found,
            _ => continue,
        };
        if *by_version.entry(version).or_insert(put) != put
            || *by_put.entry(put).or_insert(version) != version
        {
            return Err(format!(
                "{id}, {operation:?}: one version for two puts, or two for one"
            ));
        }
    }
    Ok(by_version)
}

/// Applies operation `id` to the lock's state `held`, which is the number of the put that holds the lock, if any.
/// Returns the new state, or `None` if the operation's recorded outcome is impossible in state `held`.
fn after(
    held: Option<usize>,
    id: usize,
    history: &[Operation],
    versions: &BTreeMap<u64, usize>,
) -> Option<Option<usize>> {
    let is = |version: Option<u64>| match version.map(|it| versions.get(&it)) {
        // No acknowledgement or read shows which put wrote this version. So it can be the current version only if the
        // lock is held by a put whose outcome is unknown.
        Some(None) => held.is_some_and(|put| history[put].outcome == Outcome::Unknown),
        put => held == put.flatten().copied(),
    };
    let (needs, leaves) = match (&history[id].ask, &history[id].outcome) {
        (Ask::Get, Outcome::Read(found, _)) => {
            return (held == found.map(|(put, _)| put)).then_some(held);
        }
        (Ask::PutIf(CacheCondition::Absent), _) => (None, Some(id)),
        (&Ask::PutIf(CacheCondition::Version(version)), _) => (Some(version), Some(id)),
        (&Ask::DeleteIf(version), _) => (Some(version), None),
        _ => return None,
    };
    match history[id].outcome {
        Outcome::Unmet(version) => (is(version) && version != needs).then_some(held),
        _ => is(needs).then_some(leaves),
    }
}

pub(super) fn check(history: &[Operation], has_leases: bool) -> Result<(), String> {
    let versions = versions(history)?;
    let counts = |id: &usize| match (&history[*id].ask, &history[*id].outcome) {
        (Ask::PutIf(_) | Ask::DeleteIf(_), Outcome::Stored(_) | Outcome::Unknown) => true,
        (Ask::PutIf(_) | Ask::DeleteIf(_) | Ask::Get, Outcome::Unmet(_) | Outcome::Read(..)) => {
            has_leases
        }
        _ => false,
    };
    let all: Vec<usize> = (0..history.len()).filter(counts).collect();
    let spans = Vec::from_iter(all.iter().map(|id| history[*id].began..history[*id].ended));
    let verdict = search(&spans, usize::MAX, |held, unordered| {
        let apply = |at: &usize| Some((*at, after(*held, all[*at], history, &versions)?));
        unordered.ready.iter().filter_map(apply).collect()
    });
    let Verdict::FailsWithin(furthest) = verdict else {
        return Ok(());
    };
    let last: Vec<_> = all[furthest.saturating_sub(6)..furthest]
        .iter()
        .map(|id| (id, &history[*id]))
        .collect();
    Err(format!(
        "the lock's history is not linearizable at {last:?}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a history in which no two answered operations overlap.
    fn history(steps: Vec<(Ask, Outcome)>) -> Vec<Operation> {
        let timed = |((ask, outcome), began): ((Ask, Outcome), u64)| {
            let ended = if outcome == Outcome::Unknown {
                u64::MAX
            } else {
                began + 1
            };
            Operation {
                ask,
                outcome,
                began,
                ended,
            }
        };
        steps.into_iter().zip((0..).step_by(2)).map(timed).collect()
    }

    #[test]
    fn two_holders_and_a_stale_read_are_found_and_a_late_effect_is_not() {
        let take = |outcome| (Ask::PutIf(CacheCondition::Absent), outcome);
        let read = |found| (Ask::Get, Outcome::Read(found, None));
        let stored = |version| Outcome::Stored(Some(version));
        for (steps, is_linearizable) in [
            (vec![take(stored(0)), take(Outcome::Unmet(Some(0)))], true),
            (vec![take(stored(0)), take(stored(1))], false),
            (vec![take(stored(0)), read(None)], false),
            (
                vec![take(Outcome::Unknown), read(None), read(Some((0, 4)))],
                true,
            ),
            (vec![take(Outcome::Refused), read(Some((0, 4)))], false),
            (vec![take(stored(0)), read(Some((0, 4)))], false),
        ] {
            let history = history(steps);
            assert_eq!(
                check(&history, true).is_ok(),
                is_linearizable,
                "{history:?}"
            );
        }
    }
}
