//! A wrong decision, as a bug would make it, halts the replica and changes nothing.

use felix_uring_protocol::ids::Generation;

use super::super::{Change, FollowerRequest};
use super::support::*;
use crate::outcome::PeerCode;
use crate::replication::ReplicateBody;

#[test]
fn a_step_that_breaks_an_invariant_is_not_taken() {
    for (change, code) in [
        (Some(Change::Truncate { at: 0 }), "I3:"),
        (Some(Change::Truncate { at: 1 }), "I20:"),
        (Some(Change::Truncate { at: 2 }), "I19:"),
        (Some(Change::Bootstrap { base: 9 }), "I21:"),
        (None, "I16:"),
    ] {
        let records = [("a", 1), ("b", 1), ("c", 1), ("d", 2)];
        let mut stored = Stored::of(0, &records, &[(1, 0, "x"), (2, 3, "y")]);
        stored.commit = 1;
        let mut f = Replica::new(stored, view(3, "z"));
        assert_eq!(f.records(3, 0, &["a", "b"]), ok(2));
        let (disk, notes) = (f.applied.clone(), f.notes.clone());
        let request = FollowerRequest {
            request: f.answers.remove(0).0,
            sender: "z".into(),
            connection: 1,
            generation: Generation(3),
            body: ReplicateBody::records(0, payloads(&["x"; 5])),
        };
        match change {
            Some(change) => f.machine.make_change(request, change),
            None => f.machine.owe_ok(&request, 5),
        }
        f.pump();
        let violation = f.machine.violation().expect(code);
        assert!(violation.0.starts_with(code), "{violation:?}");
        for answer in [f.answers[0].1, f.rebuild(3, 0)] {
            assert_eq!(refusal(answer), refused(PeerCode::StorageFailed));
        }
        assert_eq!((f.applied, f.notes), (disk, notes));
    }
}
