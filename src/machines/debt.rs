//! Tells a debt of disk space that keeps growing from one that is being paid.

use std::time::Duration;

use super::MonoTime;

/// A debt rises and falls by a few segments all the time.
const MARGIN_BYTES: u64 = 256 << 20;
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct DebtWatch {
    /// The least and the most that was owed since the debt last fell by the margin, or to nothing.
    low_bytes: u64,
    high_bytes: u64,
    /// Since when the debt has been more than the margin above `low_bytes`.
    since: Option<MonoTime>,
}

impl DebtWatch {
    /// Takes the debt at `now`, and returns whether it has grown and stayed up.
    pub fn is_growing(&mut self, now: MonoTime, owed_bytes: u64) -> bool {
        if owed_bytes <= self.low_bytes || owed_bytes + MARGIN_BYTES < self.high_bytes {
            (self.low_bytes, self.high_bytes) = (owed_bytes, owed_bytes);
        }
        self.high_bytes = self.high_bytes.max(owed_bytes);
        let has_grown = owed_bytes > self.low_bytes + MARGIN_BYTES;
        self.since = has_grown.then(|| self.since.unwrap_or(now));
        self.since.is_some_and(|since| now >= since + PATIENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds of ten minutes in which a debt, given in MiB by the second, counts as growing.
    fn growing(owed: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut watch = DebtWatch::default();
        let at = |second| MonoTime::ZERO + Duration::from_secs(second);
        Vec::from_iter((0..600).filter(|it| watch.is_growing(at(*it), owed(*it) << 20)))
    }

    #[test]
    fn only_a_debt_that_is_not_being_paid_counts() {
        assert_eq!(growing(|it| 2 * it + it % 2 * 64).len(), 600 - 159);
        assert_eq!(growing(|it| it % 5 * 100), [0; 0]);
        assert_eq!(growing(|it| it.min(1) * (100_000 - 20 * it)), [0; 0]);
        let paid_late = growing(|it| if (1..100).contains(&it) { 1000 } else { 0 });
        assert_eq!(paid_late, Vec::from_iter(31..100));
    }
}
