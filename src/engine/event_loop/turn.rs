//! The event loop of a core.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::context::{Control, CoreMessage, Slice, Ticket, Timer};
use super::links::Fetcher;
use crate::event_loop::host::{Host, Mesh, Network, Storage};

use super::EventLoop;

/// Messages of other cores taken in one turn.
const MESSAGE_QUANTUM: usize = 1024;

impl<H: Host> EventLoop<H> {
    /// Opens what the catalog assigns to this core. Call it once, before the first turn.
    pub fn start(&mut self) {
        self.cx.open_kept_streams();
        self.cx.tick();
        match self.cx.is_on_etcd() {
            true => {
                // No part has seen a catalog yet, so every shard must count as changed.
                self.cx.routes = Arc::new(self.cx.routes.emptied());
                self.on_catalog(&Arc::clone(self.cx.routes.catalog()));
            }
            false => {
                self.reopen_damaged();
                self.leader.lead_assigned(&mut self.cx);
            }
        }
        self.cx.storage.on_known_logs_opened();
        self.caches.plan_preloads(&self.cx);
        self.links.ping(&mut self.cx, &mut self.leader);
    }

    /// One turn. True when there is work left that waits for nothing.
    pub fn turn(&mut self) -> bool {
        self.cx.tick();
        self.cx.tick_leases();
        self.cx.renew_slices();
        self.cx.metrics.loop_turns.inc();

        let mut is_busy = self.read_network();
        is_busy |= self.read_other_threads();
        let slice = self.complete_io_and_timers();
        is_busy |= self.run_queues();
        is_busy |= self.commit_and_send();

        if let Some(slice) = slice.filter(|_| self.cx.host.publishes_status()) {
            self.report_slice(&slice);
        }
        let took = (self.cx.host.now() - self.cx.now).as_micros() as u64;
        if took > self.cx.metrics.longest_turn_us.get() {
            self.cx.metrics.longest_turn_us.set(took);
        }
        is_busy || self.has_ready_work()
    }

    /// Step 1. What has waited for its tenant's slice goes first, so that new requests do not overtake it. Access is checked
    /// before any stream is read, so that a revoked client gets no further request in. The publishes of all connections
    /// leave together at the end.
    fn read_network(&mut self) -> bool {
        self.run_deferred();
        if self.clients.has_access_work(&self.cx) {
            self.clients.check_access(&mut self.cx);
            self.dispatch();
        }
        let has_more = self.cx.pump.poll_io(self.cx.now);
        while let Some(event) = self.cx.pump.next_event() {
            self.on_pump_event(event);
            self.dispatch_unless_gathering();
        }
        for (conn, stream) in std::mem::take(&mut self.cx.read_again) {
            self.on_readable(conn, stream);
            self.dispatch_unless_gathering();
        }
        self.dispatch();
        self.send_runs();
        has_more
    }

    /// Step 2. It comes before the completions, so that no write is acknowledged under a catalog that has been replaced
    /// already.
    fn read_other_threads(&mut self) -> bool {
        let has_more = self.take_messages();
        while let Some(control) = self.cx.host.poll_control() {
            // A stray datagram may have brought publishes, which were checked under the present catalog.
            self.send_runs();
            self.on_control(control);
            self.dispatch();
        }
        has_more
    }

    /// Step 3. Timers and slow deadlines come after all other input, so that nothing times out whose answer has arrived.
    /// Returns the shards that housekeeping has visited, if a slice was due.
    fn complete_io_and_timers(&mut self) -> Option<Slice> {
        self.take_completions();
        // Writes that have waited for these completions join this turn's commit.
        self.serve_deferred();
        self.take_disk_reads();
        while let Some(timer) = self.cx.timers.pop_due(self.cx.mono) {
            self.on_timer(timer);
            self.dispatch();
        }
        let is_housekeeping = self.cx.now >= self.housekeep_at;
        if is_housekeeping || self.reused.has_news {
            self.retry_catalog();
        }
        if is_housekeeping {
            self.housekeep_at = self.cx.now + self.cx.limits.housekeeping_period;
        }
        let is_slice_due = self.cx.now >= self.sweep.due_at();
        let slice = is_slice_due.then(|| self.sweep.take_slice(&self.cx, self.housekeep_at));
        // The round enters the tenants' stored bytes in the ledger, so their sum is completed before it.
        if let Some(slice) = &slice {
            self.weigh_shards(slice);
        }
        if is_housekeeping {
            self.housekeep();
        }
        // The shards come after the round, which has looked for faults of the storage.
        if let Some(slice) = &slice {
            self.housekeep_shards(slice);
        }
        slice
    }

