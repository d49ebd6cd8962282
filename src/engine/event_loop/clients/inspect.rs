//! An operator's questions: this broker's view of a shard, and its subscriptions.
//!
//! Any tenant's key can sign `node.view`, so a token sees other tenants only if the catalog names its own an operator.

use felix_uring_catalog::RouteTable;
use felix_uring_catalog::auth::{Action, Resource};
use felix_uring_protocol::wire::client::messages::{
    InspectedSubscription, OwnedKind, ShardInspect, ShardInspectInfo, ShardInspection,
    SubscriptionCursor, SubscriptionsList, SubscriptionsListInfo,
};
use felix_uring_protocol::wire::client::{Answer, ErrorCode, Refusal};

use super::at_leader::Step;
use super::auth::Identity;
use super::stream::Stream;
use super::subscriptions::Subscriber;
use crate::event_loop::context::{
    ClientQuery, Context, Failure, Inspection, Listing, Query, Response, Work,
};
use crate::event_loop::host::{Host, Network};

const USUAL_ROWS: u32 = 100;
const MAX_ROWS: u32 = 1000;

impl<H: Host> Stream<'_, H> {
    pub(super) fn inspect_shard(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        m: &ShardInspect,
    ) -> Result<(), Refusal> {
        identity.authorize(Action::NodeView, Resource::Cluster)?;
        if visible_tenant(routes, identity).is_some_and(|own| own != m.tenant_id) {
            let why = "only a tenant that the catalog names as an operator may inspect another";
            return Err(Refusal::new(ErrorCode::Forbidden, why));
        }
        let route = match m.kind {
            OwnedKind::Stream => routes.stream(&m.tenant_id, &m.namespace, &m.name),
            OwnedKind::Cache => routes.cache(&m.tenant_id, &m.namespace, &m.name),
        };
        let shards = route.map_or(&[][..], |route| &route.shards);
        let view = Box::new(ShardInspection {
            node_id: self.cx.me.to_string(),
            shards: shards.len() as u32,
            role: "none".into(),
            phase: "unassigned".into(),
            reason: Some("not_assigned_here".into()),
            ..ShardInspection::default()
        });
        let request_id = m.request_id;
        match shards.get(m.shard as usize) {
            Some(shard) => self.ask(
                shard,
                request_id,
                Work::Inspect(Inspection::Shard(view)),
                Query::Inspect,
            ),
            None => self.answer(ShardInspectInfo { view, request_id }),
        }
        Ok(())
    }

    pub(super) fn list_subscriptions(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        m: SubscriptionsList,
    ) -> Result<(), Refusal> {
        identity.authorize(Action::NodeView, Resource::Cluster)?;
        let mut listing = Listing {
            filter: *m.filter,
            after: m.cursor,
            limit: m.limit.unwrap_or(USUAL_ROWS).clamp(1, MAX_ROWS) as usize,
            rows: Vec::new(),
            visits: 0,
        };
        if let Some(own) = visible_tenant(routes, identity)
            && listing.filter.tenant_id.get_or_insert_with(|| own.into()) != own
        {
            self.answer(page_of(self.cx, listing, m.request_id));
            return Ok(());
        }
        // A request names a shard. This one starts at that shard's core, and any will do.
        match routes.shards().next() {
            Some(any) => self.ask(
                any,
                m.request_id,
                Work::Inspect(Inspection::Subscriptions(listing.into())),
                Query::Inspect,
            ),
            None => self.answer(page_of(self.cx, listing, m.request_id)),
        }
        Ok(())
    }
}

/// The one tenant that the token may see; `None` if it may see all.
fn visible_tenant<'a>(routes: &RouteTable, identity: &'a Identity) -> Option<&'a str> {
    let own = identity.grant.tenant.as_str();
    (!routes.catalog().policy(own).is_operator).then_some(own)
}

pub(super) fn step(
    cx: &Context<impl Host>,
    request: &mut ClientQuery,
    response: Response,
) -> Result<Step, Failure> {
    let (request_id, cores) = (request.request_id, cx.settings.cores);
    Ok(match response {
        Response::Inspected(Inspection::Shard(view)) => {
            Step::Answer(ShardInspectInfo { view, request_id }.into())
        }
        Response::Inspected(Inspection::Subscriptions(listing)) if listing.is_complete(cores) => {
            Step::Answer(page_of(cx, *listing, request_id))
        }
        Response::Inspected(listing) => {
            request.core = (request.core + 1) % cores;
            Step::Ask(Work::Inspect(listing))
        }
        _ => return Err(Failure::NotReady),
    })
}

fn page_of(cx: &Context<impl Host>, listing: Listing, request_id: u64) -> Answer {
    let has_more = listing.rows.len() > listing.limit;
    let rows = listing.rows.into_iter().take(listing.limit);
    let subscriptions: Vec<_> = rows.map(|(_, row)| row).collect();
    SubscriptionsListInfo {
        node_id: cx.me.to_string(),
        next_cursor: subscriptions
            .last()
            .filter(|_| has_more)
            .map(|it| it.place.clone()),
        subscriptions,
        request_id,
    }
    .into()
}

impl Subscriber {
    pub(super) fn place(&self) -> (&str, &str, &str, u32, u64) {
        let id = &*self.shard;
        (
            id.tenant.as_str(),
            id.namespace.as_str(),
            id.name.as_str(),
            id.shard,
            self.serial,
        )
    }

    pub(super) fn is_wanted(&self, Listing { filter, after, .. }: &Listing) -> bool {
        let place @ (tenant, namespace, stream, shard, _) = self.place();
        let is =
            |wanted: &Option<String>, name: &str| wanted.as_deref().is_none_or(|it| it == name);
        let is_after = |it: &SubscriptionCursor| {
            place
                > (
                    &it.tenant_id,
                    &it.namespace,
                    &it.stream,
                    it.shard,
                    it.subscriber_id,
                )
        };
        // No record is ever dropped.
        !filter.dropping
            && is(&filter.tenant_id, tenant)
            && is(&filter.namespace, namespace)
            && is(&filter.stream, stream)
            && filter.shard.is_none_or(|it| it == shard)
            && is(
                &filter.principal,
                self.grant.as_ref().map_or("", |it| &it.sub),
            )
            && after.as_ref().is_none_or(is_after)
    }

    pub(super) fn inspected(&self, cx: &Context<impl Host>) -> InspectedSubscription {
        let (tenant, namespace, stream, shard, subscriber_id) = self.place();
        let (limits, position) = (self.cursor.limits(), self.cursor.next_offset().0);
        let queued_bytes = cx.pump.queued_bytes(self.events.0, self.events.1);
        InspectedSubscription {
            place: SubscriptionCursor {
                tenant_id: tenant.into(),
                namespace: namespace.into(),
                stream: stream.into(),
                shard,
                subscriber_id,
            },
            subscription_id: self.id,
            connection: self.connection,
            peer: self.remote.to_string(),
            principal: self.grant.as_ref().map(|it| it.sub.clone()),
            // None of the protocol's three: a full queue neither blocks nor drops, the log is read later.
            policy: "pull".into(),
            depth: queued_bytes.div_ceil(limits.batch_bytes) as u64,
            capacity: limits.capacity() as u64,
            dropped: 0,
            position,
            tail: position,
            age_ms: cx.mono.since(self.since).as_millis() as u64,
        }
    }
}
