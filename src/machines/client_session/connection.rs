//! Decides when a client connection must close: it has not authenticated in time, or the broker is stopping.
//!
//! Invariants: an authenticated connection is never closed for being idle. During a shutdown, a connection closes only
//! when no answer is outstanding or the deadline has passed.

use std::time::Duration;

use crate::MonoTime;

felix_uring_protocol::named_enum! {
    /// Why the broker closes a client's connection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum ConnectionClose {
        /// The broker is shutting down: code 0.
        ShuttingDown = "shutting down",
        /// None of the connection's QUIC streams authenticated in time: code 1.
        AuthenticationTimeout = "authentication timeout",
    }
    /// The reason in the close frame.
    pub const fn reason;
}

impl ConnectionClose {
    /// The application close code.
    pub const fn code(self) -> u32 {
        match self {
            Self::ShuttingDown => 0,
            Self::AuthenticationTimeout => 1,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Anonymous { deadline: MonoTime },
    Authenticated,
    Draining { deadline: MonoTime },
    Closed,
}

/// Tracks whether one client connection has authenticated, and by when it must close.
#[derive(Debug)]
pub struct ConnectionSession {
    state: State,
}

impl ConnectionSession {
    /// A new connection. One of its streams must authenticate within `timeout`.
    pub fn new(now: MonoTime, timeout: Duration) -> Self {
        Self {
            state: State::Anonymous {
                deadline: now + timeout,
            },
        }
    }

    /// Whether one of the connection's streams has authenticated, and its shutdown has not begun.
    pub fn is_authenticated(&self) -> bool {
        self.state == State::Authenticated
    }

    /// Whether no stream of the connection has authenticated yet.
    pub fn is_stranger(&self) -> bool {
        matches!(self.state, State::Anonymous { .. })
    }

    /// Records that one of the connection's QUIC streams has presented a valid token.
    pub fn on_authenticated(&mut self) {
        match self.state {
            State::Anonymous { .. } => self.state = State::Authenticated,
            State::Authenticated | State::Draining { .. } | State::Closed => {}
        }
    }

    /// The broker is stopping: the connection closes within `patience`. The caller must also call `begin_drain` on the
    /// state machine of each of the connection's QUIC streams.
    pub fn begin_drain(&mut self, now: MonoTime, patience: Duration) {
        if self.is_stranger() || self.is_authenticated() {
            let deadline = now + patience;
            self.state = State::Draining { deadline };
        }
    }

    /// The time by which [`Self::poll_close`] must be called again.
    pub fn deadline(&self) -> Option<MonoTime> {
        match self.state {
            State::Anonymous { deadline } | State::Draining { deadline } => Some(deadline),
            State::Authenticated | State::Closed => None,
        }
    }

    /// Returns the reason, once, when the connection must close. `owed` counts the undelivered answers of all its
    /// streams.
    pub fn poll_close(&mut self, now: MonoTime, owed: usize) -> Option<ConnectionClose> {
        let close = match self.state {
            State::Anonymous { deadline } if now >= deadline => {
                ConnectionClose::AuthenticationTimeout
            }
            State::Draining { deadline } if owed == 0 || now >= deadline => {
                ConnectionClose::ShuttingDown
            }
            State::Anonymous { .. }
            | State::Authenticated
            | State::Draining { .. }
            | State::Closed => return None,
        };
        self.state = State::Closed;
        Some(close)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN: Duration = Duration::from_secs(10);

    fn at(s: u64) -> MonoTime {
        MonoTime::ZERO + Duration::from_secs(s)
    }

    #[test]
    fn a_connection_that_never_authenticates_is_closed_once() {
        let mut session = ConnectionSession::new(at(0), TEN);
        assert_eq!(session.poll_close(at(9), 0), None);
        let close = session.poll_close(at(10), 3);
        assert_eq!(close, Some(ConnectionClose::AuthenticationTimeout));
        assert_eq!(session.poll_close(at(11), 0), None);
        let close = ConnectionClose::AuthenticationTimeout;
        assert_eq!(
            (close.code(), close.reason()),
            (1, "authentication timeout")
        );
    }

    #[test]
    fn a_quiet_authenticated_connection_stays() {
        let mut session = ConnectionSession::new(at(0), TEN);
        assert!(session.is_stranger());
        session.on_authenticated();
        assert!(!session.is_stranger());
        assert_eq!(session.deadline(), None);
        assert_eq!(session.poll_close(at(1_000_000), 0), None);
    }

    #[test]
    fn draining_waits_for_what_is_owed_but_not_for_ever() {
        for (now, owed, closes) in [(1, 0, true), (1, 1, false), (9, 1, false), (10, 1, true)] {
            let mut session = ConnectionSession::new(at(0), TEN);
            session.on_authenticated();
            session.begin_drain(at(0), TEN);
            session.on_authenticated();
            let close = session.poll_close(at(now), owed);
            assert_eq!(close.is_some(), closes, "{now} {owed}");
            assert!(close.is_none_or(|c| c.code() == 0));
        }
    }
}
