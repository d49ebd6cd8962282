//! Carries requests, replies and storage completions to the part they are for.

use std::sync::Arc;

use felix_uring_machines::group::GroupRefusal;
use felix_uring_machines::replication::ReplicaLogKey;
use storage_uring::{Completion, ReadError};

use super::caches::Admitted;
use super::clients::Router;
use super::context::{
    Failure, Reader, Reply, Request, Response, StreamOp, Ticket, Waiter, Work, Writer,
};
use super::groups::{Backlog, GroupRequest};
use super::host::{Decision, Host, Storage};
use super::links::{FetchResult, Fetcher, NoAnswer};
use super::logs::StreamRequest;
use super::repair::Input;
use super::replication::LinkState;
use super::{EventLoop, backup, logs};
use crate::event_loop::internal_fault::internal_fault;

impl<H: Host> EventLoop<H> {
    /// Delivers what the parts have queued for each other. It runs after every input, so nothing
    /// queued under one catalog is handled under the next.
    pub(super) fn dispatch(&mut self) {
        loop {
            if let Some((id, reply)) = self.cx.poll_reply() {
                self.deliver(id, reply);
            } else if let Some((ticket, request)) = self.leader.poll_released() {
                // They came before those that wait for a slice, and must not queue behind them.
                self.serve_now(ticket, request);
            } else if let Some((ticket, request)) = self.cx.poll_request() {
                self.serve(ticket, request);
                while let Some((ticket, request)) = self.cx.poll_cache_request() {
                    self.serve_released();
                    self.serve(ticket, request);
                }
            } else if let Some((work, outcome)) = self.forwards.poll_outcome() {
                self.clients.handle_outcome(&mut self.cx, work, outcome);
            } else if let Some(log) = self.leader.poll_readable() {
                let cx = &mut self.leader.with(&mut self.cx);
                self.groups.handle_readable(cx, log);
                self.logs.handle_readable(cx, log);
            } else if let Some((shard, loaded)) = self.caches.poll_loaded() {
                self.cx.writes.admission.resume(&shard);
                let cx = &mut self.leader.with(&mut self.cx);
                match loaded {
                    Ok(()) => self.groups.retry_waiting(cx, &mut self.caches),
                    Err(why) => self.groups.refuse_waiting(cx, why, |it| it.key.0 == shard),
                }
            } else if let Some((fetcher, result)) = self.links.poll_fetched() {
                self.handle_fetched(fetcher, result);
            } else {
                return self.cx.end_slice();
            }
        }
    }

    fn handle_fetched(&mut self, fetcher: Fetcher, result: FetchResult) {
        match fetcher {
            Fetcher::Repair(job) => self.handle_repair(job, Input::Fetched(result)),
            Fetcher::CatchUp(token) => self.handle_offsets(token, result),
            Fetcher::HandOver(token) => {
                let is_over = match result {
                    Ok(unloaded) => unloaded.base >= unloaded.next,
                    // An older release loads a cache only once it leads.
                    Err(NoAnswer::Unsupported) => true,
                    Err(NoAnswer::Failed) => false,
                };
                self.leader.handle_load_answer(&mut self.cx, token, is_over);
            }
        }
    }

    /// Call it after each catalog, so that the writes of shards that have moved are told at once.
    pub(super) fn restart_waiting_writes(&mut self) {
        self.forwards
            .restart_waiting(&mut self.cx, &mut self.links, &mut self.leader);
        let writes = self.cx.writes.admission.on_routes_changed();
        self.serve_in_order(writes);
    }

    fn serve_in_order(&mut self, writes: Vec<(Ticket, Request)>) {
        for (ticket, request) in writes {
            self.serve_released();
            self.serve_now(ticket, request);
        }
    }

    /// Call it before each of several writes: the leader may have held an earlier one, and released it at once.
    #[inline]
    pub(super) fn serve_released(&mut self) {
        while let Some((ticket, earlier)) = self.leader.poll_released() {
            self.serve_now(ticket, earlier);
        }
    }

