//! The tenants of a core: their numbers, their time, and their requests that wait for a slice.

use std::cell::Cell;

use super::{Context, Request, Ticket, Work};
use crate::catalog::{Catalog, NameMap};
use crate::driver::core::host::Host;
use crate::ids::TenantId;
use crate::proto::shares::{Activity, Cap, Queues, Slices, Tenant};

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
    /// Bound: each is one of the requests that a client or peer may have unanswered.
    deferred: Queues<(Ticket, Request)>,
}

impl Tenants {
    pub fn of(catalog: &Catalog) -> Self {
        let mut tenants = Self::default();
        tenants.add(catalog);
        tenants
    }

    pub fn add(&mut self, catalog: &Catalog) {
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
    pub fn tenant(&self, name: &TenantId) -> Tenant {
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

    pub fn has_several_tenants(&self) -> bool {
        self.tenants.are_several
    }

    /// A limit of this size, as the tenants of the catalog share it.
    pub fn cap(&self, max: usize) -> Cap {
        let is_shared = self.tenants.are_several;
        Cap { max, is_shared }
    }

    /// Whether several tenants have used this core lately.
    pub fn is_contended(&self) -> bool {
        self.tenants.slices.is_contended()
    }

    pub fn renew_slices(&mut self) {
        self.tenants.slices.on_turn(self.now);
    }

    /// Whether the tenant has time left in this turn. If so, what follows is charged to it.
    pub fn start_slice(&mut self, tenant: Tenant, activity: Activity) -> bool {
        self.tenants.slices.start(tenant, activity, self.host.now())
    }

    pub fn end_slice(&mut self) {
        if self.tenants.slices.is_running() {
            self.tenants.slices.stop(self.host.now());
        }
    }

    /// Whether a request may be served now. If not, it has to wait behind the others of its tenant.
    pub fn has_turn(&mut self, request: &Request) -> bool {
        let tenant = self.tenant(&request.shard.tenant);
        self.tenants.slices.note_active(tenant, self.now);
        let is_first = !self.tenants.deferred.holds(tenant);
        match request.work {
            Work::Replicate { .. } | Work::Fence | Work::GroupWrite(..) => true,
            // An append costs what its bytes cost, and receiving those took a slice.
            Work::Append(..) | Work::Cancel => is_first,
            _ => is_first && self.start_slice(tenant, Activity::Serving),
        }
    }

    /// Has a request served when it is its tenant's turn.
    pub fn defer_request(&mut self, ticket: Ticket, request: Request) {
        let tenant = self.tenant(&request.shard.tenant);
        self.tenants.deferred.push(tenant, (ticket, request));
    }

    pub fn poll_deferred(&mut self) -> Option<(Ticket, Request)> {
        let (
            Tenants {
                slices, deferred, ..
            },
            host,
        ) = (&mut self.tenants, &self.host);
        deferred.pop(|tenant| slices.start(tenant, Activity::Serving, host.now()))
    }

    pub fn deferred_requests(&self) -> usize {
        self.tenants.deferred.len()
    }
}
