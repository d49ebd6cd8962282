//! What waits for room in a core's inbox: the newest catalog, and the newest confirmation of each shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use felix_uring_catalog::Catalog;
use felix_uring_catalog::etcd::notice::ProposalId;
use felix_uring_engine::event_loop::Control;
use felix_uring_protocol::ids::ShardId;
use shard_executor::InboxSender;

/// Control messages a core may have unread.
pub(crate) const INBOX_CAPACITY: usize = 256;

pub(crate) struct Outbox {
    core: InboxSender<Control>,
    pub catalog: Option<Arc<Catalog>>,
    stored: BTreeMap<Arc<ShardId>, ProposalId>,
}

impl Outbox {
    pub(crate) fn new(core: InboxSender<Control>) -> Self {
        Self {
            core,
            catalog: None,
            stored: BTreeMap::new(),
        }
    }

    pub(crate) fn confirm(&mut self, id: ProposalId) {
        self.stored.insert(Arc::clone(&id.shard), id);
    }

    /// True if something still waits.
    pub(crate) fn flush(&mut self) -> bool {
        let send =
            |message, below| self.core.depth() < below && self.core.try_send(message).is_ok();
        if let Some(catalog) = &self.catalog {
            // A busy core skips catalogs instead of working through each.
            if !send(Control::Catalog(Arc::clone(catalog)), 1) {
                return true;
            }
            self.catalog = None;
        }
        while let Some(first) = self.stored.first_entry() {
            // The other half is for the control thread.
            if !send(Control::Stored(first.get().clone()), INBOX_CAPACITY / 2) {
                return true;
            }
            first.remove();
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use felix_uring_protocol::ids::Generation;
    use felix_uring_protocol::ids::Name;

    use super::*;

    #[test]
    fn a_burst_arrives_whole_and_leaves_room_for_a_stop() {
        let (sender, mut inbox) = shard_executor::inbox(INBOX_CAPACITY);
        let mut outbox = Outbox::new(sender.clone());
        for shard in 0..1000 {
            let shard = Arc::new(Name::parse("stream/t/n/s").unwrap().shard(shard));
            outbox.confirm(ProposalId {
                shard,
                generation: Generation(1),
                number: 1,
            });
        }
        assert!(outbox.flush() && sender.try_send(Control::Drain).is_ok());
        let received = std::iter::from_fn(|| {
            outbox.flush();
            inbox.try_recv()
        });
        assert_eq!(received.count(), 1001);
    }
}
