//! While a tenant has a quota, core 0 asks the other brokers what they give it.
//!
//! The answer to a survey carries that. These questions are apart from those about retention, which go only to the
//! brokers that have a say in it.

use std::collections::BTreeSet;

use felix_uring_machines::agreement::Report;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::SendResult;
use felix_uring_machines::quota::decode_report;
use felix_uring_protocol::ids::NodeId;

use super::{Links, Requester, survey};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;

/// The brokers with a question in flight.
#[derive(Default)]
pub(super) struct UsageQuestions(BTreeSet<NodeId>);

impl Links {
    pub(crate) fn ask_for_usage(&mut self, cx: &mut Context<impl Host>) {
        if cx.is_draining || cx.routes.tenants_with_quotas().next().is_none() {
            return;
        }
        let nodes = cx.routes.catalog().nodes().iter().map(|it| &it.node_id);
        let due = nodes.filter(|node| **node != cx.me && !self.usage.0.contains(*node));
        for node in Vec::from_iter(due.cloned()) {
            if let Some(link) = self.open(cx, &node) {
                self.usage.0.insert(node);
                self.request(cx, link, survey::question(Requester::Usage));
            }
        }
    }
}

impl UsageQuestions {
    pub(super) fn handle_answer(
        &mut self,
        cx: &Context<impl Host>,
        node: &NodeId,
        result: SendResult<PeerReply>,
    ) {
        self.0.remove(node);
        let SendResult::Ok(PeerReply::Cached(Some(body))) = result else {
            return;
        };
        if let Some(mut rows) = Report::rest(&body).and_then(decode_report) {
            rows.retain(|(tenant, _)| cx.routes.tenant_exists(tenant.as_str()));
            let mut ledger = cx.state.usage.ledger();
            ledger.on_report(node, rows, cx.agreed.now);
        }
    }
}
