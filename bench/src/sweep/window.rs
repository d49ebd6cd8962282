//! Finds how many batches a sweep must keep in flight. With too few it would measure its own window.

use felix_uring_protocol::exit::CommandError;

use crate::report::{Bottleneck, RunReport};
use crate::units::count;

/// A wider window is kept only if it raises the rate by this factor, since it also raises the latency.
const LEAST_GAIN: f64 = 1.15;
const MOST_IN_FLIGHT: u32 = 4096;

/// What a run with one window has shown.
#[derive(Default)]
pub(super) struct Trial {
    records_per_s: f64,
    /// The limit that the run reached, if no wider window lifts it.
    limit: Option<String>,
    /// The run offered a fixed rate, and that rate was served.
    is_served: bool,
}

impl From<RunReport> for Trial {
    fn from(run: RunReport) -> Self {
        let bottleneck = run.bottleneck.as_ref();
        Self {
            records_per_s: run.result.records_per_s,
            limit: bottleneck
                .filter(|found| !found.may_yield_to_more_in_flight())
                .map(Bottleneck::verdict),
            is_served: bottleneck.is_some_and(Bottleneck::is_served),
        }
    }
}

impl Trial {
    /// Why no window wider than this trial's `in_flight` is tried.
    fn reason_to_stop(&self, in_flight: u32) -> Option<String> {
        if self.is_served {
            Some("the highest rate is served".into())
        } else if let Some(limit) = &self.limit {
            Some(format!("the limit is {limit}"))
        } else if in_flight >= MOST_IN_FLIGHT {
            Some("a sweep tries no more by itself".into())
        } else {
            None
        }
    }
}

/// The result of [`widen`].
pub(super) struct Window {
    /// The last number of batches in flight that gained enough.
    pub in_flight: u32,
    /// A wider window was tried, and gained too little. False if the search ended at `in_flight` for another reason.
    pub is_wide_enough: bool,
}

/// Doubles `in_flight` until a run serves its rate or reaches a limit that no window lifts, or until two doublings in
/// a row gain too little.
pub(super) fn widen(
    mut in_flight: u32,
    mut run: impl FnMut(u32) -> Result<Trial, CommandError>,
) -> Result<Window, CommandError> {
    let mut trial = run(in_flight)?;
    let mut best_per_s = trial.records_per_s;
    let mut tried = in_flight;
    eprintln!("--in-flight {tried}: {} records/s", count(best_per_s));
    // One slow commit can hide the gain of a doubling, so the search looks one doubling further.
    while tried < 4 * in_flight {
        if let Some(reason) = trial.reason_to_stop(tried) {
            eprintln!("not widening beyond --in-flight {tried}: {reason}");
            break;
        }
        tried *= 2;
        trial = run(tried)?;
        let rate = count(trial.records_per_s);
        if trial.is_served || trial.records_per_s > LEAST_GAIN * best_per_s {
            in_flight = tried;
            best_per_s = trial.records_per_s;
            eprintln!("widened to --in-flight {tried}: {rate} records/s");
        } else {
            eprintln!("--in-flight {tried} gains too little over {in_flight}: {rate} records/s");
        }
    }
    Ok(Window {
        in_flight,
        is_wide_enough: tried > in_flight,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window for a cluster whose rate grows with it up to `enough`, and which then does or does not show a limit.
    fn widened(enough: u32, shows_limit: bool) -> (Window, usize) {
        let mut runs = 0;
        let run = |in_flight: u32| {
            runs += 1;
            Ok(Trial {
                records_per_s: f64::from(in_flight.min(enough)),
                limit: (shows_limit && in_flight >= enough).then(|| "the disk".into()),
                ..Trial::default()
            })
        };
        (widen(64, run).unwrap(), runs)
    }

    #[test]
    fn the_window_grows_while_it_is_the_limit() {
        let found = |enough, shows_limit| {
            let (window, runs) = widened(enough, shows_limit);
            (window.in_flight, runs)
        };
        assert_eq!(found(64, true), (64, 1));
        assert_eq!(found(500, true), (512, 4));
        assert_eq!(found(270, false), (256, 5));
        assert_eq!(found(u32::MAX, false).0, MOST_IN_FLIGHT);
    }

    #[test]
    fn a_window_is_wide_enough_only_if_a_wider_one_was_tried() {
        let is_wide_enough = |enough, shows_limit| widened(enough, shows_limit).0.is_wide_enough;
        assert!(is_wide_enough(270, false));
        assert!(!is_wide_enough(64, true), "a limit in the first run");
        assert!(!is_wide_enough(500, true), "a limit after a gain");
        assert!(!is_wide_enough(u32::MAX, false), "the widest still gained");
    }

    #[test]
    fn the_first_window_that_serves_a_rate_is_kept_however_little_it_gains() {
        let run = |in_flight: u32| {
            assert!(in_flight <= 128, "the rate was served already");
            let is_served = in_flight == 128;
            Ok(Trial {
                records_per_s: if is_served { 100.0 } else { 90.0 },
                limit: None,
                is_served,
            })
        };
        assert_eq!(widen(64, run).unwrap().in_flight, 128);
    }

    #[test]
    fn one_doubling_without_gain_does_not_end_the_search() {
        let run = |in_flight: u32| {
            Ok(Trial {
                records_per_s: match in_flight {
                    64 => 100.0,
                    128 => 105.0,
                    256 => 130.0,
                    _ => 170.0,
                },
                limit: (in_flight >= 512).then(|| "the disk".into()),
                ..Trial::default()
            })
        };
        assert_eq!(widen(64, run).unwrap().in_flight, 512);
    }
}
