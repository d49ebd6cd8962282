//! Fault injection: lets tests of the whole broker make a device misbehave.
//!
//! The storage applies faults where it calls the kernel. Without a `FaultPlan` that costs one branch per call.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Which operation a fault is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultOp {
    /// Writes of commit groups.
    Write,
    /// Flushes. With O_DSYNC, each write of a commit group counts as a flush.
    Flush,
    /// Reads of records from the disk.
    Read,
    /// Syncs of files that are made into segments.
    SyncSpare,
    /// Syncs of the directory of a core's log.
    SyncDirectory,
    /// Syncs of rewritten segments, before they replace the old file.
    SyncRewritten,
    /// Submissions of queued operations to the io_uring.
    Submit,
    /// Opening a segment for reading.
    Open,
}

/// Number of kinds of operations.
const KINDS: usize = 8;

/// What an injected fault does to an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultEffect {
    /// The operation is not carried out, and fails with this errno.
    Error(i32),
    /// A short write: at most this many bytes are written and reported.
    Short(usize),
    /// The result is delayed by this many milliseconds.
    DelayMs(u64),
}

/// A fault to inject into `count` consecutive operations of one kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRule {
    /// The kind of operation that the rule applies to.
    pub op: FaultOp,
    /// The first operation of this kind that the rule applies to, counted from 1.
    pub nth: u64,
    /// How many consecutive operations the rule applies to.
    pub count: u64,
    /// What the fault does to each of those operations.
    pub effect: FaultEffect,
}

/// Faults to inject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultPlan {
    /// Rules; the first that matches applies.
    pub rules: Vec<FaultRule>,
}

/// A `FaultPlan`, with the number of operations of each kind so far.
#[derive(Debug, Default)]
pub(crate) struct FaultState {
    plan: FaultPlan,
    /// Operations so far, by kind.
    counts: [u64; KINDS],
}

impl FaultState {
    /// Starts `plan` with all operation counts at zero.
    pub(crate) fn new(plan: FaultPlan) -> Self {
        Self {
            plan,
            ..Self::default()
        }
    }

    /// Counts an operation and returns its fault, if any. With `syncs`, a write also counts as a flush.
    pub(crate) fn next(&mut self, op: FaultOp, syncs: bool) -> Option<FaultEffect> {
        let is_flush = op == FaultOp::Write && syncs;
        self.counts[op as usize] += 1;
        self.counts[FaultOp::Flush as usize] += u64::from(is_flush);
        let matches = |rule: &&FaultRule| {
            let is_meant = rule.op == op || (rule.op == FaultOp::Flush && is_flush);
            let until = rule.nth.saturating_add(rule.count);
            is_meant && (rule.nth..until).contains(&self.counts[rule.op as usize])
        };
        self.plan.rules.iter().find(matches).map(|rule| rule.effect)
    }

    /// Counts a blocking operation and returns its injected error, if any. Sleeps for an injected delay.
    pub(crate) fn error_of_next(&mut self, op: FaultOp) -> std::io::Result<()> {
        match self.next(op, false) {
            Some(FaultEffect::Error(errno)) => Err(std::io::Error::from_raw_os_error(errno)),
            Some(FaultEffect::DelayMs(ms)) => {
                std::thread::sleep(Duration::from_millis(ms));
                Ok(())
            }
            Some(FaultEffect::Short(_)) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_count_their_own_operations() {
        let rule = |op, nth, count, effect| FaultRule {
            op,
            nth,
            count,
            effect,
        };
        let plan = FaultPlan {
            rules: vec![
                rule(FaultOp::Write, 2, 1, FaultEffect::Short(0)),
                rule(FaultOp::Flush, 3, 2, FaultEffect::Error(5)),
            ],
        };
        let mut state = FaultState::new(plan);
        assert_eq!(state.next(FaultOp::Write, true), None);
        assert_eq!(state.next(FaultOp::Read, true), None);
        assert_eq!(
            state.next(FaultOp::Write, true),
            Some(FaultEffect::Short(0))
        );
        assert_eq!(
            state.next(FaultOp::Write, true),
            Some(FaultEffect::Error(5))
        );
        assert_eq!(
            state.next(FaultOp::Write, true),
            Some(FaultEffect::Error(5))
        );
        assert_eq!(state.next(FaultOp::Write, true), None);
    }
}
