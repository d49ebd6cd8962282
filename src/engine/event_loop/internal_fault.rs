//! The one way to report that an assumption of this broker is broken. The simulator fails a run in which one is counted.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::Display;
use std::panic::Location;

use crate::metrics::CoreMetrics;

thread_local! {
    /// How often each caller has reported a fault on this core.
    static REPORTS: RefCell<HashMap<&'static Location<'static>, u64>> = RefCell::default();
}

/// Counts a fault, and logs it with the caller's place in the source. The caller must still answer its request.
///
/// A client may be able to repeat what causes it, so only a caller's 1st, 2nd, 4th, 8th and so on is logged.
#[cold]
#[track_caller]
pub(crate) fn internal_fault(metrics: &CoreMetrics, what: impl Display) {
    metrics.internal_faults.inc();
    let at = Location::caller();
    let times = REPORTS.with_borrow_mut(|reports| {
        let times = reports.entry(at).or_default();
        *times += 1;
        *times
    });
    if times.is_power_of_two() {
        tracing::error!(%at, times, "a bug of this broker, please report it: {what}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_is_counted_and_each_caller_is_told_apart() {
        let metrics = CoreMetrics::default();
        for _ in 0..5 {
            internal_fault(&metrics, "one");
        }
        internal_fault(&metrics, "another");
        assert_eq!(metrics.internal_faults.get(), 6);
        let mut reports = REPORTS.with_borrow(|it| Vec::from_iter(it.clone()));
        reports.sort();
        assert_eq!([reports[0].1, reports[1].1], [5, 1]);
        assert_eq!(reports[0].0.file(), file!());
    }
}
