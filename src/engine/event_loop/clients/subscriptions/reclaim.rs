//! Ends quiet subscriptions as a move does, so that those which their clients have closed in silence are gone.

use std::net::SocketAddr;

use felix_uring_catalog::{NameMap, NameSet};
use felix_uring_machines::MonoTime;
use felix_uring_machines::client_session::{
    EventStreamEnd, ReclaimPause, Shortage, event_stream_end,
};
use felix_uring_machines::shares::Tenant;
use felix_uring_machines::subscription::{EndReason, Ended};

use super::super::stream::send;
use super::{Subscriber, Subscriptions};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Network};
use crate::metrics::SubscriberEnd;
use crate::transport::ConnId;

/// The subscriptions among which room is sought.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::event_loop::clients) enum Among {
    Connection(ConnId),
    Tenant(Tenant),
}

#[derive(Default)]
pub(super) struct Reclaims {
    pauses: NameMap<Among, ReclaimPause>,
    /// The connections on which a subscription has been reclaimed.
    pub disturbed: NameSet<ConnId>,
    /// The connections whose client has its pool of streams on another one, with that client's address.
    pub further: NameMap<ConnId, SocketAddr>,
}

impl Subscriptions {
    pub(in crate::event_loop::clients) fn tie_to_pool(&mut self, conn: ConnId, remote: SocketAddr) {
        self.reclaims.further.insert(conn, remote);
    }

    /// Forgets the pauses that are over, and reclaims on the further connections of clients that were dropped.
    pub(super) fn housekeep_reclaims(&mut self, cx: &mut Context<impl Host>) {
        let Reclaims {
            pauses, further, ..
        } = &mut self.reclaims;
        pauses.retain(|_, pause| !pause.is_over(cx.mono));
        let mut dropped = Vec::new();
        further.retain(|conn, remote| {
            let is_alive = cx.state.client_pools.contains(remote);
            dropped.extend((!is_alive).then_some(*conn));
            is_alive
        });
        for conn in dropped {
            self.reclaim_all(cx, conn);
        }
    }

    /// Reclaims the quietest subscriptions, unless that has just been done. Returns whether any were.
    pub(in crate::event_loop::clients) fn make_room(
        &mut self,
        cx: &mut Context<impl Host>,
        among: Among,
    ) -> bool {
        let pause = self.reclaims.pauses.get(&among);
        if let Some(pause) = pause.filter(|pause| !pause.is_over(cx.mono)) {
            return pause.has_reclaimed();
        }
        let mut chosen = self.reclaimable(among);
        match among {
            Among::Connection(_) => Shortage::EventStreams.choose(&mut chosen),
            Among::Tenant(_) => Shortage::Subscriptions.choose(&mut chosen),
        }
        for &(_, token) in &chosen {
            self.reclaim(cx, token);
        }
        let pause = ReclaimPause::after(chosen.len(), cx.mono);
        self.reclaims.pauses.insert(among, pause);
        pause.has_reclaimed()
    }

    /// The application has dropped its client, and only the event streams keep the connection open.
    pub(in crate::event_loop::clients) fn reclaim_all(
        &mut self,
        cx: &mut Context<impl Host>,
        conn: ConnId,
    ) {
        for (_, token) in self.reclaimable(Among::Connection(conn)) {
            self.reclaim(cx, token);
        }
    }

    /// The time of each one's last event, and its token.
    fn reclaimable(&self, among: Among) -> Vec<(MonoTime, u64)> {
        let tokens = match among {
            Among::Connection(conn) => {
                let streams = self.by_stream.get(&conn).into_iter();
                streams.flat_map(|all| all.values().copied()).collect()
            }
            Among::Tenant(_) => self.running.tokens(),
        };
        let is_among = |subscriber: &Subscriber| match among {
            Among::Connection(_) => true,
            Among::Tenant(tenant) => subscriber.share.tenant == tenant,
        };
        let candidate = |token| {
            let subscriber = self.running.get(token)?;
            let may_end = subscriber.is_reclaimable && !subscriber.cursor.is_ending();
            (may_end && is_among(subscriber)).then_some((subscriber.active_at, token))
        };
        tokens.into_iter().filter_map(candidate).collect()
    }

    fn reclaim(&mut self, cx: &mut Context<impl Host>, token: u64) {
        let subscriber = self.running.get(token).expect("it was just chosen");
        let (conn, stream) = subscriber.events;
        let moved = Ended {
            reason: EndReason::ShardMoved { owner: None },
            resume_from: subscriber.cursor.next_offset(),
        };
        let route = cx.routes.shard(&subscriber.shard);
        let generation = route.map_or(0, |route| route.generation.0);
        // No owner is named: the client may know this broker by another address than the advertised one.
        let end = event_stream_end(subscriber.id, &moved, None, generation, &subscriber.offer);
        if let EventStreamEnd::Message(message) = end {
            send(cx, (conn, stream), message.encode());
        }
        // An error means that the stream is gone already.
        let _ = cx.pump.finish(conn, stream);
        self.reclaims.disturbed.insert(conn);
        let health = cx.state.metrics().health(cx.index.into());
        health.subscriptions_reclaimed.inc();
        self.remove(cx, token, SubscriberEnd::ShardMoved);
    }
}
