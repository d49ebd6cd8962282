//! The tenants of a core: their numbers, their time, and their requests that wait for a slice.

use std::cell::Cell;
use std::time::{Duration, Instant};

use felix_uring_catalog::{Catalog, NameMap};
use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::Operation;
use felix_uring_machines::scheduler::{Activity, Scheduler};
use felix_uring_machines::shares::{Cap, Pool, Queues, Tenant};
use felix_uring_protocol::ids::TenantId;

use super::{Context, Request, Ticket, Work};
use crate::event_loop::host::Host;

/// Small steps of one activity are timed together until they amount to so many bytes, which is some tens of microseconds.
const UNTIMED_BYTES: usize = 8 << 10;
/// What a step counts for beyond its own bytes.
const STEP_BYTES: usize = 256;

pub(super) struct Tenants {
    /// A tenant keeps its number when it leaves the catalog, since it may still hold something.
    numbers: NameMap<TenantId, Tenant>,
    /// By number, from 1.
    names: Vec<TenantId>,
    /// The index of the name that was looked up last; the next is mostly the same.
    last: Cell<usize>,
    are_several: bool,
    scheduler: Scheduler,
    /// The work since the scheduler was last given the time.
    untimed_bytes: usize,
    is_disk_stalled: bool,
    /// Bound, of both queues: each is one of the requests that a client or peer may have unanswered.
    deferred: Queues<(Ticket, Request)>,
    /// Reads have a queue of their own, so that subscribers do not wait behind their tenant's publishers.
    deferred_reads: Queues<(Ticket, Request)>,
    /// How many of `deferred` are writes of this core's own clients.
    own_writes: Pool,
}

impl Tenants {
    pub(super) fn of(catalog: &Catalog, busy_percent: u32) -> Self {
        let mut tenants = Self {
            numbers: NameMap::default(),
            names: Vec::new(),
            last: Cell::new(0),
            are_several: false,
            scheduler: Scheduler::new(busy_percent),
            untimed_bytes: 0,
            is_disk_stalled: false,
            deferred: Queues::default(),
            deferred_reads: Queues::default(),
            own_writes: Pool::default(),
        };
        tenants.add(catalog);
        tenants
    }

    pub(super) fn add(&mut self, catalog: &Catalog) {
        self.are_several = catalog.tenants().len() > 1;
        for tenant in catalog.tenants() {
            self.numbers.entry(tenant.id.clone()).or_insert_with(|| {
                self.names.push(tenant.id.clone());
                Tenant(self.names.len())
            });
        }
    }
}

impl<H: Host> Context<H> {
    pub(crate) fn tenant(&self, name: &TenantId) -> Tenant {
        let Tenants {
            numbers,
            names,
            last,
            ..
        } = &self.tenants;
        if names.get(last.get()) != Some(name) {
            match numbers.get(name) {
                Some(Tenant(number)) => last.set(number - 1),
                None => return Tenant::NONE,
            }
        }
        Tenant(last.get() + 1)
    }

    pub(crate) fn has_several_tenants(&self) -> bool {
        self.tenants.are_several
    }

    /// A limit of this size, as the tenants of the catalog share it.
    pub(crate) fn cap(&self, max: usize) -> Cap {
        let is_shared = self.tenants.are_several;
        Cap { max, is_shared }
    }

    /// Whether the queues hold work of a tenant that pacing has not paused.
    pub(crate) fn has_runnable<T>(&self, queues: &Queues<T>) -> bool {
        let scheduler = &self.tenants.scheduler;
        queues.tenants().any(|it| !scheduler.is_paused(it))
    }

    /// When the first pause of a paced tenant ends.
    pub(crate) fn next_resume(&self) -> Option<Instant> {
        Some(self.started + self.tenants.scheduler.next_resume()?)
    }

