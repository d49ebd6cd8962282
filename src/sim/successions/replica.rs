//! A real follower machine over a log in memory, whose writes are durable at once.

use bytes::Bytes;
use felix_uring_machines::replication::follower::{DiskWork, FollowerRequest};
use felix_uring_machines::replication::leader::Answered;
use felix_uring_machines::replication::{
    FollowerAction, FollowerLog, History, LogState, ReplicateAnswer,
};
use felix_uring_machines::stream::Label;
use felix_uring_protocol::wire::internal::Marks;

/// A payload, and its time if it has one.
pub(crate) type Record = (Bytes, Option<u64>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Disk {
    pub records: Vec<Record>,
    pub history: History,
    pub commit: u64,
}

impl Disk {
    pub(crate) fn tail(&self) -> u64 {
        self.records.len() as u64
    }

    pub(crate) fn state(&self) -> LogState {
        LogState {
            tail: self.tail(),
            durable_tail: self.tail(),
            commit: self.commit,
            history: self.history.clone(),
            ..LogState::default()
        }
    }

    /// Has the follower `machine` of this log handle a request.
    pub(crate) fn answer(
        &mut self,
        machine: &mut FollowerLog,
        request: FollowerRequest,
    ) -> Answered {
        machine.on_request(request);
        let mut answered = Answered::Unknown;
        while let Some(action) = machine.poll_action() {
            match action {
                FollowerAction::Disk { ticket, work } => {
                    self.apply(work);
                    machine.on_disk_done(ticket, Ok(()));
                }
                FollowerAction::Read { ticket, from, .. } => {
                    let (payload, time) = self.records[from as usize].clone();
                    let label = Label {
                        time_us: time.unwrap_or(0),
                        is_replicated: time.is_some(),
                        ..Label::default()
                    };
                    machine.on_marked_read(ticket, Ok((from, &[payload])), &[label]);
                }
                FollowerAction::Answer { answer, .. } => {
                    answered = match answer {
                        ReplicateAnswer::Ok { durable_offset } => Answered::Ok {
                            durable: durable_offset,
                        },
                        ReplicateAnswer::Status(status) => Answered::Status(status),
                        ReplicateAnswer::Refused {
                            code,
                            expected_offset,
                            ..
                        } => Answered::Refused {
                            code,
                            expected: expected_offset,
                        },
                    }
                }
                FollowerAction::ReportState | FollowerAction::Note(_) => {}
            }
        }
        self.commit = machine.durable_commit();
        answered
    }

    fn apply(&mut self, work: DiskWork) {
        match work {
            DiskWork::Accept { .. } => {}
            DiskWork::Begin { generation, leader } => {
                self.history.begin(generation, self.tail(), leader)
            }
            DiskWork::Append { payloads, skip, .. } => {
                let mut marks = payloads.marks().into_iter().flat_map(Marks::iter);
                let records = payloads
                    .iter_bytes()
                    .map(|it| (it, marks.next().and_then(|it| it.1)));
                self.records.extend(records.skip(skip));
            }
            DiskWork::Truncate { tail, .. } => {
                self.records.truncate(tail as usize);
                self.history.truncate(tail);
            }
            DiskWork::Place { .. } => *self = Self::default(),
            DiskWork::RaiseBase { .. } => unreachable!("no leader trims"),
        }
    }
}
