//! Logs how each record became a dead letter. The stored entry has no room for that.
//!
//! Bound: the first [`PROMPT_LINES`] of a period get a line each. Further ones share a line with those that have the same
//! history, which is written at the end of the period, or once it has [`LINE_RANGES`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use felix_uring_machines::group::members::{Burial, Cause};
use storage_uring::offsets::Offsets;

use super::{Context, GroupKey, Host};
use crate::throttle::Throttle;

const PERIOD: Duration = Duration::from_secs(1);
const PROMPT_LINES: usize = 10;
const LINE_RANGES: usize = 100;
/// With more histories than this, the lines are written early.
const MAX_HISTORIES: usize = 1024;

/// What the dead letters of one line share.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct History {
    key: GroupKey,
    cause: Cause,
    attempts: u32,
    member: Option<String>,
    subject: Option<String>,
    address: Option<SocketAddr>,
}

#[derive(Default)]
pub(super) struct Burials {
    period: Throttle,
    prompt_lines: usize,
    unlogged: BTreeMap<History, Offsets>,
}

impl Burials {
    pub(super) fn add(
        &mut self,
        cx: &Context<impl Host>,
        key: &GroupKey,
        offset: u64,
        burial: Burial,
    ) {
        self.housekeep(cx);
        let caller = burial.holder.caller.as_deref();
        let history = History {
            key: key.clone(),
            cause: burial.cause,
            attempts: burial.attempts,
            member: burial.holder.name().map(str::to_owned),
            subject: caller.map(|caller| caller.subject.clone()),
            address: caller.map(|caller| caller.address),
        };
        let offsets = self.unlogged.entry(history).or_default();
        offsets.insert(offset..offset + 1);
        let is_full = offsets.iter().len() == LINE_RANGES || self.unlogged.len() == MAX_HISTORIES;
        // A core that stops may have no further housekeeping.
        if is_full || self.prompt_lines < PROMPT_LINES || cx.is_draining {
            self.prompt_lines += 1;
            self.flush();
        }
    }

    pub(super) fn housekeep(&mut self, cx: &Context<impl Host>) {
        if self.period.is_due(cx.now, PERIOD) {
            self.prompt_lines = 0;
            self.flush();
        }
    }

    pub(super) fn flush(&mut self) {
        for (history, offsets) in std::mem::take(&mut self.unlogged) {
            let (shard, group) = &history.key;
            tracing::warn!(
                %shard,
                ?group,
                offsets = %list(&offsets),
                cause = explain(history.cause),
                attempts = history.attempts,
                member = history.member.as_ref().map(debug),
                subject = history.subject.as_ref().map(debug),
                address = history.address.map(display),
                "records became dead letters"
            );
        }
    }
}

fn explain(cause: Cause) -> &'static str {
    match cause {
        Cause::Nack => "the member nacked the last attempt",
        Cause::ClaimExpired => "the claim of the last attempt expired",
        Cause::Reclaim => "the member reconnected during the last attempt",
        Cause::Request => "the member asked for it",
        Cause::AttemptsLowered => "the attempts were lowered while it waited for a retry",
        Cause::AckNotStored => "the ack of the last attempt could not be stored",
    }
}

/// Such as `3,7-9`, where a range includes both its ends.
fn list(offsets: &Offsets) -> String {
    let ranges = offsets.iter().map(|range| match range.end - range.start {
        1 => range.start.to_string(),
        _ => format!("{}-{}", range.start, range.end - 1),
    });
    Vec::from_iter(ranges).join(",")
}