    fn serve_waiting_write(&mut self, ticket: Ticket, request: Request) {
        if self.cx.is_overdue(&request) {
            return self.cx.refuse_overdue(ticket);
        }
        let shard = Arc::clone(&request.shard);
        if let Some(request) = self.pass_leader(ticket, request) {
            self.cx
                .count_write(ticket, &shard, request.work.held_bytes());
            return self.execute(ticket, request);
        }
        // The leader holds the write. The later ones have to wait in the same queue, or they would overtake it.
        let later = self.cx.writes.admission.take(&shard);
        self.serve_in_order(later);
    }

    pub(super) fn serve_deferred(&mut self) {
        while let Some((ticket, request)) = self.cx.poll_waiting_write() {
            self.serve_waiting_write(ticket, request);
            self.dispatch();
        }
        while let Some((ticket, request)) = self.cx.poll_deferred() {
            self.serve_now(ticket, request);
            self.dispatch();
        }
    }

    /// Goes on with the requests, answers and client streams that have waited for their tenant's slice.
    pub(super) fn run_deferred(&mut self) {
        self.serve_deferred();
        self.clients.send_answers(&mut self.cx);
        while let Some((conn, stream)) = self.clients.poll_deferred(&mut self.cx) {
            self.on_readable(conn, stream);
            self.dispatch_unless_gathering();
        }
        self.dispatch();
    }

    /// For a loop that reads streams, and dispatches at its end.
    pub(super) fn dispatch_unless_gathering(&mut self) {
        if !self.cx.is_gathering() {
            self.dispatch();
        }
    }

    /// Call after the flush. True if there is work for the next turn.
    pub(super) fn resume_clients(&mut self) -> bool {
        self.clients.resume(&mut self.cx);
        let router = Router {
            leader: &mut self.leader,
            links: &mut self.links,
            forwards: &mut self.forwards,
        };
        let has_sent = self.clients.use_room(&mut self.cx, router);
        if has_sent {
            self.dispatch();
        }
        has_sent || self.has_deferred()
    }

    fn has_deferred(&self) -> bool {
        self.clients.has_deferred(&self.cx)
            || self.cx.has_requests_to_resume()
            || self.cx.due_runs() > 0
            || self.forwards.has_ready()
            || self.cx.has_finished_reads()
            || self.backups.has_blocks()
            || self.caches.has_chores(&self.cx)
    }

    /// Work on a shard of this core, from any core.
    #[inline]
    pub(super) fn serve(&mut self, ticket: Ticket, request: Request) {
        // A leader's request waits for no slice, window or lease.
        if matches!(request.work, Work::Replicate { .. } | Work::ReplicateAll(_)) {
            return self.execute(ticket, request);
        }
        if self.cx.has_turn(&request) {
            return self.serve_now(ticket, request);
        }
        let is_write = request.work.is_client_write();
        self.cx.host.observe(Decision::Deferred { is_write });
        self.cx.defer_request(ticket, request);
    }

    /// Serves a request whose tenant has its turn, unless it has to wait for its shard or its window.
    pub(super) fn serve_now(&mut self, ticket: Ticket, request: Request) {
        // What follows concerns one shard, so a run passes it entry by entry.
        if let Work::Run(run) = &request.work {
            return self.serve_run(ticket, &request, run);
        }
        if self.cx.is_overdue(&request) {
            return self.cx.refuse_overdue(ticket);
        }
        let is_write = request.work.is_client_write();
        if is_write && self.cx.writes.admission.holds(&request.shard) {
            return self.cx.defer_write(ticket, request);
        }
        let Some(request) = self.pass_leader(ticket, request) else {
            return;
        };
        let bytes = request.work.held_bytes();
        if is_write && !self.cx.admit_write(ticket, &request.shard, bytes) {
            return self.cx.defer_write(ticket, request);
        }
        self.execute(ticket, request);
    }

    /// Returns the request unless the shard's leader holds or refuses it.
    #[inline(always)]
    fn pass_leader(&mut self, ticket: Ticket, request: Request) -> Option<Request> {
        if self.cx.is_on_etcd() {
            self.leader.admit(&mut self.cx, ticket, request)
        } else {
            Some(request)
        }
    }

