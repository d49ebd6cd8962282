//! Logs how each record became a dead letter. The stored entry has no room for that.

use felix_uring_protocol::machines::group::members::Burial;

use super::{Context, GroupKey, Host};

#[derive(Default)]
pub(super) struct Burials {}

impl Burials {
    pub(super) fn add(
        &mut self,
        _cx: &Context<impl Host>,
        (shard, group): &GroupKey,
        offset: u64,
        burial: Burial,
    ) {
        let Burial {
            cause, attempts, ..
        } = burial;
        tracing::warn!(%shard, ?group, offset, ?cause, attempts, "a record became a dead letter");
    }
}
