//! A follower's checks of every replication request: offset overflow, generation, sender, checksum and log health.

use felix_uring_protocol::ids::{Generation, NodeId};

use super::position::match_at_first_contact;
use super::{DiskWork, FollowerLog, FollowerNote, FollowerRequest, LogHealth, Matched, Stage};
use crate::outcome::PeerCode;
use crate::ownership::{ReplicaSetView, check_replication};
use crate::replication::history::Newest;
use crate::replication::types::{DUPLICATE_LEADER, ReplicaView, ReplicateAnswer, ReplicateBody};

pub(super) type Objection = (PeerCode, &'static str);

const BAD_CHECKSUM: Objection = (PeerCode::Malformed, "the batch fails its checksum");

impl FollowerLog {
    /// Runs all checks on a request, then refuses it or passes it to the handler for its kind.
    pub(super) fn decide(&mut self, request: FollowerRequest) {
        let checked = numbers_are_sound(&request.body)
            .and_then(|()| self.authorise(&request))
            .and_then(|()| checksum_holds(&request.body))
            .and_then(|()| self.usable(&request.body));
        if let Err(refusal) = checked {
            let hint = if refusal == BAD_CHECKSUM {
                self.at.tail
            } else {
                0
            };
            return self.refuse_at(&request, refusal, hint);
        }
        if self.is_displaced(request.generation, request.connection) {
            let refusal = (
                PeerCode::FencedEpoch,
                "another process leads under this node id",
            );
            return self.refuse_at(&request, refusal, DUPLICATE_LEADER);
        }
        if self.is_late_discard(&request) {
            let detail = "the leader has moved to a newer connection";
            return self.refuse(&request, PeerCode::Unavailable, detail);
        }
        if self.health != LogHealth::Broken {
            self.accept(&request);
        }
        self.make_contact(&request);
        match request.body {
            ReplicateBody::Records { .. } | ReplicateBody::Committed { .. } => {
                self.decide_records(request)
            }
            ReplicateBody::Status { confirm } => self.decide_status(&request, confirm),
            ReplicateBody::Trim { base_offset } if self.is_syncing_up_to(base_offset) => {
                self.wait(request, Stage::DecideWhenQuiet)
            }
            ReplicateBody::Trim { base_offset } => self.decide_trim(&request, base_offset),
            ReplicateBody::Bootstrap { base_offset } => self.decide_bootstrap(request, base_offset),
            ReplicateBody::Rebuild { base_offset } => self.decide_rebuild(request, base_offset),
        }
    }

    /// Repeats the checks whose result can change while a request waits for the disk. Called before the log is changed.
    pub(super) fn still_allowed(&self, request: &FollowerRequest) -> Result<(), Objection> {
        self.authorise(request)?;
        self.usable(&request.body)
    }

    /// Checks that the request's generation is current, that its sender leads the shard and that this broker follows
    /// it.
    fn authorise(&self, request: &FollowerRequest) -> Result<(), Objection> {
        self.authorise_sender(&request.sender, request.generation)
    }

    pub(super) fn authorise_sender(
        &self,
        sender: &str,
        generation: Generation,
    ) -> Result<(), Objection> {
        let accepted = (self.health != LogHealth::Opening).then_some(self.at.accepted);
        let (me, view) = (&self.me, self.view.as_ref());
        authority(me, view, accepted, sender, generation)
    }

    fn usable(&self, body: &ReplicateBody) -> Result<(), Objection> {
        if let Some(violation) = self.violation {
            return Err((PeerCode::StorageFailed, violation.0));
        }
        let is_rebuild = matches!(body, ReplicateBody::Rebuild { .. });
        match self.health {
            LogHealth::Open => Ok(()),
            LogHealth::Opening => Err((PeerCode::Unavailable, "the log is opening")),
            LogHealth::Broken if is_rebuild => Ok(()),
            // Answer `LogConflict`, which makes the leader consider a rebuild: a damaged log's records are no longer
            // known to equal the leader's.
            LogHealth::Broken => Err((
                PeerCode::LogConflict,
                "the replica is damaged and must be rebuilt",
            )),
            LogHealth::Unusable => Err((PeerCode::StorageFailed, "the log cannot be opened")),
            LogHealth::Poisoned => Err((
                PeerCode::StorageFailed,
                "a sync of the log failed; it is closed until the next start",
            )),
        }
    }

    /// Persists a generation newer than any accepted before; nothing is answered before it is durable.
    pub(super) fn accept(&mut self, request: &FollowerRequest) {
        let generation = request.generation;
        if generation > self.at.accepted {
            self.start(DiskWork::Accept { generation });
            self.note(FollowerNote::Accepted { generation });
        }
    }

    /// Initialises the matched offset at a generation's first request: to the tail if that is 0 or the newest records
    /// arrived under this generation, and otherwise to the result of `carried_match`.
    fn make_contact(&mut self, request: &FollowerRequest) {
        let connection = request.connection;
        if let Some(matched) = &mut self.matched
            && matched.generation == request.generation
        {
            if matched.connection != Some(connection) {
                matched.connection = None;
            }
            return;
        }
        let newest = self.at.history.newest(self.at.tail);
        let generation = request.generation;
        let match_offset = match_at_first_contact(self.at.base, self.at.tail, newest, generation)
            .or_else(|| self.carried_match(request, newest?));
        self.matched = Some(Matched {
            generation,
            match_offset,
            connection: Some(connection),
        });
    }

    /// The previous generation's matched offset, provided that one leader process has led since the log's newest
    /// records arrived: the catalog has named no other leader, and `request` came on the connection that the previous
    /// generation used.
    fn carried_match(&self, request: &FollowerRequest, newest: Newest) -> Option<u64> {
        let was = self.matched.as_ref()?;
        let same_leader = self.leader_since <= newest.generation;
        let same_process = was.connection == Some(request.connection);
        let reaches_back = was.generation >= newest.generation;
        was.match_offset
            .filter(|_| same_leader && same_process && reaches_back)
    }
}

/// The refusal of a replication request by a broker that is not a follower of the shard. `accepted` is the highest
/// generation that this broker has ever accepted for the shard.
pub fn answer_of_outsider(
    me: &NodeId,
    view: Option<&ReplicaView>,
    accepted: Option<Generation>,
    (sender, generation): (&str, Generation),
    body: &ReplicateBody,
) -> ReplicateAnswer {
    let checked =
        numbers_are_sound(body).and_then(|()| authority(me, view, accepted, sender, generation));
    let (code, detail) = checked
        .err()
        .unwrap_or((PeerCode::Unavailable, "the assignment is changing"));
    ReplicateAnswer::refused(code, detail)
}

fn authority(
    me: &NodeId,
    view: Option<&ReplicaView>,
    accepted: Option<Generation>,
    sender: &str,
    generation: Generation,
) -> Result<(), Objection> {
    let view = view.map(|view| ReplicaSetView {
        generation: view.generation,
        leader: Some(&view.leader),
        replicas: &view.replicas,
    });
    check_replication(me, sender, view, accepted, generation).map_err(|code| {
        let detail = match code {
            PeerCode::FencedEpoch => "a newer generation is known here",
            PeerCode::StaleRoute => "that generation or shard is not known here",
            _ => "the sender does not lead this shard, or this broker does not follow it",
        };
        (code, detail)
    })
}

fn numbers_are_sound(body: &ReplicateBody) -> Result<(), Objection> {
    match body.batch() {
        Some((first, _, payloads)) if first.checked_add(payloads.len() as u64).is_none() => {
            Err((PeerCode::Malformed, "the batch ends past the last offset"))
        }
        Some(_) | None => Ok(()),
    }
}

fn checksum_holds(body: &ReplicateBody) -> Result<(), Objection> {
    match body.fails_checksum() {
        true => Err(BAD_CHECKSUM),
        false => Ok(()),
    }
}
