//! Detects a peer that has stopped answering. It counts missed pings instead of elapsed time, so that a pause of this
//! process is not blamed on the peer.

/// Pings in a row without an answer after which a peer is silent.
pub const PINGS_TO_SILENCE: u32 = 5;

#[derive(Debug, Default)]
pub struct Heartbeat {
    answers: Option<u64>,
    missed: u32,
}

impl Heartbeat {
    /// Counts one ping, as missed unless `answers` has changed. `answers` is the connection's running total of QUIC
    /// acknowledgements, `None` without a connection. Returns whether `is_silent` has changed.
    pub fn on_ping(&mut self, answers: Option<u64>) -> bool {
        let was_silent = self.is_silent();
        let has_answered = answers.is_some() && answers != self.answers;
        self.missed = if has_answered {
            0
        } else {
            self.missed.saturating_add(1)
        };
        self.answers = answers;
        was_silent != self.is_silent()
    }

    pub fn is_silent(&self) -> bool {
        self.missed >= PINGS_TO_SILENCE
    }

    /// Whether to dial a silent peer again: true once every [`PINGS_TO_SILENCE`] missed pings.
    pub fn is_redial_due(&self) -> bool {
        self.is_silent() && self.missed.is_multiple_of(PINGS_TO_SILENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_silent_from_the_fifth_missed_ping_to_its_next_answer() {
        let mut heartbeat = Heartbeat::default();
        let answers = [
            Some(7),
            Some(7),
            Some(8),
            Some(8),
            Some(8),
            None,
            None,
            None,
            None,
            Some(1),
        ];
        let changes: Vec<_> = (0..10)
            .filter(|&at| heartbeat.on_ping(answers[at]))
            .collect();
        assert_eq!(changes, [7, 9]);
        assert!(!heartbeat.is_silent());
    }
}
