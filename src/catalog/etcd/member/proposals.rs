//! Writes to etcd the changes of shard state that this broker's leaders propose.
//!
//! An unanswered write is resent with the same expected revision, so it is applied at most once. If the revision no
//! longer matches, etcd returns the shard state. Its `writer` field names the last proposal stored, which shows whether
//! the unanswered write was applied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::ShardId;

use super::{Member, Output, Task};
use crate::etcd::key::Key;
use crate::etcd::notice::{Proposal, ProposalId, Proposed};
use crate::etcd::shard::{Phase, ShardState, Writer};
use crate::etcd::store::{Change, Entry, MAX_STEPS, Revision, Step};
use crate::etcd::values::{decode, encode};

/// The pause after a transaction with fewer than `MAX_STEPS` proposals, so that the next one batches more.
const LINGER: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// The newest proposal of each shard, until it is stored or superseded.
    waiting: BTreeMap<Arc<ShardId>, Proposal>,
    /// The proposals of the last transaction, each with its new value and the revision that its key must have.
    sent: Vec<(ProposalId, Entry)>,
}

impl Proposals {
    pub(super) fn insert(&mut self, proposal: Proposal) {
        self.waiting
            .insert(Arc::clone(&proposal.id.shard), proposal);
    }

    fn remove(&mut self, id: &ProposalId) {
        if self
            .waiting
            .get(&id.shard)
            .is_some_and(|newest| newest.id == *id)
        {
            self.waiting.remove(&id.shard);
        }
    }
}

impl Member {
    pub(super) fn may_lead(&self, state: &ShardState) -> bool {
        let is_this_disk = state
            .leader
            .storage
            .is_none_or(|id| id == self.config.storage);
        state.leader.node == self.config.me && is_this_disk && self.has_registered()
    }

    fn writer(&self, id: &ProposalId) -> Option<Writer> {
        Some(Writer {
            process: self.config.process,
            number: id.number,
        })
    }

    /// The shard state with the proposal applied; `None` if the proposal is obsolete.
    fn proposed_state(&self, state: &ShardState, proposal: &Proposal) -> Option<ShardState> {
        if state.generation != proposal.id.generation || !self.may_lead(state) {
            return None;
        }
        let mut next = state.clone();
        next.writer = self.writer(&proposal.id);
        match &proposal.change {
            Proposed::Report {
                in_sync,
                min_offset,
                caught_up,
            } => {
                (next.phase, next.refused) = (Phase::Open, None);
                next.stepped_down.clear();
                next.leader.storage = Some(self.config.storage);
                next.in_sync.clone_from(in_sync);
                next.caught_up.clone_from(caught_up);
                next.min_offset = state.min_offset.max(*min_offset);
            }
            Proposed::Refusal(reason) => {
                next.refused = Some(reason.clone());
                next.stepped_down.remove(&self.config.me);
            }
            Proposed::StepDown(reason) => {
                next.refused = Some(reason.clone());
                next.stepped_down.insert(self.config.me.clone());
            }
            Proposed::HandOver(node) => {
                let successor = state.in_sync.iter().find(|replica| replica.node == *node)?;
                let may = self.view.is_running() && self.view.is_present(successor);
                return may.then(|| state.led_by(successor.clone(), true));
            }
        }
        Some(next)
    }

    pub(super) fn propose(&mut self) {
        if self.proposals.waiting.is_empty() || !self.is_ready(Task::Propose) {
            return;
        }
        let (mut steps, mut sent, mut ended) = (Vec::new(), Vec::new(), Vec::new());
        for (shard, proposal) in &self.proposals.waiting {
            let id = proposal.id.clone();
            let state = self.view.shards.get(shard);
            let next = state.and_then(|state| self.proposed_state(state, proposal));
            let Some((state, next)) = state.zip(next) else {
                ended.push(id);
                continue;
            };
            if state.writer == self.writer(&id) {
                self.outputs.push_back(Output::Stored(id.clone()));
                ended.push(id);
            } else if self.view.is_writable(shard) {
                let (key, value) = (Key::Shard(ShardId::clone(shard)), encode(&next));
                let put = Change::Put {
                    key: key.to_string(),
                    value: Arc::clone(&value),
                    lease: None,
                };
                steps.push(Step::new(&key, state.revision, put));
                sent.push((
                    id,
                    Entry {
                        key: key.to_string(),
                        value: Some(value),
                        revision: state.revision,
                    },
                ));
                if steps.len() == MAX_STEPS {
                    break;
                }
            }
        }
        for id in &ended {
            self.proposals.remove(id);
        }
        self.proposals.sent = sent;
        self.write(Task::Propose, steps);
    }

    pub(super) fn on_proposals_written(
        &mut self,
        results: Vec<Result<(), Entry>>,
        revision: Revision,
    ) {
        if results.len() < MAX_STEPS {
            self.pause(Task::Propose, LINGER);
        }
        for ((id, sent), result) in std::mem::take(&mut self.proposals.sent)
            .into_iter()
            .zip(results)
        {
            let compared = sent.revision;
            let stored = result.err().unwrap_or(Entry { revision, ..sent });
            if stored.value.is_some() && stored.revision < compared {
                return self.went_back();
            }
            match stored.value.as_deref().map(decode::<ShardState>) {
                Some(Ok(state)) if state.generation == id.generation => {
                    if state.writer == self.writer(&id) {
                        self.proposals.remove(&id);
                        self.outputs.push_back(Output::Stored(id.clone()));
                    }
                }
                Some(Err(_)) => {}
                // The shard was reassigned or deleted, so the proposal is obsolete. Do not put the new shard state in
                // the view: it may refer to keys, such as a new broker's, that the etcd watch has yet to deliver.
                Some(Ok(_)) | None => {
                    self.proposals.remove(&id);
                    continue;
                }
            }
            // Update the view without waiting for the watch, so that the next proposal can be sent at once.
            if self.is_current()
                && self
                    .view
                    .shards
                    .get(&id.shard)
                    .is_some_and(|state| state.generation == id.generation)
            {
                self.apply(&stored);
            }
        }
    }
}
