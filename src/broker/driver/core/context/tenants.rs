//! The tenants of a core: their numbers, their time, and their requests that wait for a slice.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::storage::LogIo;
use super::{Context, Request, StreamOp, Ticket, Work};
use crate::catalog::{Catalog, NameMap};
use crate::driver::core::host::Host;
use crate::ids::TenantId;
use crate::proto::pacing::cost_of_bytes;
use crate::proto::shares::{Activity, Cap, Queues, Slices, Tenant};

/// The share of a paced tenant on a shared CPU, unless `busy-tenant-percent` is set.
const SHARED_CPU_PERCENT: u32 = 10;

#[derive(Default)]
pub(super) struct Tenants {
    /// A tenant keeps its number when it leaves the catalog, since it may still hold something.
    numbers: NameMap<TenantId, Tenant>,
    /// By number, from 1.
    names: Vec<TenantId>,
    /// The index of the name that was looked up last; the next is mostly the same.
    last: Cell<usize>,
    are_several: bool,
    slices: Slices,
    /// The setting `busy-tenant-percent`, unless it is 0.
    busy_percent: Option<u32>,
    is_cpu_shared: bool,
    /// Bound: each is one of the requests that a client or peer may have unanswered.
    deferred: Queues<(Ticket, Request)>,
}

