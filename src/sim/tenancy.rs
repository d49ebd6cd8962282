//! The load of a run: tenants, the cost of work, slow disks, floods of requests, quotas on rates, and a revocation.
//!
//! The tenants' requests go through the same checkers as all others. This module adds I81, on revoked tokens.

use std::sync::Arc;

use felix_uring_catalog::policy::Quotas;

use super::catalog::TENANTS;
use super::core::CoreInput;
use super::env::Env;
use super::random::Choices;
use super::workload::Request;
use super::world::World;

/// The first id of the requests that this module makes.
const FIRST_ID: u64 = 1 << 21;
/// The most requests of one flood.
const FLOOD: u64 = 16;

#[derive(Debug)]
pub(super) struct Tenancy {
    pub choices: Choices,
    /// The tenants that own shards are the first so many of `TENANTS`.
    pub tenants: usize,
    /// The virtual time that one step of a core's work takes. With 0 the clock stands still within a turn.
    pub step_ns: u64,
    /// Brokers have their default windows and batch sizes, so that only a core's time limits a flood.
    pub has_wide_limits: bool,
    /// One write in flight fills a tenant's room on the disk, so that its further writes wait for a commit.
    pub holds_writes: bool,
    /// Brokers admit only a write or two at first, so that the others wait for their window.
    pub has_narrow_windows: bool,
    /// Brokers have their default timeouts, and their default sizes at the scale of the simulated disk. A random run then
    /// ends with an overload.
    pub has_scaled_limits: bool,
    /// Replaces every broker's `peer-inbound-in-flight`.
    pub peer_inbound_in_flight: Option<usize>,
    /// Replaces the memory that a core has for the keys of caches, at each broker's next start.
    pub cache_index_bytes: Option<usize>,
    /// What each read of a disk takes in addition.
    pub read_delay_us: u64,
    /// The bytes that each core's disk writes in a second, by broker. Without an entry, the size of a write costs no time.
    pub disk_rates: Vec<u64>,
    /// How many more of the workload's requests come before the revocation.
    until_revocation: Option<u64>,
    next_id: u64,
}

impl Tenancy {
    /// One tenant, whose work is free.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            choices: Choices::new(seed, 90),
            tenants: 1,
            step_ns: 0,
            has_wide_limits: false,
            holds_writes: false,
            has_narrow_windows: false,
            has_scaled_limits: false,
            peer_inbound_in_flight: None,
            cache_index_bytes: None,
            read_delay_us: 0,
            disk_rates: Vec::new(),
            until_revocation: None,
            next_id: FIRST_ID,
        }
    }

    /// Switches each feature on independently of the others.
    pub(super) fn drawn(seed: u64) -> Self {
        let mut tenancy = Self::new(seed);
        let choices = &mut tenancy.choices;
        if choices.chance(200) {
            tenancy.tenants = choices.between(2, TENANTS.len() as u64) as usize;
            tenancy.until_revocation = choices.chance(600).then(|| choices.below(20));
        }
        if choices.chance(250) {
            tenancy.step_ns = *choices.pick(&[5_000, 40_000, 200_000]);
        }
        // An overload is judged by the default windows.
        tenancy.has_scaled_limits = choices.chance(60);
        tenancy.has_narrow_windows = choices.chance(150) && !tenancy.has_scaled_limits;
        tenancy
    }

    /// How long a disk of this broker takes for `bytes`, beyond its latency.
    pub(super) fn transfer_us(&self, node: usize, bytes: usize) -> u64 {
        self.disk_rates
            .get(node)
            .map_or(0, |rate| bytes as u64 * 1_000_000 / rate)
    }

    /// The tenant of shard `index`. Each has one of the first shards, so the others share a tenant with one of those.
    pub(super) fn draw_owner(&mut self, index: usize) -> &'static str {
        match index < self.tenants {
            true => TENANTS[index],
            false => TENANTS[self.choices.index(self.tenants)],
        }
    }
}

impl Request {
    /// Whether the request carries the token that a revocation covers. Publishes do not: they share one QUIC stream.
    pub(super) fn is_revocable(&self) -> bool {
        let is_publish = matches!(self.work, super::core::Work::Publish(_));
        self.id >= FIRST_ID && self.id.is_multiple_of(3) && self.has_good_credential && !is_publish
    }
}

impl Env {
    /// Draws rates that make floods wait, and that still let every request end in time (I40).
    pub(super) fn draw_quotas(&mut self) {
        for tenant in &TENANTS[1..self.tenancy.tenants] {
            let mut rate = || {
                *self
                    .tenancy
                    .choices
                    .pick(&[None, Some(30_000), Some(200_000)])
            };
            let quotas = Quotas {
                in_bytes_per_s: rate(),
                out_bytes_per_s: rate(),
                ..Quotas::default()
            };
            self.catalog.set_quotas(tenant, quotas);
        }
    }
}

impl World {
    /// Called with each request of the workload. Sometimes floods a shard, and revokes tokens when that is due.
    pub(super) fn step_tenancy(&mut self) {
        let tenancy = &mut self.env.tenancy;
        if tenancy.tenants == 1 && !tenancy.has_narrow_windows {
            return;
        }
        let is_due = tenancy.until_revocation == Some(0);
        tenancy.until_revocation = tenancy.until_revocation.and_then(|it| it.checked_sub(1));
        if tenancy.choices.chance(150) {
            self.flood();
        }
        if is_due {
            self.revoke();
        }
    }

    /// Sends requests for all shards through one core at once, so that their tenants compete for it.
    fn flood(&mut self) {
        let (choices, plan) = (&mut self.env.tenancy.choices, &self.env.plan);
        let cores = &self.nodes[choices.index(plan.nodes)];
        let at = cores[choices.index(cores.len())].at;
        let shards = self.env.catalog.shards.len();
        let favourite = choices.index(shards);
        for _ in 0..choices.between(FLOOD / 2, FLOOD) {
            let choices = &mut self.env.tenancy.choices;
            let any = choices.index(shards);
            // The last shard is the cache.
            let shard = *choices.pick(&[favourite, any, shards - 1]);
            let request = self.tenant_request(shard);
            self.env.schedule_input(1, at, CoreInput::Request(request));
        }
    }

    fn tenant_request(&mut self, shard: usize) -> Arc<Request> {
        self.env.tenancy.next_id += 1;
        self.env.request_to(self.env.tenancy.next_id, shard)
    }

    /// Revokes the tokens of the subject `workload::REVOCABLE`, in all tenants.
    pub(super) fn revoke(&mut self) {
        self.env.judge.count("revocations", 1);
        if self.env.etcd.is_on {
            return self.env.revoke_in_store();
        }
        let version = self.env.catalog.revoke();
        self.distribute(version);
    }
}
