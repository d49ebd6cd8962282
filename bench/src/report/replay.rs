//! The part of a report that `--replay` adds.

use serde::Serialize;

use crate::meter::Spread;

/// The effect of a replay on the publishers.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Replay {
    /// The publish rate of each round with a replay, divided by the mean rate of the rounds before and after it.
    publish_ratio: Spread,
    /// Payload that the subscribers received, in 10^6 bytes a second.
    pub replay_mb_per_s: Spread,
}

impl Replay {
    /// `rates` are the publish rates of all rounds, and `replayed` the subscribers' MB/s in the rounds with a replay.
    /// `None` with fewer than three rounds.
    pub(crate) fn of(rates: &[f64], replayed: &[f64]) -> Option<Self> {
        let ratios = rates.windows(3).step_by(2);
        let ratios = ratios.map(|it| 2.0 * it[1] / (it[0] + it[2]));
        (rates.len() >= 3 && !replayed.is_empty()).then(|| Self {
            publish_ratio: Spread::of(ratios),
            replay_mb_per_s: Spread::of(replayed.iter().copied()),
        })
    }
}

impl std::fmt::Display for Replay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (rate, ratio) = (self.replay_mb_per_s.median, self.publish_ratio.text(2));
        write!(f, "{rate:.1} MB/s; publishers keep {ratio} of their rate")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_with_a_replay_is_set_against_its_neighbours() {
        let replay = Replay::of(&[90.0, 50.0, 110.0, 80.0, 90.0], &[1.0, 3.0]).unwrap();
        let Spread { min, max, .. } = replay.publish_ratio;
        assert_eq!((min, max), (0.5, 0.8));
        assert!(Replay::of(&[90.0, 50.0], &[1.0]).is_none());
    }
}
