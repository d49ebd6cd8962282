//! Core 0 finds out whether the broker is cut off from etcd and its peers; every core tells its clients.

use std::collections::BTreeSet;

use felix_uring_machines::client_session::Isolation;

use super::EventLoop;
use super::host::Host;

/// The hold on readiness.
const HOLD: &str = "isolation";
const WHY: &str = "cut off from etcd and from most brokers; clients are sent elsewhere";

impl<H: Host> EventLoop<H> {
    pub(super) fn check_isolation(&mut self) {
        if self.cx.index == 0 {
            let isolation = self.detect_isolation();
            match (self.cx.agreed.isolation().is_some(), isolation.is_some()) {
                (false, true) => {
                    tracing::warn!("{WHY}");
                    self.cx.state.hold(HOLD, WHY);
                }
                (true, false) => {
                    tracing::info!("no longer cut off; clients are served again");
                    self.cx.state.release(HOLD);
                }
                (false, false) | (true, true) => {}
            }
            self.cx.agreed.publish_isolation(isolation);
        }
        let isolation = self.cx.agreed.isolation();
        self.clients.handle_isolation(&mut self.cx, isolation);
    }

    fn detect_isolation(&mut self) -> Option<Isolation> {
        let cx = &self.cx;
        let nodes = &cx.routes.catalog().view()?.nodes;
        let has_catalog = cx.state.metrics().control().catalog_trouble.get() == 0;
        let unreachable: BTreeSet<_> = nodes
            .keys()
            .filter(|node| **node != cx.me && !self.links.reaches(node))
            .cloned()
            .collect();
        self.isolation
            .observe(cx.mono, has_catalog, nodes.len(), unreachable)
    }
}