    fn execute(&mut self, ticket: Ticket, request: Request) {
        let logs = &mut self.logs;
        let caches = &mut self.caches;
        let cx = &mut self.leader.with(&mut self.cx);
        let mut full_backlog = None;
        if request.work.adds_events() {
            match self.groups.check_backlog(cx, caches, &request.shard) {
                Backlog::HasRoom => {}
                Backlog::Loading => return cx.pause_writes(ticket, request),
                // A producer's batch may be stored already, which only the stream's index can tell.
                Backlog::Full(full) if request.work.is_sequenced() => full_backlog = Some(full),
                Backlog::Full(full) => {
                    let failure = cx.refuse_for_backlog(&request.shard, full);
                    return cx.reply(ticket, Err(failure));
                }
            }
        }
        let shard = request.shard;
        let generation = request.generation;
        let admitted = |request, room| Admitted {
            ticket,
            generation,
            request,
            room,
        };
        let accepted = match request.work {
            Work::Append(payloads, publishers) => {
                logs.handle_append(cx, ticket, &shard, generation, &payloads, &publishers)
            }
            Work::Run(_) => unreachable!("`serve_now` takes a run apart"),
            Work::Stream(op, grant) => {
                if matches!(op, StreamOp::Trim(_)) {
                    self.groups.prepare_trim(cx, caches, &shard);
                }
                let request = StreamRequest {
                    ticket,
                    shard,
                    generation,
                    op,
                    grant,
                    since: cx.now,
                    full_backlog,
                };
                return logs.handle_stream_request(cx, request);
            }
            Work::Watch(read) => logs.handle_watch_read(cx, ticket, &shard, read),
            Work::Inspect(mut inspection) => {
                self.inspect(&shard, &mut inspection);
                return self.cx.reply(ticket, Ok(Response::Inspected(inspection)));
            }
            Work::Read(read) => logs.handle_read(cx, ticket, &shard, read),
            Work::Cache(request, room) => {
                let key = (shard, request.log());
                caches.submit(cx, &key, admitted(request, room))
            }
            Work::ListGroups(after) => {
                let reply = self.groups.list(cx, caches, &shard, &after);
                return cx.reply(ticket, reply);
            }
            Work::GroupWrite(log, request) => {
                caches.handle_request(cx, &(shard, log), admitted(request, usize::MAX))
            }
            Work::Group { group, op, room } => {
                cx.metrics.group_requests.inc();
                let request = GroupRequest {
                    ticket,
                    key: (shard, group),
                    generation,
                    op,
                    room,
                    since: cx.now,
                };
                return self.groups.handle_request(cx, caches, request);
            }
            Work::Replicate {
                log,
                sender,
                connection,
                body,
            } => {
                let (key, from) = (ReplicaLogKey { shard, log }, (sender, connection));
                let follower = &mut self.follower;
                return follower.handle_request(cx, ticket.into(), key, from, generation, body);
            }
            Work::ReplicateAll(shared) => return self.follower.handle_shared(cx, ticket, *shared),
            Work::Backup(request) => {
                return self.backups.handle_request(cx, ticket, &shard, &request);
            }
            Work::Fetch(request) => return self.handle_fetch(ticket, shard, &request),
            Work::Fence => return self.handle_fence(ticket, &shard, generation),
            Work::Cancel => {
                logs.handle_cancel(cx, ticket, &shard);
                return self.groups.handle_cancel(cx, ticket);
            }
        };
        if let Err(failure) = accepted {
            cx.reply(ticket, Err(failure));
        }
    }