    /// Charges bytes from or to a client to its tenant's time.
    #[inline]
    pub(crate) fn charge_bytes(&mut self, tenant: Tenant, activity: Activity, bytes: u64) {
        if bytes > 0 {
            self.tenants.untimed_bytes += bytes as usize;
            let (scheduler, now) = (&mut self.tenants.scheduler, self.mono.since(MonoTime::ZERO));
            scheduler.charge_bytes((tenant, activity), bytes, now);
        }
    }

    pub(crate) fn renew_slices(&mut self) {
        let now = self.mono.since(MonoTime::ZERO);
        let pauses = self.tenants.scheduler.on_turn(now);
        if pauses > 0 {
            self.metrics.tenant_pauses.add(pauses);
        }
    }

    fn uptime(&self) -> Duration {
        self.host.now() - self.started
    }

    /// Whether the tenant has time left in this turn. If so, what follows is charged to it.
    pub(crate) fn start_slice(&mut self, tenant: Tenant, activity: Activity) -> bool {
        let now = self.uptime();
        self.tenants.untimed_bytes = 0;
        self.tenants.scheduler.start(tenant, activity, now)
    }

    /// [`Self::start_slice`] for a step whose time grows with `bytes`, and with what is charged by
    /// [`Self::charge_bytes`]. A few small steps are timed together, since reading the clock would be a tenth of each.
    pub(crate) fn continue_slice(
        &mut self,
        tenant: Tenant,
        activity: Activity,
        bytes: usize,
    ) -> bool {
        self.tenants.untimed_bytes += bytes + STEP_BYTES;
        let is_running = self.tenants.scheduler.is_charging(tenant, activity);
        is_running && self.tenants.untimed_bytes < UNTIMED_BYTES
            || self.start_slice(tenant, activity)
    }

    pub(crate) fn end_slice(&mut self) {
        if self.tenants.scheduler.is_running() {
            let now = self.uptime();
            self.tenants.scheduler.stop(now);
        }
    }

    pub(crate) fn set_disk_stalled(&mut self, is_stalled: bool) {
        self.tenants.is_disk_stalled = is_stalled;
    }

    /// Whether the tenant's writes have to wait for a commit. On a stalled disk they go on, to be told of the next leader.
    fn waits_for_disk(&self, tenant: Tenant) -> bool {
        // Enough for the commits in flight and for those that follow them, so that the disk never waits.
        let max_bytes = 2 * self.settings.bulk_queued_bytes;
        self.io.led_bytes(tenant) >= max_bytes && !self.tenants.is_disk_stalled
    }

    /// Whether a request may be served now. If not, it has to wait behind the others of its tenant.
    pub(crate) fn has_turn(&mut self, request: &Request) -> bool {
        let tenant = self.tenant(&request.shard.tenant);
        let is_first = !self.tenants.deferred.holds(tenant);
        let is_first_read = !self.tenants.deferred_reads.holds(tenant);
        let is_write = match &request.work {
            Work::Replicate { .. }
            | Work::ReplicateAll(_)
            | Work::Fence
            | Work::Backup(_)
            | Work::Fetch(_)
            | Work::GroupWrite(..) => return true,
            Work::Cancel => return is_first && is_first_read,
            Work::Read(_) | Work::Watch(_) => {
                return is_first_read && self.start_slice(tenant, Activity::Reading);
            }
            work => work.is_client_write(),
        };
        if let Work::Cache(cache, _) = &request.work
            && !matches!(cache.operation, Operation::Watch { .. })
        {
            return is_first
                && !(is_write && self.waits_for_disk(tenant))
                && self.continue_slice(tenant, Activity::Serving, cache.held_bytes());
        }
        // The lone appends that one read of a peer has brought are timed together, which saves reading the clock for each.
        let is_timed = matches!(request.work, Work::Append(..))
            && self
                .tenants
                .scheduler
                .is_charging(tenant, Activity::Serving);
        is_first
            && !(is_write && self.waits_for_disk(tenant))
            && (is_timed || self.start_slice(tenant, Activity::Serving))
    }