    /// Step 4. Each queue runs once, after all input, so that what the turn has added to it leaves together.
    fn run_queues(&mut self) -> bool {
        self.send_runs();
        self.clients.subscriptions_mut().advance(&mut self.cx);
        self.caches.run_chores(&mut self.leader.with(&mut self.cx));
        self.backups
            .send_blocks(&mut self.leader.with(&mut self.cx));
        self.replicate();
        let has_more = self.leader.has_held_batches() && self.send_catch_up();
        while let Some((node, token, request)) = self.leader.poll_load_request() {
            self.links
                .fetch(&mut self.cx, &node, Fetcher::HandOver(token), request);
        }
        self.caches.load_standbys(&mut self.cx, &self.follower);
        self.caches.preload(&mut self.leader.with(&mut self.cx));
        if self.caches.is_compaction_due() {
            self.caches.compact(&mut self.leader.with(&mut self.cx));
        }
        if self.leader.end_linger_of_trimmed(&mut self.cx) {
            self.replicate();
        }
        // The links run after everything that queues frames for them.
        self.forwards
            .serve_links(&mut self.cx, &mut self.links, &mut self.leader);
        self.forwards
            .start_ready(&mut self.cx, &mut self.links, &mut self.leader);
        self.logs.append_piece(&mut self.leader.with(&mut self.cx));
        has_more
    }

    /// Step 5. It comes last, so that the turn's appends share a commit, its answers share packets, and another core is
    /// woken once.
    fn commit_and_send(&mut self) -> bool {
        self.cx.reply_to_runs();
        self.dispatch();
        // Hand-overs and stops wait for queues to be empty, so they are judged when the turn adds nothing more.
        self.advance_hand_overs();
        if self.cx.stop.has_begun() {
            self.review_stop();
        }
        let mut has_more = self.logs.is_piece_due(&self.cx);
        self.logs.end_turn();
        self.cx.storage.kick();
        self.cx.send_backlog();
        has_more |= self.cx.pump.flush(self.cx.now);
        // Sending has made room for streams that were paused.
        self.peers.resume(&mut self.cx);
        has_more |= self.resume_clients();
        self.cx.port.flush_wakes();
        has_more | self.caches.free_discarded()
    }

    fn advance_hand_overs(&mut self) {
        if self
            .groups
            .save_for_hand_over(&mut self.leader.with(&mut self.cx))
        {
            self.dispatch();
        }
        self.leader.hand_over(&mut self.cx, |shard| {
            self.logs.has_batches(shard) || self.groups.has_queued_writes(shard)
        });
    }

    /// Whether a step has left work for an earlier one, which the next turn must do without waiting for input.
    fn has_ready_work(&self) -> bool {
        !self.cx.read_again.is_empty()
            || self.clients.subscriptions().has_work(&self.cx)
            || self.clients.has_access_work(&self.cx)
            || self.cx.has_backlog()
            || self.cx.has_open_runs()
            || self.forwards.has_open_runs()
            || self.caches.is_compaction_due()
            || self.links.has_work()
            || self.leader.has_woken_queue()
            || self.leader.has_load_requests()
    }

    /// Sends the held batches of lagging followers whose turn has come. True if more wait only for the next turn.
    #[cold]
    fn send_catch_up(&mut self) -> bool {
        while let Some((node, frame)) = self.leader.poll_catch_up(&mut self.cx) {
            self.links
                .replicate(&mut self.cx, &mut self.leader, &node, frame);
            // At once, so that the link's work counts for the slice.
            self.forwards
                .serve_links(&mut self.cx, &mut self.links, &mut self.leader);
        }
        self.cx.end_slice();
        self.leader.has_catch_up_to_resume()
    }

    /// A round of housekeeping: checks the slow deadlines. Work for every shard belongs in [`Self::housekeep_shards`].
    fn housekeep(&mut self) {
        self.links.survey(&mut self.cx);
        self.links.tell_group_names(&mut self.cx);
        self.account_for_tenants();
        self.check_isolation();
        self.cx.log_trims();
        self.cx.prune_answers();
        self.cx.writes.admission.housekeep();
        self.follower.housekeep(&mut self.cx);
        self.housekeep_repairs();
        self.delete_unassigned();
        self.forget_removed();
        self.peers.housekeep(&mut self.cx);
        self.clients.release_ended(&mut self.cx);
        self.clients.release_reservations();
        self.forwards.housekeep();
        self.backups.housekeep(&self.cx);
        self.cx.find_floors();
        self.caches.housekeep(&mut self.leader.with(&mut self.cx));
        self.groups.housekeep(&mut self.cx);
        self.leader.housekeep(&mut self.cx);
    }

