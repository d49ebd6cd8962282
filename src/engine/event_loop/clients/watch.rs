//! The request for a cache watch: checked, placed in the cache's log, and given an event stream. From
//! then on it is a subscription with a filter.

use std::sync::Arc;

use felix_uring_catalog::auth::Action;
use felix_uring_catalog::{RouteTable, ShardRoute};
use felix_uring_machines::cache::watch::WatchFilter;
use felix_uring_machines::cache::{CacheReply, CacheRequest, Operation, WatchStart};
use felix_uring_machines::client_code::invalid;
use felix_uring_machines::client_session::Requested;
use felix_uring_machines::subscription::{Readable, StartPosition};
use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::client::Refusal;
use felix_uring_protocol::wire::client::messages::{CacheWatch, CacheWatchStarted, WatchTarget};
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};

use super::Clients;
use super::auth::Identity;
use super::cache::check_sizes;
use super::requests::{found, shard_at};
use super::room::Opening;
use super::stream::Stream;
use super::subscribe::NotStarted;
use super::subscriptions::Watch;
use crate::event_loop::context::{ClientSubscribe, Context, Failure, Work};
use crate::event_loop::host::Host;

/// Asks a cache where a watch starts.
pub(super) fn watch_work(filter: &WatchFilter, start: StartPosition) -> Work {
    let start = match start {
        StartPosition::At(Offset(offset)) => WatchStart::At(offset),
        StartPosition::Earliest => WatchStart::Retained,
        StartPosition::Latest => WatchStart::Latest,
    };
    let key = Arc::clone(&filter.key);
    let is_prefix = filter.is_prefix;
    let operation = Operation::Watch { is_prefix, start };
    Work::Cache(CacheRequest { key, operation }, 0)
}

pub(super) fn watched_shard<'r>(
    routes: &'r RouteTable,
    m: &CacheWatch,
) -> Result<&'r ShardRoute, Refusal> {
    let route = found(routes.cache(&m.tenant_id, &m.namespace, &m.cache))?;
    let shards = route.shards.len() as u32;
    let shard = match (m.target(), m.shard) {
        (Some(WatchTarget::Key(key)), _) => {
            shard_for_key(Some(key.as_bytes()), shards, Routing::Modulo)
        }
        (Some(WatchTarget::Prefix(_)), None) if shards > 1 => {
            return Err(invalid(
                "a watch of a prefix must name one of the cache's shards",
            ));
        }
        (Some(WatchTarget::Prefix(_)), shard) => shard.unwrap_or(0),
        (None, _) => return Err(invalid("a watch has either a key or a prefix")),
    };
    shard_at(route, shard)
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn watch(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        class: Requested,
        m: &CacheWatch,
    ) -> Result<(), Refusal> {
        let (key, is_prefix) = match m.target() {
            Some(WatchTarget::Key(key)) => (key, false),
            Some(WatchTarget::Prefix(prefix)) => (prefix, true),
            None => ("", true),
        };
        let cache = [&*m.tenant_id, &m.namespace, &m.cache];
        identity.authorize_key(Action::CacheRead, cache, key, is_prefix)?;
        let shard = watched_shard(routes, m)?;
        let start = match (m.from_offset, m.retained) {
            (Some(_), true) => return Err(invalid("a watch is either retained or from an offset")),
            (Some(offset), false) => StartPosition::At(Offset(offset)),
            (None, true) => StartPosition::Earliest,
            (None, false) => StartPosition::Latest,
        };
        check_sizes(key.len(), 0)?;
        let request = ClientSubscribe {
            // A watch keeps its key in memory, so one with a long key counts as several.
            weight: 1 + key.len() / 1024,
            ..self.plain_subscription(class, shard, start)
        };
        let key = Arc::from(key);
        let filter = Some(WatchFilter { key, is_prefix });
        self.begin_subscription(Opening { request, filter })
    }

    fn must_lag(&mut self, request: &ClientSubscribe, filter: &WatchFilter) -> bool {
        let (StartPosition::At(from), Some(route)) =
            (request.start, self.cx.routes.shard(&request.shard))
        else {
            return false;
        };
        let (stream, shard) = (self.id.1.index(), (&*request.shard, route.generation));
        self.conn
            .watch_resumes
            .must_lag(stream, shard, filter, from.0)
    }

    fn open_watch(
        &mut self,
        request: &ClientSubscribe,
        filter: WatchFilter,
        reply: Result<CacheReply, Failure>,
    ) -> Result<(), NotStarted> {
        let CacheReply::Watch(mut opened) = reply.map_err(|failure| failure.to_client(false))?
        else {
            return Err(Failure::NotReady.to_client(false).into());
        };
        let mut start = request.start;
        let lags = opened.snapshot.is_some() && self.must_lag(request, &filter);
        if lags {
            // Its first read finds offset 0 trimmed.
            (start, opened.snapshot) = (StartPosition::At(Offset(0)), None);
        }
        let values = opened.snapshot.as_ref().map(|it| it.len());
        let subscriptions = &self.shared.subscriptions;
        if values
            .is_some_and(|keys| !subscriptions.has_room_for_snapshot(self.cx, request.tenant, keys))
        {
            return Err(Failure::Full(Limit::Snapshots).to_client(false).into());
        }
        let (end, is_retained) = (Offset(opened.end), request.start == StartPosition::Earliest);
        let log = Readable {
            oldest: Offset(0),
            end,
            held_end: end,
        };
        let start = values.map_or(start, |_| StartPosition::Latest);
        let watch = Watch::new(filter.clone(), opened.snapshot);
        let result =
            self.start_subscriber(request, (start, log), Some(watch), |subscription_id, _| {
                CacheWatchStarted {
                    subscription_id,
                    resume_offset: end.0,
                    resnapshot: values.is_some() && !is_retained,
                    retained_count: values.filter(|_| is_retained).map(|count| count as u64),
                }
                .into()
            });
        if lags && result.is_err() {
            // The client has not been told, so its next attempt must lag too. A second call forgets the first.
            self.must_lag(request, &filter);
        }
        result
    }
}

impl Clients {
    pub(crate) fn handle_watch_opened(
        &mut self,
        cx: &mut Context<impl Host>,
        (request, filter): (ClientSubscribe, WatchFilter),
        reply: Result<CacheReply, Failure>,
    ) {
        let opening = Opening {
            request,
            filter: Some(filter.clone()),
        };
        self.end_starting(cx, opening, |stream, request| {
            stream.open_watch(request, filter, reply)
        });
    }
}
