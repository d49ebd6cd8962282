//! I92 for the follower. `Replica::send_from` also checks it at every request of the other tests.

use super::super::*;
use super::support::*;
use crate::replication::types::ReplicateBody;

/// A follower that holds the first record of generation 2, which `l1` has sent on connection 5.
fn streaming() -> Replica {
    let mut follower = Replica::new(Stored::default(), view(2, "l1"));
    follower.connection = 5;
    assert_eq!(follower.records(2, 0, &["a"]), ok(1));
    follower.syncs_at_once = false;
    follower
}

fn request(sender: &str, connection: u64, generation: u64, body: ReplicateBody) -> FollowerRequest {
    FollowerRequest {
        request: u64::MAX,
        sender: sender.into(),
        connection,
        generation: Generation(generation),
        body,
    }
}

fn batch(first: u64, records: &[&str]) -> ReplicateBody {
    ReplicateBody::records(first, payloads(records))
}

fn on_connection(follower: &mut Replica, connection: u64, body: ReplicateBody) {
    follower.connection = connection;
    follower.send_from("l1", 2, body);
}

/// What may happen to a streaming follower.
const EVENTS: [fn(&mut Replica); 20] = [
    |follower| follower.sync_all(),
    |follower| follower.crash(),
    |follower| follower.set_view(view(3, "l2")),
    |follower| follower.set_view(view(2, "l2")),
    |follower| _ = follower.send_from("l2", 3, batch(1, &[])),
    |follower| _ = follower.send_from("l2", 3, batch(0, &["a"])),
    |follower| on_connection(follower, 5, batch(follower.applied.tail(), &["b"])),
    // A resend, which waits for the disk if that record is not durable.
    |follower| on_connection(follower, 5, batch(1, &["b"])),
    |follower| on_connection(follower, 4, batch(1, &[])),
    |follower| on_connection(follower, 5, ReplicateBody::Status { confirm: false }),
    |follower| on_connection(follower, 6, ReplicateBody::Status { confirm: true }),
    |follower| {
        on_connection(follower, 6, ReplicateBody::Status { confirm: true });
        on_connection(follower, 6, batch(1, &[]));
    },
    |follower| follower.machine.health = LogHealth::Opening,
    |follower| follower.machine.violation = Some(Violation("I0: by the test")),
    |follower| follower.machine.resync = Some(Resync::Asked),
    |follower| {
        follower
            .machine
            .on_request(request("l1", 5, 2, batch(0, &[])))
    },
    |follower| follower.machine.note(FollowerNote::Poisoned),
    |follower| {
        follower
            .machine
            .matched
            .iter_mut()
            .for_each(|matched| matched.match_offset = Some(0))
    },
    |follower| {
        follower
            .machine
            .matched
            .iter_mut()
            .for_each(|matched| matched.generation = Generation(1))
    },
    |follower| {
        for _ in 0..FOLLOWER_OWED_ANSWERS {
            let tail = follower.machine.at.tail;
            follower
                .machine
                .on_request(request("l1", 5, 2, batch(tail, &["c"])));
            while follower.machine.poll_action().is_some() {}
        }
    },
];

fn assert_agreement(machine: &FollowerLog, events: &[usize]) {
    let tail = machine.at.tail;
    for (sender, generation) in [("l1", 2), ("l2", 2), ("l2", 3)] {
        for connection in 4..=6 {
            for body in [
                batch(tail, &["x", "y"]).with_commit(Some(tail + 9)),
                batch(tail, &["x"]).with_commit(Some(1)),
                batch(tail, &[]),
                ReplicateBody::Records {
                    first_offset: tail,
                    checksum: 0,
                    payloads: payloads(&["x"]),
                },
                batch(tail + 1, &["x"]),
                batch(tail - 1, &["x"]),
            ] {
                let request = request(sender, connection, generation, body);
                assert!(
                    machine.short_path_agrees(&request),
                    "{events:?}, {request:?}"
                );
            }
        }
    }
}

#[test]
fn the_short_path_agrees_with_the_full_rule_after_any_two_events() {
    for (first, event) in EVENTS.iter().enumerate() {
        let mut after_one = streaming();
        event(&mut after_one);
        assert_agreement(&after_one.machine, &[first]);
        // The model of the disk has not seen what the later events do.
        for (second, event) in EVENTS.iter().enumerate().filter(|_| first < 15) {
            let mut after_two = after_one.clone();
            event(&mut after_two);
            assert_agreement(&after_two.machine, &[first, second]);
        }
    }
}

#[test]
fn batches_on_the_short_path_are_answered_only_once_they_are_durable() {
    let mut machine = streaming().machine;
    let mut tickets = Vec::new();
    for offset in 1..3 {
        let next = NextBatch {
            sender: "l1",
            connection: 5,
            generation: Generation(2),
            offsets: offset..offset + 1,
            commit: None,
            passes_checksum: true,
        };
        assert!(machine.is_next(&next));
        tickets.push(machine.append_next(offset, &next));
    }
    assert_eq!(machine.poll_action(), None);
    machine.on_disk_done(tickets[0], Ok(()));
    machine.on_disk_done(tickets[1], Err(DiskError::Full));
    let mut answers = std::iter::from_fn(|| match machine.poll_action()? {
        FollowerAction::Answer { request, answer } => Some((request, answer)),
        _ => None,
    });
    assert_eq!(answers.next(), Some((1, ok(2))));
    let refused = answers
        .next()
        .map(|(request, answer)| (request, answer.code()));
    assert_eq!(refused, Some((2, Some(PeerCode::StorageFailed))));
}