    /// Checks the slow deadlines of these shards and their logs.
    fn housekeep_shards(&mut self, slice: &Slice) {
        let logs = self.cx.logs_of_shards(&slice.shards);
        self.repair_stuck_replicas(&slice.shards);
        // The groups come first, so that retention follows their positions in the same turn.
        self.groups
            .housekeep_shards(&mut self.leader.with(&mut self.cx), &mut self.caches, slice);
        self.logs
            .housekeep(&mut self.leader.with(&mut self.cx), &logs);
        if slice.is_last {
            self.logs.report_obstacles(&self.cx);
        }
        self.caches
            .housekeep_logs(&mut self.leader.with(&mut self.cx), &logs);
        self.groups.drop_idle(&mut self.cx, &slice.shards);
        for follower in self.leader.housekeep_shards(&mut self.cx, &slice.shards) {
            self.links.connect(&mut self.cx, &follower);
        }
    }

    /// When the next turn is due if nothing arrives.
    pub fn next_deadline(&self) -> Instant {
        let due = self.cx.timers.next();
        let due = due.map(|at| self.cx.started + Duration::from_micros(at.as_micros()));
        let review = (self.cx.stop.has_begun()).then(|| self.cx.now + super::stop::REVIEW_PERIOD);
        let deadlines = due.into_iter().chain(self.cx.next_resume()).chain(review);
        deadlines.fold(self.housekeep_at.min(self.sweep.due_at()), Instant::min)
    }

    fn take_messages(&mut self) -> bool {
        let mut messages = Vec::new();
        let taken = self.cx.port.drain(MESSAGE_QUANTUM, |from, message| {
            messages.push((from, message))
        });
        for (from, message) in messages {
            self.on_message(from, message);
            self.dispatch();
        }
        taken == MESSAGE_QUANTUM
    }

    fn on_message(&mut self, from: usize, message: CoreMessage) {
        match message {
            CoreMessage::Stray { endpoint, datagram } => {
                self.cx.pump.inject(endpoint, datagram, self.cx.now);
                while let Some(event) = self.cx.pump.next_event() {
                    self.on_pump_event(event);
                    self.dispatch();
                }
            }
            CoreMessage::Request { id, request } => {
                self.serve(Ticket::new(from as u16, id), *request);
            }
            CoreMessage::Reply { id, reply } => self.deliver(id, reply),
        }
    }

    fn on_timer(&mut self, timer: Timer) {
        let cx = &mut self.cx;
        match timer {
            Timer::Forward { token } => self.forwards.handle_timer(cx, &mut self.links, token),
            Timer::Link { node } => self.links.handle_timer(cx, &node),
            Timer::Ping => self.links.ping(cx, &mut self.leader),
            Timer::ClosePeer { conn, reason } => self.peers.handle_timer(cx, conn, reason),
            Timer::ClientConn { conn } => self.clients.handle_timer(cx, conn),
            Timer::ClientStream { conn, stream } => {
                self.clients.handle_stream_timer(cx, (conn, stream))
            }
            Timer::Leader { led } => self.leader.handle_timer(cx, led),
            Timer::ReplicationQueue { node } => self.leader.handle_queue_timer(&node),
            Timer::Linger => self.leader.handle_linger_timer(cx),
            Timer::Group(key) => self.groups.handle_timer(cx, &key),
            Timer::Rate { tenant, direction } => {
                for waiter in cx.release_throttled(&tenant, direction) {
                    self.clients.release(cx, waiter);
                }
            }
            Timer::WaitingWrites => cx.expire_writes(),
            Timer::WaitingForwards => self.forwards.expire_waiting(cx),
            Timer::Compaction => self.caches.compact(&mut self.leader.with(cx)),
        }
    }

    fn on_control(&mut self, control: Control) {
        match control {
            Control::Catalog(catalog) => {
                self.on_catalog(&catalog);
                self.abandon_stalled_writes();
                self.restart_waiting_writes();
            }
            Control::Stored(proposal) => self.leader.handle_stored(&mut self.cx, &proposal),
            Control::Resolved { node, addrs } => self.links.handle_resolved(node, addrs),
            Control::EndLog(why) => self.cx.storage.fail(why),
            Control::Drain => self.begin_drain(),
            Control::Cut => {
                self.must_cut = true;
                self.clients.time_out_publishes(&mut self.cx);
            }
        }
    }
}