impl Tenants {
    pub(super) fn of(catalog: &Catalog, busy_percent: Option<u32>) -> Self {
        let mut tenants = Self {
            busy_percent: busy_percent.filter(|it| *it > 0),
            ..Self::default()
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

/// A sole tenant's long slices need no exact clock, and a request reads it several times. Contention must not
/// choose the clock: it begins within a slice, which would then be charged the difference between the two.
fn slice_time(are_several: bool, host: &impl Host) -> Instant {
    match are_several {
        true => host.now(),
        false => host.coarse_now(),
    }
}

fn waits_for_disk(slices: &Slices, io: &LogIo, tenant: Tenant) -> bool {
    slices.is_contended() && io.has_write_backlog(tenant)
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

    /// Whether several tenants have used this core lately.
    pub(crate) fn is_contended(&self) -> bool {
        self.tenants.slices.is_contended()
    }

    pub(crate) fn is_paused(&self, tenant: Tenant) -> bool {
        self.tenants.slices.pacer.is_paused(tenant)
    }

    /// Whether the queues hold work of a tenant that pacing has not paused.
    pub(crate) fn has_runnable<T>(&self, queues: &Queues<T>) -> bool {
        queues.tenants().any(|it| !self.is_paused(it))
    }

    /// When the first pause of a paced tenant ends.
    pub(crate) fn next_resume(&self) -> Option<Instant> {
        self.tenants.slices.pacer.next_resume()
    }

    #[cfg(feature = "runtime")]
    pub(crate) fn is_pacing(&self) -> bool {
        self.tenants.slices.pacer.is_pacing()
    }

    /// Whether other threads compete for this core's CPU.
    pub(crate) fn is_cpu_shared(&self) -> bool {
        self.tenants.is_cpu_shared
    }

    #[cfg(feature = "runtime")]
    pub(crate) fn set_cpu_shared(&mut self, is_shared: bool) {
        self.tenants.is_cpu_shared = is_shared;
    }

    /// Charges work outside a tenant's slices to its pace.
    pub(crate) fn pace(&mut self, tenant: Tenant, cost: Duration) {
        self.tenants.slices.pacer.charge(tenant, cost, self.now);
    }

    /// Charges bytes from or to a client to its tenant's pace.
    #[inline]
    pub(crate) fn pace_bytes(&mut self, tenant: Tenant, bytes: u64) {
        if self.is_contended() && bytes > 0 {
            self.pace(tenant, cost_of_bytes(bytes));
        }
    }

    /// Charges a client's complete frame to its tenant's pace.
    #[inline]
    pub(crate) fn pace_frame(&mut self, tenant: Tenant, bytes: u64) {
        if self.is_contended() {
            self.tenants
                .slices
                .pacer
                .charge_frame(tenant, bytes, self.now);
        }
    }

    pub(crate) fn renew_slices(&mut self) {
        self.tenants.slices.on_turn(self.now);
        let default = self.tenants.is_cpu_shared.then_some(SHARED_CPU_PERCENT);
        let percent = self.tenants.busy_percent.or(default);
        let percent = percent.filter(|_| self.is_contended());
        let pauses = self.tenants.slices.pacer.on_turn(percent, self.now);
        if pauses > 0 {
            self.metrics.tenant_pauses.add(pauses);
        }
    }

    /// Whether the tenant has time left in this turn. If so, what follows is charged to it.
    pub(crate) fn start_slice(&mut self, tenant: Tenant, activity: Activity) -> bool {
        let now = slice_time(self.tenants.are_several, &self.host);
        self.tenants.slices.start(tenant, activity, now)
    }

    pub(crate) fn end_slice(&mut self) {
        if self.tenants.slices.is_running() {
            let now = slice_time(self.tenants.are_several, &self.host);
            self.tenants.slices.stop(now);
        }
    }

    pub(crate) fn note_scan(&mut self) {
        self.tenants.slices.note_scan();
    }

    /// Whether a request may be served now. If not, it has to wait behind the others of its tenant.
    pub(crate) fn has_turn(&mut self, request: &Request) -> bool {
        let tenant = self.tenant(&request.shard.tenant);
        self.tenants.slices.note_active(tenant, self.now);
        // Replication says nothing about a tenant's load: a few batches may carry all that its leader can take.
        if self.is_contended()
            && !matches!(
                request.work,
                Work::Replicate { .. } | Work::Fence | Work::Backup(_) | Work::Fetch(_)
            )
        {
            let pacer = &mut self.tenants.slices.pacer;
            if let Work::Append(payloads, _) = &request.work {
                // The core that received these bytes has paced them.
                let bytes = payloads.as_wire().len() as u64;
                pacer.observe(tenant, cost_of_bytes(bytes), self.now);
            }
            pacer.on_request(tenant, self.now);
        }
        let is_first = !self.tenants.deferred.holds(tenant);
        let is_held = waits_for_disk(&self.tenants.slices, &self.io, tenant);
        match &request.work {
            Work::Replicate { .. }
            | Work::Fence
            | Work::Backup(_)
            | Work::Fetch(_)
            | Work::GroupWrite(..) => true,
            Work::Append(..) if is_held => false,
            Work::Stream(op, _) if is_held && !matches!(op, StreamOp::State { .. }) => false,
            Work::Cache(it, _) if is_held && it.forward_op().is_write() => false,
            // An append costs what its bytes cost, and receiving those took a slice.
            Work::Append(..) | Work::Cancel => is_first,
            _ => is_first && self.start_slice(tenant, Activity::Serving),
        }
    }

    /// Has a request served when it is its tenant's turn.
    pub(crate) fn defer_request(&mut self, ticket: Ticket, request: Request) {
        let tenant = self.tenant(&request.shard.tenant);
        self.tenants.deferred.push(tenant, (ticket, request));
    }

    pub(crate) fn poll_deferred(&mut self) -> Option<(Ticket, Request)> {
        let (
            Tenants {
                slices,
                deferred,
                are_several,
                ..
            },
            host,
        ) = (&mut self.tenants, &self.host);
        deferred.pop(|tenant| {
            !waits_for_disk(slices, &self.io, tenant)
                && slices.start(tenant, Activity::Serving, slice_time(*are_several, host))
        })
    }

    /// Whether a deferred request waits for nothing but a slice.
    pub(crate) fn has_requests_to_resume(&self) -> bool {
        let mut waiting = self.tenants.deferred.tenants();
        waiting.any(|it| !self.is_paused(it) && !waits_for_disk(&self.tenants.slices, &self.io, it))
    }

    pub(crate) fn deferred_requests(&self) -> usize {
        self.tenants.deferred.len()
    }
}
