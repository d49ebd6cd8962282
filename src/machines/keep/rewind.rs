//! Decides whether a group may go back while a follower has not said where its log begins.
//!
//! An earlier leader may have deleted records just before it failed, which its successor still has. Retention deletes
//! only what lies beyond its limits, so the newer half of each limit is on every replica. The other half allows for
//! replicas that store the same records in more bytes, and for a deposed leader that goes on trimming for a while.

use crate::agreement::Limits;

/// Whether every replica has the records that a group is to get again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rewind {
    Safe,
    /// Retention may have deleted the first of them on the follower.
    Doubtful,
    /// Ask again with the age of the first record.
    NeedsAge,
}

impl Rewind {
    /// `stored_bytes` is what those records take on the disk, and `age_us` is the age of the first one.
    pub fn judge(limits: Limits, stored_bytes: u64, age_us: Option<u64>) -> Self {
        let half = |limit: Option<u64>| limit.filter(|limit| *limit > 0).map(|limit| limit / 2);
        if half(limits.bytes).is_some_and(|half| stored_bytes >= half) {
            return Self::Doubtful;
        }
        match (half(limits.age_us), age_us) {
            (Some(_), None) => Self::NeedsAge,
            (Some(half), Some(age_us)) if age_us >= half => Self::Doubtful,
            (Some(_), Some(_)) | (None, _) => Self::Safe,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newer_half_of_each_limit_is_safe() {
        for (bytes, age_us, record_age_us, expected) in [
            (0, 0, None, Rewind::Safe),
            (1002, 0, None, Rewind::Safe),
            (1000, 0, None, Rewind::Doubtful),
            (1000, 60, Some(0), Rewind::Doubtful),
            (0, 60, None, Rewind::NeedsAge),
            (0, 60, Some(29), Rewind::Safe),
            (0, 60, Some(30), Rewind::Doubtful),
        ] {
            let limits = Limits {
                bytes: Some(bytes),
                age_us: Some(age_us),
            };
            assert_eq!(
                Rewind::judge(limits, 500, record_age_us),
                expected,
                "{limits:?}"
            );
        }
    }
}
