//! Reports of failed checks, and the conversion of their panics into a result.
//!
//! A check panics with a text that begins with the number of its invariant, so in a test it fails like any assertion.
//! `docs/internals/invariants.md` lists the numbers.

use std::any::Any;
use std::fmt;
use std::panic::{UnwindSafe, catch_unwind};

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's number; `None` for a panic that did not come from a check.
    pub invariant: Option<u8>,
    /// The panic message, without the invariant's number.
    pub seen: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.invariant {
            Some(number) => write!(f, "I{number}: {}", self.seen),
            None => write!(f, "panic: {}", self.seen),
        }
    }
}

/// Like `assert!`, but begins the panic message with the number of an invariant.
macro_rules! holds {
    ($invariant:expr, $condition:expr, $($seen:tt)+) => {
        if !$condition {
            $crate::sim::violation::broken($invariant, format_args!($($seen)+));
        }
    };
}
pub(crate) use holds;

/// Panics with an invariant's number and what was seen.
///
/// # Panics
/// Always.
#[track_caller]
pub fn broken(invariant: u8, seen: fmt::Arguments<'_>) -> ! {
    panic!("I{invariant}: {seen}")
}

/// Runs `run` until it ends or a check fails.
///
/// # Errors
/// With the first violation.
pub fn caught<T>(run: impl FnOnce() -> T + UnwindSafe) -> Result<T, Violation> {
    catch_unwind(run).map_err(|panic| of_panic(panic.as_ref()))
}

fn of_panic(panic: &(dyn Any + Send)) -> Violation {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&'static str>().copied());
    let text = text.unwrap_or("without a message");
    let numbered = text.strip_prefix('I').and_then(|rest| {
        let (number, seen) = rest.split_once(": ")?;
        Some((number.parse().ok()?, seen))
    });
    let (invariant, seen) = match numbered {
        Some((number, seen)) => (Some(number), seen),
        None => (None, text),
    };
    Violation {
        invariant,
        seen: seen.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_check_is_told_from_any_other_panic() {
        let told = |run: fn()| caught(run).map_err(|violation| violation.to_string());
        assert_eq!(told(|| ()), Ok(()));
        assert_eq!(
            told(|| holds!(5, 1 + 1 == 3, "{} seen: here", 2)),
            Err("I5: 2 seen: here".to_owned())
        );
        assert_eq!(
            told(|| panic!("In: between")),
            Err("panic: In: between".to_owned())
        );
    }
}
