//! Requests on the replication streams, whose timeout leaves out their time on the network.

use crate::peer::REPLICATION_SLOT;

use super::*;

const MARKER: u32 = u32::MAX;
const TIMEOUT: Duration = Duration::from_secs(5);
const TIMED_OUT: SendResult<Reply> = SendResult::Unknown(UnknownCause::Timeout);

impl Pair {
    fn with_markers() -> Self {
        let mut pair = Self::new(LinkLimits::default());
        pair.link = pair.link.with_markers(MARKER);
        pair.bring_up();
        pair
    }

    fn replicate(&mut self, stream: StreamSlot) -> u32 {
        self.request_on(Some(stream), 8 << 20, Family::ReplicateRecords)
    }

    fn markers(&self) -> Vec<StreamSlot> {
        let markers = self.transmits.iter().filter(|sent| sent.0 == MARKER);
        markers.map(|sent| sent.1).collect()
    }

    fn answer_to(&mut self, token: u32, answer: Answer<Reply>) {
        let sent = self.sent.iter().find(|sent| sent.0 == token);
        self.answer(sent.expect("in flight").1, answer);
    }

    fn wait_timeouts(&mut self, count: u32) {
        (0..count).for_each(|_| self.wait(TIMEOUT));
    }
}

#[test]
fn a_slow_request_and_those_behind_it_wait_for_one_marker() {
    let mut pair = Pair::with_markers();
    let slow = pair.replicate(REPLICATION_SLOT);
    pair.wait_timeouts(3);
    let behind = pair.replicate(REPLICATION_SLOT);
    pair.wait_timeouts(9);
    assert_eq!(pair.markers(), [REPLICATION_SLOT]);
    for token in [slow, MARKER, behind] {
        pair.answer_to(token, Answer::ReplicateOk(1));
        assert_eq!(pair.result(token), Some(&SendResult::Ok(1)));
    }
    assert_eq!((pair.link.held_bytes(), pair.link.in_flight()), (0, 0));
}

#[test]
fn the_peer_has_one_timeout_from_its_answer_to_the_marker() {
    let mut pair = Pair::with_markers();
    let token = pair.replicate(REPLICATION_SLOT);
    pair.wait(TIMEOUT);
    let later = pair.replicate(REPLICATION_SLOT);
    pair.wait(TIMEOUT / 2);
    // As from a peer that does not know the marker's kind.
    pair.answer_to(MARKER, refused(PeerCode::UnsupportedKind));
    pair.wait(TIMEOUT - Duration::from_millis(1));
    assert_eq!(pair.result(token), None);
    pair.wait(Duration::from_millis(1));
    assert_eq!(pair.result(token), Some(&TIMED_OUT));
    assert_eq!(pair.result(later), None, "it was sent after that marker");
    assert_eq!(pair.markers().len(), 2);
}

#[test]
fn a_marker_delays_no_timeout_on_another_stream() {
    let mut pair = Pair::with_markers();
    let other_stream = StreamSlot(REPLICATION_SLOT.0 + 1);
    let answered_first = pair.replicate(other_stream);
    let slow = pair.replicate(REPLICATION_SLOT);
    let forward = pair.request();
    pair.wait(TIMEOUT);
    assert_eq!(pair.result(forward), Some(&TIMED_OUT));
    assert_eq!(pair.markers(), [other_stream, REPLICATION_SLOT]);
    pair.answer_to(MARKER, Answer::ReplicateOk(0));
    pair.wait(TIMEOUT);
    assert_eq!(pair.result(answered_first), Some(&TIMED_OUT));
    assert_eq!(pair.result(slow), None);
}

#[test]
fn a_peer_that_reads_nothing_is_not_awaited_for_ever() {
    let mut pair = Pair::with_markers();
    let token = pair.replicate(REPLICATION_SLOT);
    pair.wait_timeouts(60);
    assert_eq!(pair.result(token), None);
    pair.wait_timeouts(2);
    assert_eq!(pair.result(token), Some(&TIMED_OUT));
    assert_eq!(pair.link.in_flight(), 0);
}
