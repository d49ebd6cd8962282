//! Tells operators of a shard that has halted rather than break an invariant.

use felix_uring_machines::replication::violation::Violation;
use felix_uring_protocol::ids::ShardId;

use crate::event_loop::context::Context;
use crate::event_loop::host::{Decision, Host};
use crate::event_loop::internal_fault::internal_fault;
use crate::shared::ShardFailure;

pub(super) fn report(cx: &mut Context<impl Host>, shard: &ShardId, violation: Violation) {
    internal_fault(&cx.metrics, violation.0);
    cx.host.observe(Decision::Violated(violation.0));
    let ShardFailure { error, remedy, .. } = failure(shard, violation);
    tracing::error!(%shard, remedy, "{error}");
}

pub(super) fn failure(shard: &ShardId, Violation(step): Violation) -> ShardFailure {
    ShardFailure {
        shard: format!("{shard:#}"),
        error: format!("the shard is halted on this broker, before a step that would have broken invariant {step}"),
        remedy: "this is a bug of the broker: report it with the log, restart this broker, and run `felix-uring cluster verify`".to_owned(),
    }
}
