//! Sending clients elsewhere while the broker is cut off from its cluster.

use std::time::Duration;

use felix_uring_catalog::{RouteTable, ShardRoute};
use felix_uring_machines::client_code;
use felix_uring_machines::client_session::Isolation;
use felix_uring_protocol::wire::client::{Refusal, ShardOwner};

use super::Clients;
use super::stream::Stream;
use crate::event_loop::context::{Context, Timer};
use crate::event_loop::host::Host;

/// For the answers of shards that still work, before their connection is closed.
const CLOSE_PATIENCE: Duration = Duration::from_millis(200);

pub(super) struct Isolated {
    isolation: Isolation,
    /// Whether any shard can be served here.
    takes_clients: bool,
}

fn can_serve(isolation: &Isolation, routes: &RouteTable, shard: &ShardRoute) -> bool {
    let id = |node| &routes.node(node).node_id;
    isolation.can_serve(id(shard.leader), shard.replicas.iter().copied().map(id))
}

impl Clients {
    /// Closes the connections when shards are lost: only that makes a client look for another broker.
    pub(crate) fn handle_isolation(
        &mut self,
        cx: &mut Context<impl Host>,
        isolation: Option<Isolation>,
    ) {
        let before = self.shared.isolated.take();
        let Some(isolation) = isolation else {
            return;
        };
        let serves = |shard| can_serve(&isolation, &cx.routes, shard);
        let takes_clients = cx.routes.shards().any(serves);
        let has_lost_shards = before.is_none_or(|it| !isolation.is_within(&it.isolation))
            && !cx.routes.shards().all(serves);
        if has_lost_shards {
            self.drain(cx, CLOSE_PATIENCE);
            for (&conn, (client, _)) in &self.conns {
                cx.agreed.disconnected().insert(client.remote);
                let at = cx.mono + CLOSE_PATIENCE;
                cx.timers.push(at, Timer::ClientConn { conn });
            }
        }
        self.shared.isolated = Some(Isolated {
            isolation,
            takes_clients,
        });
    }
}

impl<H: Host> Stream<'_, H> {
    /// Refuses a new client if nothing can be served. A former one is let in to be redirected: the published
    /// clients' commits and group requests never try another broker by themselves.
    pub(super) fn check_takes_clients(&self) -> Result<(), Refusal> {
        let is_former = || self.cx.agreed.disconnected().contains(&self.conn.remote);
        match &self.shared.isolated {
            Some(it) if !it.takes_clients && !is_former() => Err(client_code::isolated()),
            _ => Ok(()),
        }
    }

    /// For a shard that cannot be served here: a replica beyond the partition, which leads it by now or knows who does.
    pub(super) fn replica_beyond(&self, shard: &ShardRoute) -> Option<ShardOwner> {
        let (isolation, routes) = (&self.shared.isolated.as_ref()?.isolation, &self.cx.routes);
        if can_serve(isolation, routes, shard) {
            return None;
        }
        let mut replicas = shard.replicas.iter().map(|it| routes.node(*it));
        let node = replicas.find(|it| !isolation.reaches(&it.node_id))?;
        Some(ShardOwner {
            node_id: node.node_id.to_string(),
            addr: Some(node.client_addr.to_string()),
            generation: shard.generation.0,
        })
    }

    /// Refuses a request that would only wait for brokers beyond the partition.
    pub(super) fn check_reachable(&self, shard: &ShardRoute) -> Result<(), Refusal> {
        match &self.shared.isolated {
            Some(it) if !can_serve(&it.isolation, &self.cx.routes, shard) => {
                Err(client_code::isolated())
            }
            _ => Ok(()),
        }
    }
}