    /// The reply to a request of this core, unless it was cancelled.
    pub(super) fn deliver(&mut self, id: u64, reply: Reply) {
        if let Ok(Response::Run(reply)) = reply {
            return self.deliver_to_run(id, reply);
        }
        let cx = &mut self.cx;
        let Some(waiter) = cx.take_waiter(id) else {
            return;
        };
        // A response of another kind is a bug; the failure that claims nothing stands in for it.
        macro_rules! reply {
            ($kind:ident) => {
                reply.and_then(|response| match response {
                    Response::$kind(response) => Ok(response),
                    _ => {
                        internal_fault(&cx.metrics, "a request got a reply of another kind");
                        Err(Failure::StorageFailed)
                    }
                })
            };
        }
        match waiter {
            Waiter::Run(_) => internal_fault(&cx.metrics, "a run got a reply of another kind"),
            Waiter::Produce(batch) => {
                let result = reply!(Stream);
                self.clients.handle_produced(cx, batch, result);
            }
            Waiter::Query(request) => self.clients.handle_query_reply(cx, request, reply),
            Waiter::Watch(request) => {
                let opened = reply!(Cache);
                self.clients.handle_watch_opened(cx, *request, opened);
            }
            Waiter::Cache(request) => {
                let result = reply!(Cache);
                self.clients.handle_cache_reply(cx, *request, result);
            }
            Waiter::Group(request) => {
                let result = reply!(Group).unwrap_or_else(|why| Err(GroupRefusal::Log(why)));
                self.clients.handle_group_reply(cx, id, request, result);
            }
            Waiter::Subscribe(request) => {
                let bounds = reply!(Read);
                self.clients.handle_bounds(cx, request, bounds);
            }
            Waiter::Subscription { token } => {
                let read = reply!(Read);
                self.clients
                    .subscriptions_mut()
                    .handle_read(cx, token, read);
            }
            Waiter::PeerBatches { frame, indexes } => {
                let answers = reply!(ReplicatedAll);
                self.peers
                    .handle_batch_answers(cx, frame, &indexes, answers)
            }
            Waiter::Peer(request) => self.peers.handle_reply(cx, request, reply),
            Waiter::Forward { token: id } => {
                self.forwards.handle_reply(cx, &mut self.links, id, reply);
                self.forwards
                    .serve_links(cx, &mut self.links, &mut self.leader);
            }
            Waiter::GroupRead(key, serial) => self.groups.handle_read(cx, &key, serial, reply),
            Waiter::GroupWrite(key, write) => {
                let (cx, caches) = (&mut self.leader.with(cx), &mut self.caches);
                self.groups.handle_written(cx, caches, &key, write, reply)
            }
            Waiter::Compaction(pass) => self.caches.handle_copied(cx, pass, reply.is_ok()),
        }
    }

    pub(super) fn take_completions(&mut self) {
        let mut completions = std::mem::take(&mut self.completions);
        self.cx.storage.poll_completions(&mut completions);
        self.cx.note_device_progress();
        if !completions.is_empty() {
            self.cx.prefetch_writers(&completions);
            self.copy_commit_totals();
        }
        for done in completions.drain(..) {
            self.moved_logs.push(done.log);
            self.complete(&done);
            self.dispatch();
        }
        self.completions = completions;
        self.leader.handle_completions_done(&mut self.cx);
        self.cx.poll_raised(&mut self.moved_logs);
        self.moved_logs.sort_unstable();
        self.moved_logs.dedup();
        for log in self.moved_logs.drain(..) {
            self.leader.handle_log_moved(&mut self.cx, log);
        }
        self.dispatch();
    }

    fn complete(&mut self, done: &Completion) {
        let (cx, leader) = (&mut self.cx, &mut self.leader);
        let Some(writer) = cx.take_writer(done.token) else {
            return;
        };
        let (log, is_durable) = (done.log, done.result.is_ok());
        if !is_durable {
            cx.forget_trim_of(log, done.token);
        }
        match writer {
            Writer::Publish(ticket, first) => {
                logs::handle_appended(&mut leader.with(cx), ticket, first, done)
            }
            Writer::Stream(write) => logs::handle_stream_write(&mut leader.with(cx), *write, done),
            // Their log goes on when it becomes readable, and starts over if they are undone.
            Writer::Copies => {}
            Writer::Abandoned | Writer::Floor => {}
            Writer::Piece { batch } => self.logs.handle_piece(cx, batch, done),
            Writer::Cache { write: id } => {
                self.caches.handle_written(&mut leader.with(cx), id, done)
            }
            Writer::Emptied => self.reused.has_news |= is_durable,
            Writer::Restore(ticket) => backup::handle_written(cx, ticket, done),
            Writer::Repair(job) => self.handle_repair(job, Input::Written(done.clone())),
            Writer::Placeholders(ticket) => self.handle_placeholders(ticket, done),
            Writer::Trim(pass) => self.caches.handle_trimmed(cx, pass, is_durable),
            Writer::Replica { replica, work } => {
                self.follower.handle_written(cx, replica, work, done)
            }
            Writer::Leader { led, epoch } => leader.handle_recorded(cx, led, epoch, is_durable),
            Writer::Generation(generation) => leader.handle_begun(cx, log, generation, is_durable),
        }
    }

