//! Handles a consumer group's acks, of one record or of many.

use super::admin::AfterWrite;
use super::machine::{DeliveryState, Group};
use super::settle::EntryWrite;
use super::{GroupAction, GroupRefusal, GroupReply};

/// A request that acknowledges many records. Each of its acks ends in [`Group::answer`], as a single one does.
#[derive(Debug)]
pub(super) struct AckBatch {
    unanswered: usize,
    /// The offsets whose claims had ended, or why an ack was not stored.
    result: Result<Vec<u64>, GroupRefusal>,
}

impl Group {
    pub(super) fn on_ack(&mut self, ticket: u64, offset: u64) {
        match self.check_ack(offset) {
            Ok(()) => self.apply_ack(ticket, offset),
            Err(refusal) => self.answer(ticket, Err(refusal)),
        }
    }

    pub(super) fn on_ack_all(&mut self, ticket: u64, mut offsets: Vec<u64>) {
        offsets.sort_unstable();
        offsets.dedup();
        // A refused request must change nothing, so this comes before the first ack.
        let is_busy = |offset: &u64| self.check_ack(*offset) == Err(GroupRefusal::Busy);
        if !self.entry_writes.is_empty() && offsets.iter().any(is_busy) {
            return self.answer(ticket, Err(GroupRefusal::Busy));
        }
        let batch = AckBatch {
            // One more for the request itself, so that it is not answered before its last ack.
            unanswered: offsets.len() + 1,
            result: Ok(Vec::new()),
        };
        self.ack_batches.insert(ticket, batch);
        self.cursor.is_held = true;
        for offset in offsets {
            if self.check_ack(offset).is_ok() {
                self.apply_ack(ticket, offset);
            } else if let Some(batch) = self.ack_batches.get_mut(&ticket) {
                batch.unanswered -= 1;
                if let Ok(refused) = &mut batch.result {
                    refused.push(offset);
                }
            }
        }
        self.cursor.is_held = false;
        if !self.cursor.waiting.is_empty() {
            self.write_cursor();
        }
        self.answer(ticket, Ok(GroupReply::Settled));
    }

    /// Answers a request, or counts one of its acks if it has many.
    pub(super) fn answer(&mut self, ticket: u64, mut result: Result<GroupReply, GroupRefusal>) {
        if let Some(batch) = self.ack_batches.get_mut(&ticket) {
            batch.unanswered -= 1;
            if let Err(refusal) = result {
                batch.result = Err(refusal);
            }
            if batch.unanswered > 0 {
                return;
            }
            let whole = std::mem::replace(&mut batch.result, Ok(Vec::new()));
            self.ack_batches.remove(&ticket);
            result = whole.map(|refused| GroupReply::Acked { refused });
        }
        self.actions
            .push_back(GroupAction::Answer { ticket, result });
    }

    /// An ack of a finished record passes, because its first answer may have been lost.
    fn check_ack(&self, offset: u64) -> Result<(), GroupRefusal> {
        if self.is_past_tail(offset) {
            return Err(GroupRefusal::PastTail);
        }
        let Some(delivery) = self.delivery(offset) else {
            if self.is_new(offset) {
                return Err(GroupRefusal::NotHandedOut);
            }
            return Ok(());
        };
        if self.is_taken_back(offset) && delivery.was_claimed {
            // A late ack counts if it keeps the order, so that a member which is slower than its claims makes progress.
            if self.follows_unfinished(offset) {
                return Err(GroupRefusal::ClaimGone);
            }
        } else if delivery.told() == 0 {
            return Err(GroupRefusal::NotHandedOut);
        }
        if matches!(delivery.state, DeliveryState::Writing) {
            return Err(GroupRefusal::Busy);
        }
        Ok(())
    }

    fn apply_ack(&mut self, ticket: u64, offset: u64) {
        if self.redriven.contains_key(&offset) {
            self.set_state(offset, DeliveryState::Writing);
            let write = EntryWrite::Finish {
                waiter: ticket,
                is_skip: false,
            };
            return self.write_entry(offset, write);
        }
        if !self.open.contains_key(&offset) {
            return self.confirm_finished(ticket, offset);
        }
        self.drop_delivery(offset);
        if self.lowest_open() > self.position && !self.defers_acks {
            self.cursor.waiting.push((ticket, AfterWrite::Settled));
            return self.advance();
        }
        self.note_finished(offset);
        self.position = self.position.max(self.lowest_open());
        self.answer(ticket, Ok(GroupReply::Settled));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Failure;
    use crate::group::GroupOp;
    use crate::group::tests::Rig;

    fn actions(rig: &mut Rig) -> Vec<GroupAction> {
        Vec::from_iter(std::iter::from_fn(|| rig.group.poll_action()))
    }

    #[test]
    fn many_acks_take_one_write_and_are_answered_when_it_has_ended() {
        for written in [Ok(()), Err(Failure::StorageFailed)] {
            let mut rig = Rig::new(10);
            rig.poll(5);
            let acks = GroupOp::AckAll(vec![4, 0, 7, 1, 2, 1, 99]);
            rig.group.on_request(rig.now, 1, acks);
            let position = Some(3);
            assert_eq!(actions(&mut rig), [GroupAction::WriteCursor { position }]);
            rig.group.on_cursor_written(rig.now, written.clone());
            let refused = vec![7, 99];
            let result = written.map(|()| GroupReply::Acked { refused });
            let result = result.map_err(GroupRefusal::Log);
            assert_eq!(
                actions(&mut rig),
                [GroupAction::Answer { ticket: 1, result }]
            );
            assert!(rig.group.ack_batches.is_empty());
            assert_eq!(rig.group.describe().in_flight, 1);
        }
    }

    #[test]
    fn no_ack_counts_while_one_of_the_records_is_becoming_a_dead_letter() {
        let mut rig = Rig::new(3);
        rig.poll(3);
        let bury = GroupOp::DeadLetter { offset: 2 };
        rig.group.on_request(rig.now, 1, bury);
        actions(&mut rig);
        let acks = GroupOp::AckAll(vec![0, 1, 2]);
        rig.group.on_request(rig.now, 2, acks);
        let result = Err(GroupRefusal::Busy);
        assert_eq!(
            actions(&mut rig),
            [GroupAction::Answer { ticket: 2, result }]
        );
        assert!(rig.group.is_claimed(0));
    }

    #[test]
    fn the_ack_of_a_redriven_record_holds_the_answer_until_its_entry_is_deleted() {
        let mut rig = Rig::new(2);
        rig.poll(2);
        rig.ask(GroupOp::DeadLetter { offset: 0 });
        rig.ask(GroupOp::Redrive { offset: 0 });
        rig.poll(1);
        let reply = rig.ask(GroupOp::AckAll(vec![0, 1]));
        assert_eq!(reply, GroupReply::Acked { refused: vec![] });
        assert!(rig.letters.is_empty());
        rig.restart();
        assert_eq!(rig.poll(2), []);
    }
}
