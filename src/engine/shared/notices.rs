//! The queue from the cores to the catalog thread. It keeps the newest notice of each subject,
//! which bounds it without ever refusing one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};
use parking_lot::Mutex;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Peer(NodeId),
    Shard(Arc<ShardId>),
    Fence(Name, NodeId, u16),
    Disk(u16),
}

#[derive(Debug, Default)]
struct Queue {
    newest: BTreeMap<Subject, Notice>,
    reader: Option<Waker>,
}

#[derive(Debug, Default)]
pub struct Notices(Mutex<Queue>);

impl Notices {
    pub fn push(&self, notice: Notice) {
        let subject = match &notice {
            Notice::Proposal(proposal) => Subject::Shard(Arc::clone(&proposal.id.shard)),
            Notice::Peer { node, .. } => Subject::Peer(node.clone()),
            Notice::Fenced(it) => Subject::Fence(it.name.clone(), it.node.clone(), it.part),
            Notice::Disk(it) => Subject::Disk(it.core),
        };
        let mut queue = self.0.lock();
        queue.newest.insert(subject, notice);
        if let Some(reader) = queue.reader.take() {
            drop(queue);
            reader.wake();
        }
    }

    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<impl Iterator<Item = Notice> + use<>> {
        let mut queue = self.0.lock();
        if queue.newest.is_empty() {
            queue.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(std::mem::take(&mut queue.newest).into_values())
    }
}
