//! Core 0 asks the other brokers for their clocks and retention limits, and says where they differ.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use felix_uring_catalog::RouteTable;
use felix_uring_machines::agreement::{
    Concern, LimitTable, Limits, NAMES_KEPT_GROUPS, OBEYS_TRIMS, Report, Survey, kept_groups_row,
};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::SendResult;
use felix_uring_machines::peer::{Request, StreamSlot};
use felix_uring_protocol::ids::{NodeId, ShardKind};

use super::{Links, Requester};
use crate::event_loop::context::{Context, key_of_queue, key_of_stream};
use crate::event_loop::host::Host;

const QUESTION_BYTES: u32 = 28;

pub(super) struct Surveyor {
    pub machine: Survey,
    /// Those from which the machine has its peers and limits.
    routes: Option<Arc<RouteTable>>,
    concerns: Vec<Concern>,
    is_delayed: bool,
    surveys_all: bool,
}

impl Links {
    /// Call it in each round of housekeeping, and after a new catalog.
    pub(crate) fn survey(&mut self, cx: &mut Context<impl Host>) {
        if cx.index != 0 {
            return;
        }
        let surveyor = self.surveyor.get_or_insert_with(|| Surveyor {
            machine: Survey::new(cx.agreed.latest.time.clone(), cx.settings.retention_grace),
            routes: None,
            concerns: Vec::new(),
            is_delayed: false,
            surveys_all: false,
        });
        let before = surveyor.routes.replace(Arc::clone(&cx.routes));
        let all = cx
            .state
            .agreement
            .surveys_all_replicas
            .load(Ordering::Relaxed);
        let is_widened = std::mem::replace(&mut surveyor.surveys_all, all) != all;
        if is_widened || !before.is_some_and(|it| Arc::ptr_eq(&it, &cx.routes)) {
            let own = own_limits(cx);
            surveyor
                .machine
                .on_catalog(own, peers(cx, all), cx.agreed.now);
        }
        surveyor.conclude(cx);
        if cx.is_draining {
            return;
        }
        for node in surveyor.machine.take_due(cx.agreed.now) {
            match (self.open(cx, &node), &mut self.surveyor) {
                (Some(link), _) => self.request(cx, link, question(Requester::Survey)),
                (None, Some(surveyor)) => surveyor.machine.on_lost(&node),
                (None, None) => {}
            }
        }
    }
}

fn own_limits(cx: &Context<impl Host>) -> LimitTable {
    let unlimited = Limits {
        bytes: Some(0),
        age_us: Some(0),
    };
    let mut rows = vec![OBEYS_TRIMS, NAMES_KEPT_GROUPS];
    for stream in cx.routes.catalog().streams() {
        let first = stream.shard_id(0);
        let groups = &cx.queue_settings(&first).keep_for;
        if groups.is_empty() {
            rows.push((key_of_stream(&first), stream.retention.into()));
        } else {
            rows.push((key_of_stream(&first), unlimited));
            rows.push((key_of_queue(&first), stream.retention.into()));
            rows.push(kept_groups_row(key_of_queue(&first), groups));
        }
    }
    LimitTable::new(cx.default_limits(), rows)
}

pub(super) fn question(token: Requester) -> Request<Requester> {
    // Not behind replication, which would delay the answer.
    super::own_request(token, QUESTION_BYTES, StreamSlot(0))
}

/// With etcd all other brokers. With a file those that share a shard in which something can expire, or with `all` any
/// shard.
fn peers(cx: &Context<impl Host>, all: bool) -> Vec<NodeId> {
    let routes = &cx.routes;
    let mut peers = BTreeSet::new();
    match routes.catalog().view() {
        Some(view) => peers.extend(view.nodes.keys()),
        None => {
            for route in routes.shards().filter(|it| it.is_local || it.is_follower) {
                let shard = &route.shard_id;
                let limits = cx.declared_limits(shard).or(cx.default_limits());
                if all || shard.kind == ShardKind::Cache || limits.deletes() {
                    peers.extend(route.replicas.iter().map(|it| &routes.node(*it).node_id));
                }
            }
        }
    }
    let others = peers.into_iter().filter(|it| **it != cx.me);
    others.cloned().collect()
}

impl Surveyor {
    pub(super) fn handle_answer(
        &mut self,
        cx: &mut Context<impl Host>,
        node: &NodeId,
        result: SendResult<PeerReply>,
    ) {
        let report = match &result {
            SendResult::Ok(PeerReply::Cached(Some(body))) => Report::decode(body),
            SendResult::NotSent(_) | SendResult::Unknown(_) => return self.machine.on_lost(node),
            _ => None,
        };
        match report {
            Some(report) => self.machine.on_report(node, report, cx.agreed.now),
            None => self.machine.on_refused(node),
        }
        self.conclude(cx);
    }

    fn conclude(&mut self, cx: &mut Context<impl Host>) {
        cx.publish_agreement(self.machine.conclude(cx.agreed.now, cx.wall_us));
        let before = std::mem::replace(&mut self.concerns, self.machine.concerns());
        let (mut clocks, mut defaults) = (0, 0);
        for concern in &self.concerns {
            let is_known = before.iter().any(|it| match (it, concern) {
                (Concern::Clock(a, _), Concern::Clock(b, _)) => a == b,
                _ => it == concern,
            });
            match concern {
                Concern::Clock(..) => clocks += 1,
                Concern::Defaults(..) => defaults += 1,
            }
            if !is_known {
                warn(cx, concern);
            }
        }
        if self.concerns.is_empty() && !before.is_empty() {
            tracing::info!("the brokers' clocks and retention defaults agree again");
        }
        let (agreement, now) = (&cx.agreed.latest, cx.agreed.now);
        let longest_us = agreement.policy.own.longest_age_us();
        let delay_s = match longest_us {
            0 => 0,
            _ => agreement.time.lag_us(longest_us, now) / 1_000_000,
        };
        // A second or two may be no more than the time that an answer took.
        let is_delayed = delay_s > 2;
        if !std::mem::replace(&mut self.is_delayed, is_delayed) && is_delayed {
            tracing::warn!(
                delay_s,
                "deletion by age is suspended for records that are young by a clock that is or was behind; byte limits still apply"
            );
        }
        cx.metrics.clocks_wrong.set(clocks);
        cx.metrics.retention_defaults_differing.set(defaults);
        cx.metrics.retention_delay.set(delay_s);
    }
}

fn warn(cx: &Context<impl Host>, concern: &Concern) {
    match concern {
        Concern::Clock(node, ahead_s) => {
            let node = node.as_ref().unwrap_or(&cx.me);
            tracing::warn!(%node, ahead_s, "a wall clock has stepped or differs from those of other brokers; deletion by age and TTLs do not go by it, nor do tokens if the others outvote it. Check NTP on that host");
        }
        Concern::Defaults(peer, theirs) => {
            let (retention_bytes, retention_age_s) =
                (theirs.bytes, theirs.age_us.map(|it| it / 1_000_000));
            tracing::warn!(%peer, retention_bytes, retention_age_s, "a broker has other retention defaults than this one; those that keep more apply. Give all brokers the same retention-bytes and retention-age-s");
        }
    }
}
