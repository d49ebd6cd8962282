//! What `remove`, `create` and `status` do about a removal that brokers have yet to confirm.

use std::sync::Once;

use super::session::Plan;
use crate::catalog::engine::key::Name;
use crate::catalog::engine::view::View;

/// `None` if the name is neither declared nor being removed.
pub(super) fn plan(view: &View, name: &Name, accept_loss: bool) -> Option<Plan> {
    let mut plan = if view.specs.contains_key(name) {
        Plan::new(
            format!("remove {name} and give up all it holds"),
            vec![view.removal(name, !accept_loss)],
        )
    } else {
        view.fence(name)?;
        let steps = accept_loss.then(|| view.set_fence(name, None));
        Plan::new(
            format!("finish the removal of {name}"),
            steps.into_iter().collect(),
        )
    };
    plan.password = Some(name.to_string());
    if accept_loss {
        plan.details.push(
            "a broker that is cut off may go on acknowledging writes to it, which are lost"
                .to_owned(),
        );
    }
    Some(plan)
}

/// The confirmations that are missing for the removals of the chosen names. Says once which broker
/// may keep the command waiting.
pub(super) fn pending(view: &View, is_chosen: impl Fn(&Name) -> bool) -> usize {
    static WARNED: Once = Once::new();
    let mut missing = 0;
    for (name, _, fence) in view.fences().filter(|(name, ..)| is_chosen(name)) {
        missing += fence.holders.len();
        if fence.holders.iter().all(|node| view.is_absent(node)) && !fence.is_outvoted() {
            WARNED.call_once(|| tracing::warn!("{}", fence.describe(name)));
        }
    }
    missing
}
