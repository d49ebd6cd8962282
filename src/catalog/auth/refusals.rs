//! The log of refused tokens, which no client can flood.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Denial;

const PERIOD: Duration = Duration::from_secs(10);
/// Lines of one core in a period.
const MAX_LINES: usize = 10;
/// Names that a client chose are cut to this length in the log.
const MAX_NAME_CHARS: usize = 128;

/// Logs each pair of tenant and reason once a period, so that one client's retries do not hide another's refusal.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct RefusalLog {
    period_ends: Option<Instant>,
    logged: Vec<(String, Denial)>,
    not_logged: u64,
}

/// Who was refused. The subject is known only if the token is genuine.
#[doc(hidden)]
pub struct Refused<'a> {
    pub remote: SocketAddr,
    pub tenant: &'a str,
    pub subject: Option<&'a str>,
}

fn shortened(name: &str) -> &str {
    let end = name.char_indices().nth(MAX_NAME_CHARS);
    end.map_or(name, |(at, _)| &name[..at])
}

impl RefusalLog {
    #[doc(hidden)]
    pub fn log(&mut self, now: Instant, event: &str, who: Refused<'_>, denial: Denial) {
        let tenant = shortened(who.tenant);
        if let Some(not_logged) = self.admit(now, tenant, denial) {
            let (subject, reason) = (who.subject.map(shortened), denial.reason());
            tracing::info!(remote = %who.remote, tenant, subject, reason, not_logged, "{event}");
        }
    }

    /// If a line is due: how many were left out since the last one.
    fn admit(&mut self, now: Instant, tenant: &str, denial: Denial) -> Option<u64> {
        if self.period_ends.is_none_or(|end| now >= end) {
            self.period_ends = Some(now + PERIOD);
            self.logged.clear();
        }
        let is_repeated = self
            .logged
            .iter()
            .any(|it| it.0 == tenant && it.1 == denial);
        if is_repeated || self.logged.len() >= MAX_LINES {
            self.not_logged += 1;
            return None;
        }
        self.logged.push((tenant.to_owned(), denial));
        Some(std::mem::take(&mut self.not_logged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_and_floods_are_counted_in_the_next_line() {
        let (mut log, now) = (RefusalLog::default(), Instant::now());
        assert_eq!(log.admit(now, "a", Denial::Revoked), Some(0));
        assert_eq!(log.admit(now, "a", Denial::Revoked), None);
        assert_eq!(log.admit(now, "a", Denial::Suspended), Some(1));
        let flood = (0..100).filter_map(|n| log.admit(now, &n.to_string(), Denial::Revoked));
        assert_eq!(flood.count(), MAX_LINES - 2);
        assert_eq!(log.admit(now + PERIOD, "a", Denial::Revoked), Some(92));
    }
}
