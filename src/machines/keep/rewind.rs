//! Decides how far a group may go back while a follower has not said where its log begins.
//!
//! An earlier leader may have deleted records just before it failed, which its successor still has. Retention deletes
//! only what lies beyond its limits, so the newer half of each limit is on every replica. The other half allows for
//! replicas that store the same records in more bytes, and for a deposed leader that goes on trimming for a while.

use crate::agreement::Limits;

/// The part of a log that retention has left to every replica, counted back from its newest record. `None` is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retained {
    pub bytes: Option<u64>,
    pub age_us: Option<u64>,
}

impl Retained {
    pub fn under(limits: Limits) -> Self {
        let half = |limit: Option<u64>| limit.filter(|limit| *limit > 0).map(|limit| limit / 2);
        Self {
            bytes: half(limits.bytes),
            age_us: half(limits.age_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newer_half_of_a_limit_is_retained_and_zero_is_no_limit() {
        let retained = Retained::under(Limits {
            bytes: Some(0),
            age_us: Some(60),
        });
        assert_eq!(retained.bytes, None);
        assert_eq!(retained.age_us, Some(30));
    }
}