    pub(super) fn take_disk_reads(&mut self) {
        while let Some((reader, read)) = self.cx.poll_disk_read() {
            if matches!(read, Err(ReadError::Damaged { .. } | ReadError::Io(_))) {
                self.handle_failed_read();
            }
            let (cx, leader) = (&mut self.cx, &mut self.leader);
            match reader {
                Reader::Request {
                    ticket,
                    end,
                    is_shared,
                } => cx.reply(ticket, logs::disk_reply(read, end, is_shared)),
                Reader::Watcher {
                    ticket,
                    request,
                    end,
                } => cx.reply(ticket, logs::watch_reply(&request, read, end)),
                Reader::Watchers { log, from, end } => {
                    self.logs
                        .handle_watchers_read(&mut leader.with(cx), log, from, end, read)
                }
                Reader::Index { log, serial } => {
                    self.logs
                        .handle_index_read(&mut leader.with(cx), log, serial, read)
                }
                Reader::Floor { log, serial } => {
                    if cx.handle_floor_read(log, serial, read) {
                        let cx = &mut leader.with(cx);
                        self.logs.handle_readable(cx, log);
                        self.groups.retry_waiting(cx, &mut self.caches);
                    }
                }
                Reader::Backlog { log } => cx.handle_backlog_read(log, read),
                Reader::RewindTarget { log, offset } => cx.handle_rewind_target(log, offset, read),
                Reader::PlannedBacklog => self.groups.sizes.handle_read(cx, read),
                Reader::GroupAge { log, offset } => {
                    self.groups.ages.handle_read(cx, log, offset, read)
                }
                Reader::Cache { read: id } => {
                    self.caches.handle_read(&mut leader.with(cx), id, read)
                }
                Reader::Replica { replica, work } => {
                    self.follower.handle_read(cx, replica, work, read)
                }
                Reader::Backup(ticket, request) => self.backups.handle_read(ticket, request, read),
                Reader::Fetch(fetch) => self.handle_fetch_read(fetch, read),
                Reader::Repair(job) => self.handle_repair(job, Input::Read(read)),
                Reader::BesideLoss(ticket, loss) => self.write_placeholders(ticket, *loss, read),
                Reader::BeforeStart { led, epoch } => {
                    leader.handle_before_start(cx, led, epoch, read)
                }
                Reader::Leader { fetch } => {
                    if let Some((node, request)) = leader.handle_fetched(cx, fetch, read) {
                        self.links.replicate(cx, leader, &node, request);
                    }
                }
            }
            self.dispatch();
        }
    }

    /// Moves requests from the replication queues to the links.
    pub(super) fn replicate(&mut self) {
        let (cx, leader) = (&mut self.cx, &mut self.leader);
        while let Some(node) = leader.poll_queue() {
            match self.links.connect(cx, &node) {
                LinkState::Up => {
                    let may_share = self.links.takes_shared_batches(&node);
                    while let Some(request) = leader.poll_frame(cx, &node, may_share) {
                        self.links.replicate(cx, leader, &node, request);
                        // At once: a refusal changes what the leader sends next.
                        self.forwards.serve_links(cx, &mut self.links, leader);
                    }
                }
                LinkState::Pending => {}
                LinkState::RetryAt(at) => leader.retry_queue(cx, node, at),
            }
        }
    }
}
