//! Runs with several tenants, in which work takes time: floods of requests, quotas on rates, and a revocation.
//!
//! The tenants' requests go through the same checkers as all others. This module adds I81, on revoked tokens.

use std::sync::Arc;

use super::catalog::TENANTS;
use super::core::CoreInput;
use super::env::Env;
use super::random::Choices;
use super::workload::Request;
use super::world::World;
use felix_uring_protocol::catalog::policy::Quotas;

/// The first id of the requests that this module makes.
const FIRST_ID: u64 = 1 << 21;
/// The most requests of one flood.
const FLOOD: u64 = 16;

#[derive(Debug)]
pub(super) struct Tenancy {
    choices: Choices,
    /// The tenants that own shards are the first so many of `TENANTS`.
    pub tenants: usize,
    /// The virtual time that one step of a core's work takes. With 0 the clock stands still within a turn.
    pub step_ns: u64,
    /// Brokers have their default windows and batch sizes, so that only a core's time limits a flood.
    pub has_wide_limits: bool,
    /// One write in flight fills a tenant's room on the disk, so that its further writes wait for a commit.
    pub holds_writes: bool,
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
            until_revocation: None,
            next_id: FIRST_ID,
        }
    }

    /// A seed's last two digits decide whether it has several tenants. None of the seeds that were stored before there
    /// were tenants ends in these digits, so those runs are unchanged.
    pub(super) fn drawn(seed: u64) -> Self {
        let mut it = Self::new(seed);
        if matches!(seed % 100, 76..=81 | 86..=91) {
            it.tenants = it.choices.between(2, TENANTS.len() as u64) as usize;
            it.step_ns = *it.choices.pick(&[5_000, 40_000, 200_000]);
            it.until_revocation = it.choices.chance(600).then(|| it.choices.below(20));
        }
        it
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
        if tenancy.tenants == 1 {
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
            self.env.to_core(1, at, CoreInput::Request(request));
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
