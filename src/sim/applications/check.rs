//! Checks the simulated clients' operations against the stream's log, which gives the order of the writes, and against
//! the events seen by the *watcher*, a client that watches a cache key used as a lock.

use std::collections::BTreeMap;

use felix_uring_protocol::wire::client::messages::{CacheCondition, StreamRecord};

use super::register::versions;
use super::{Ask, Operation, Outcome, Watched, operation_of};

/// Checks that writes are stored exactly once and that the history is linearizable. Returns the number of producer
/// batches whose records are not at consecutive offsets.
pub(super) fn stream(
    history: &[Operation],
    log: &[StreamRecord],
    has_leases: bool,
    has_copies: bool,
    has_trims: bool,
) -> Result<u64, String> {
    let mut offsets = vec![Vec::new(); history.len()];
    // The index in `history` of the operation stored at each offset; `None` for a copy record.
    let mut ids = Vec::new();
    for record in log {
        let (offset, next) = (record.offset, ids.len() as u64);
        let is_next = offset == next || has_copies && offset > next;
        let found =
            operation_of(&record.payload.0).filter(|_| record.payload.0.len() == 8 && is_next);
        match found.and_then(|(id, place)| Some((id, place, offsets.get_mut(id)?))) {
            Some((id, place, stored)) if place == stored.len() as u64 => {
                stored.push(offset);
                ids.resize(offset as usize, None);
                ids.push(Some(id));
            }
            _ => {
                return Err(format!(
                    "{record:?} is stored twice, out of order, or was never sent"
                ));
            }
        }
    }
    let mut last_began = 0;
    let mut sequences = BTreeMap::new();
    for &id in ids.iter().flatten() {
        let operation = &history[id];
        if operation.ended < last_began {
            return Err(format!(
                "{id}, {operation:?}, lies behind a write that began after its end"
            ));
        }
        last_began = last_began.max(operation.began);
        if let Ask::Batch {
            producer, sequence, ..
        } = operation.ask
            && sequences.insert(producer, sequence) > Some(sequence)
        {
            return Err(format!("{id}, {operation:?}, lies behind a later batch"));
        }
    }
    let change = |id: usize| match history[id].ask {
        Ask::Append { change, .. } => change,
        _ => None,
    };
    // The offset after the last commit that any client had seen when the operation began.
    let known_end = |of: &Operation| {
        let before = history
            .iter()
            .enumerate()
            .filter(|(_, it)| has_leases && it.ended < of.began);
        let commits = before.filter_map(|(id, it)| match it.outcome {
            Outcome::Stored(offset) => change(id).and(offset),
            Outcome::Read(_, as_of) => as_of,
            _ => None,
        });
        commits.max().map_or(0, |offset| offset + 1)
    };
    // Whether every record below `end` had been sent by the time the operation ended.
    let is_sent = |end: u64, of: &Operation| {
        let last = ids.iter().take(end as usize).flatten().last();
        (has_copies || end <= ids.len() as u64)
            && last.is_none_or(|id| history[*id].began < of.ended)
    };
    // Whether a conditional write with offset `expected` may land at `at`: only copy records lie between the two.
    let meets = |expected: &Option<u64>, at: u64| {
        expected.is_none_or(|it| {
            let mut between = ids.iter().take(at as usize).skip(it as usize);
            it <= at && between.all(Option::is_none)
        })
    };
    let value_at = |key: u64, end: u64| {
        let mut before = ids.iter().take(end as usize).enumerate().rev();
        before.find_map(|(offset, id)| {
            let (_, is_delete) = change((*id)?).filter(|(changed, _)| *changed == key)?;
            Some(id.filter(|_| !is_delete).zip(Some(offset as u64)))
        })?
    };
    let mut split = 0;
    for (id, (operation, at)) in history.iter().zip(&offsets).enumerate() {
        let is_dense = at
            .last()
            .is_none_or(|last| last - at[0] + 1 == at.len() as u64);
        split += u64::from(!is_dense);
        let holds = match (&operation.ask, &operation.outcome) {
            (Ask::Batch { records, .. }, Outcome::Stored(offset)) => {
                at.len() as u64 == *records && *offset == is_dense.then_some(at[0])
            }
            (Ask::Append { expected, .. }, Outcome::Stored(offset)) => {
                at[..] == *offset.as_slice() && at.iter().all(|at| meets(expected, *at))
            }
            (Ask::Append { expected, .. }, Outcome::Unknown) => {
                at.iter().all(|at| meets(expected, *at))
            }
            (Ask::Append { expected, .. }, &Outcome::Unmet(Some(tail))) => {
                at.is_empty()
                    && (!meets(expected, tail) || has_trims && *expected != Some(tail))
                    && tail >= known_end(operation)
                    && is_sent(tail, operation)
            }
            // Once all commits and copy records are trimmed, a read of the key-value state returns no `as_of` (the last
            // commit's offset). It is then valid if the key was absent at some offset at which the read may have
            // happened.
            (Ask::State { key }, Outcome::Read(None, None)) if has_copies => (known_end(operation)
                ..=ids.len() as u64)
                .any(|end| value_at(*key, end).is_none() && is_sent(end, operation)),
            (Ask::State { key }, Outcome::Read(found, as_of)) => {
                let end = as_of.map_or(0, |it| it + 1);
                *found == value_at(*key, end)
                    && end >= known_end(operation)
                    && is_sent(end, operation)
            }
            (Ask::Batch { .. }, _) => false,
            _ => at.is_empty(),
        };
        if !holds {
            return Err(format!("{id}, {operation:?}, is at {at:?}"));
        }
    }
    Ok(split)
}

/// Checks that the watcher saw no change twice and missed none: each event is a conditional write whose condition
/// matches the state that the previous event left.
pub(super) fn watched(history: &[Operation], watched: &[Watched]) -> Result<(), String> {
    let versions = versions(history)?;
    // `held` is the lock's version as the watcher knows it. It is unknown (`None`) after the watch restarts with a
    // snapshot, which may repeat values.
    let (mut held, mut next) = (Some(None), 0);
    for item in watched {
        let Watched::Change(event) = item else {
            (held, next) = (None, 0);
            continue;
        };
        let written = event
            .value
            .as_ref()
            .and_then(|it| operation_of(&it.0))
            .map(|(id, _)| id);
        let operation = written.and_then(|id| history.get(id));
        let follows = match (written, held, operation.map(|it| (&it.ask, &it.outcome))) {
            (Some(id), _, Some((Ask::PutIf(condition), outcome))) => {
                let before = held.map(|it: Option<u64>| {
                    it.map_or(CacheCondition::Absent, CacheCondition::Version)
                });
                matches!(outcome, Outcome::Stored(_) | Outcome::Unknown)
                    && versions.get(&event.offset).is_none_or(|of| *of == id)
                    && before.is_none_or(|it| it == *condition)
            }
            (Some(_), ..) | (None, Some(None), _) => false,
            (None, Some(Some(version)), _) => {
                history.iter().any(|it| it.ask == Ask::DeleteIf(version))
            }
            (None, None, _) => true,
        };
        if !follows || event.offset < next || event.key != super::LOCK {
            return Err(format!(
                "the watcher, at {next} with {held:?}, is told {written:?} at {}",
                event.offset
            ));
        }
        (held, next) = (Some(written.map(|_| event.offset)), event.offset + 1);
    }
    Ok(())
}