    /// Has a request served when it is its tenant's turn.
    pub(crate) fn defer_request(&mut self, ticket: Ticket, mut request: Request) {
        self.start_waiting(&mut request);
        let tenant = self.tenant(&request.shard.tenant);
        if self.is_own_write(ticket, &request) {
            self.tenants.own_writes.take(tenant, 1);
        }
        let queue = match request.work {
            Work::Read(_) | Work::Watch(_) | Work::Cancel => &mut self.tenants.deferred_reads,
            _ => &mut self.tenants.deferred,
        };
        queue.push(tenant, (ticket, request));
    }

    pub(crate) fn poll_deferred(&mut self) -> Option<(Ticket, Request)> {
        while !self.tenants.deferred_reads.is_empty() {
            let mut reads = std::mem::take(&mut self.tenants.deferred_reads);
            let next = reads.pop(|it| self.start_slice(it, Activity::Reading));
            self.tenants.deferred_reads = reads;
            match next {
                // What it cancels may be in either queue, so it passes through both.
                Some(it) if matches!(it.1.work, Work::Cancel) => {
                    let tenant = self.tenant(&it.1.shard.tenant);
                    self.tenants.deferred.push(tenant, it);
                }
                Some(it) => return Some(it),
                None => break,
            }
        }
        if self.tenants.deferred.is_empty() {
            return None;
        }
        let mut requests = std::mem::take(&mut self.tenants.deferred);
        let next = requests.pop(|tenant| self.start_serving(tenant));
        self.tenants.deferred = requests;
        let (ticket, request) = next?;
        if self.is_own_write(ticket, &request) {
            let tenant = self.tenant(&request.shard.tenant);
            self.tenants.own_writes.release(tenant, 1);
        }
        Some((ticket, request))
    }

    fn is_own_write(&self, ticket: Ticket, request: &Request) -> bool {
        ticket.core == self.index && !request.is_forwarded && request.work.is_client_write()
    }

    /// Whether the tenant's clients may be read now. If so, what follows is charged to the tenant.
    pub(crate) fn start_receiving(&mut self, tenant: Tenant) -> bool {
        !self.is_outrun_by_clients(tenant) && self.continue_slice(tenant, Activity::Receiving, 0)
    }

    /// Whether the tenant's clients on this core write more than the core has time for. Receiving their surplus only to
    /// refuse it would take yet more of that time, so flow control has to hold them back.
    fn is_outrun_by_clients(&self, tenant: Tenant) -> bool {
        let Some(queue) = self.tenants.deferred.of(tenant) else {
            return false;
        };
        let oldest = queue.front().and_then(|(_, request)| request.waits_since);
        let is_standing =
            oldest.is_some_and(|since| self.mono >= since + self.settings.write_goal() / 4);
        // A flood from other cores or brokers must not shut this core's clients out.
        let sources = usize::from(self.settings.cores) + 1;
        let has_share = self.tenants.own_writes.held_by(tenant) * sources >= queue.len();
        is_standing && has_share && !self.waits_for_disk(tenant)
    }

    /// Whether a request of the tenant that has waited may be served now. If so, what follows is charged to the tenant.
    pub(super) fn start_serving(&mut self, tenant: Tenant) -> bool {
        !self.waits_for_disk(tenant) && self.start_slice(tenant, Activity::Serving)
    }

    /// Whether a request that has waited needs nothing but a slice.
    pub(crate) fn has_requests_to_resume(&self) -> bool {
        let scheduler = &self.tenants.scheduler;
        let mut waiting = self
            .tenants
            .deferred
            .tenants()
            .chain(self.writes.admission.ready_tenants());
        waiting.any(|tenant| !scheduler.is_paused(tenant) && !self.waits_for_disk(tenant))
            || self.has_runnable(&self.tenants.deferred_reads)
    }

    pub(crate) fn deferred_requests(&self) -> usize {
        self.tenants.deferred.len()
            + self.tenants.deferred_reads.len()
            + self.writes.admission.waiting()
    }
}
