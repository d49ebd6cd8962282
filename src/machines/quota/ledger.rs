//! A broker's record of each tenant's usage on its own cores and on its peers. Every core and peer sends this ledger a
//! usage *report* once per *round*, which lasts a second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use felix_uring_catalog::Quotas;
use felix_uring_protocol::ids::{NodeId, TenantId};

use super::share::share;
use super::{Direction, Use};
use crate::MonoTime;

/// How long a peer's usage report stays valid.
const REPORT_LIFETIME: Duration = Duration::from_secs(4);
/// How many rounds it takes until all cores of the cluster know of a change in one core's usage.
const ROUNDS_TO_SPREAD: u32 = 2;
/// Until the other cores have learnt that a tenant uses a core, that core gets the tenant's rate divided by the number
/// of cores in the cluster. This caps that divisor.
const MOST_PARTS: u64 = 16;
/// A tenant may exceed its rate by this many seconds' worth of bytes, as happens when its load spreads to more cores.
const TOLERANCE_S: u64 = 2;
/// Bytes beyond the tolerance are deducted from the tenant's rate over about this many seconds.
const REPAYMENT_S: u64 = 4;
/// The most tenants that are listed separately in metrics, each under its own Prometheus label.
const MAX_LABELS: usize = 256;

/// What a tenant's clients have done since the broker started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub bytes: [u64; 2],
    /// For inbound and outbound traffic, how often the rate limit made a request or a subscription wait.
    pub throttled: [u64; 2],
    pub writes_refused: u64,
    pub connections_refused: u64,
}

impl std::ops::AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        for at in 0..2 {
            self.bytes[at] += other.bytes[at];
            self.throttled[at] += other.throttled[at];
        }
        self.writes_refused += other.writes_refused;
        self.connections_refused += other.connections_refused;
    }
}

/// A tenant's use of one core, which the core reports once a second.
#[derive(Debug, Clone, Copy, Default)]
pub struct CoreUse {
    pub used: Use,
    /// The growth of the totals since the core's previous report.
    pub added: Totals,
}

/// What a core lets a tenant do until the next round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Allowance {
    pub bytes_per_s: [Option<u64>; 2],
    /// The quota of stored bytes, if it has been reached.
    pub full_at: Option<u64>,
    /// The tenant's connection quota, less its connections to other brokers.
    pub broker_connections: Option<u64>,
}

#[derive(Debug, Default)]
struct Account {
    quotas: Quotas,
    /// The use of each core, and for how many consecutive rounds the tenant has had a connection to it.
    cores: BTreeMap<u16, (Use, u32)>,
    peers: BTreeMap<NodeId, (Use, MonoTime)>,
    totals: Totals,
    connections: Arc<AtomicU64>,
    /// For each direction, the bytes that the cluster has let pass beyond the rate limit, because cores learn of each
    /// other's usage late.
    excess: [u64; 2],
    /// Rounds left for which `excess` is not counted, because reports may still show usage from before a quota change.
    unsettled_rounds: u32,
    is_labelled: bool,
}

/// All tenants that have used this broker or have quotas.
#[derive(Debug, Default)]
pub struct Ledger {
    accounts: BTreeMap<TenantId, Account>,
    labels: usize,
    /// The summed totals of removed tenants that had no metric label of their own.
    removed: Totals,
    round_at: Option<MonoTime>,
}

impl Ledger {
    /// The shared counter of the tenant's connections to this broker, which the cores update directly.
    pub fn connections(&mut self, tenant: &TenantId) -> Arc<AtomicU64> {
        Arc::clone(&self.account(tenant).connections)
    }

    /// Records a tenant's use of one core, and returns its allowance there. `cluster_cores` estimates the number of
    /// cores of all brokers.
    pub fn enter(
        &mut self,
        (tenant, quotas): (&TenantId, Quotas),
        (core, cluster_cores): (u16, u64),
        entry: CoreUse,
    ) -> Allowance {
        let account = self.account(tenant);
        if std::mem::replace(&mut account.quotas, quotas) != quotas {
            (account.excess, account.unsettled_rounds) = ([0; 2], 2 * ROUNDS_TO_SPREAD);
        }
        account.totals += entry.added;
        let (before, rounds) = account.cores.remove(&core).unwrap_or_default();
        let rounds = match entry.used.connections {
            0 => 0,
            _ => rounds.saturating_add(1),
        };
        let bytes_per_s = Direction::BOTH.map(|direction| {
            let total = account.rate(direction)?;
            Some(match rounds > ROUNDS_TO_SPREAD {
                // Use the traffic that this core reported in the previous round, since the other cores computed their
                // shares of the rate from that figure.
                true => account.share_of_core(total, direction, before),
                false => total / cluster_cores.clamp(1, MOST_PARTS),
            })
        });
        account.cores.insert(core, (entry.used, rounds));
        let (here, elsewhere) = (account.here(), account.elsewhere());
        let stored_bytes = here.stored_bytes.saturating_add(elsewhere.stored_bytes);
        let connections = quotas.connections;
        Allowance {
            bytes_per_s,
            full_at: quotas.stored_bytes.filter(|quota| stored_bytes >= *quota),
            broker_connections: connections.map(|it| it.saturating_sub(elsewhere.connections)),
        }
    }

    /// The usage report for a peer: this broker's usage for each tenant that has quotas, unless that usage is zero.
    pub fn report(&self) -> Vec<(TenantId, Use)> {
        let accounts = self.accounts.iter();
        let limited = accounts.filter(|(_, it)| !it.quotas.is_unlimited());
        let rows = limited.map(|(tenant, it)| (tenant.clone(), it.here()));
        rows.filter(|(_, used)| *used != Use::default()).collect()
    }

    /// Replaces a peer's previous usage report with `rows`. The caller must leave out tenants that this broker does not
    /// know.
    pub fn on_report(&mut self, node: &NodeId, rows: Vec<(TenantId, Use)>, now: MonoTime) {
        for account in self.accounts.values_mut() {
            account.peers.remove(node);
        }
        for (tenant, used) in rows {
            let peers = &mut self.account(&tenant).peers;
            peers.insert(node.clone(), (used, now));
        }
    }

    /// Ends the round for every tenant, and drops the accounts of deleted tenants. Call it about once a second, from
    /// one core.
    pub fn end_round(&mut self, now: MonoTime, exists: impl Fn(&TenantId) -> bool) {
        let span = now.since(self.round_at.replace(now).unwrap_or(now));
        self.accounts.retain(|tenant, account| {
            account.end_round(now, span);
            // Keep a deleted tenant's account while a core still holds its connection counter.
            let stays = exists(tenant) || Arc::strong_count(&account.connections) > 1;
            match (stays, account.is_labelled) {
                (true, _) => {}
                (false, true) => self.labels -= 1,
                (false, false) => self.removed += account.totals,
            }
            stays
        });
    }

    /// Each tenant with what it uses of this broker.
    pub fn tenants(&self) -> Vec<(TenantId, Use, Totals)> {
        let accounts = self.accounts.iter();
        Vec::from_iter(accounts.map(|(tenant, it)| (tenant.clone(), it.here(), it.totals)))
    }

    /// Each tenant's use and quotas, for metrics. Tenants without a label of their own are added up under `None`.
    pub fn labelled(&self) -> Vec<(Option<TenantId>, Use, Totals, Quotas)> {
        let (mut rows, mut others, mut totals) = (Vec::new(), Vec::new(), self.removed);
        for (tenant, it) in &self.accounts {
            if it.is_labelled {
                rows.push((Some(tenant.clone()), it.here(), it.totals, it.quotas));
            } else {
                others.push(it.here());
                totals += it.totals;
            }
        }
        rows.push((None, others.into_iter().sum(), totals, Quotas::default()));
        rows
    }

    fn account(&mut self, tenant: &TenantId) -> &mut Account {
        self.accounts.entry(tenant.clone()).or_insert_with(|| {
            let is_labelled = self.labels < MAX_LABELS;
            self.labels += usize::from(is_labelled);
            Account {
                is_labelled,
                ..Account::default()
            }
        })
    }
}

impl Account {
    fn here(&self) -> Use {
        self.cores.values().map(|(used, _)| *used).sum()
    }

    fn elsewhere(&self) -> Use {
        self.peers.values().map(|(used, _)| *used).sum()
    }

    /// The tenant's rate quota, less the deduction for bytes by which it exceeded the quota earlier.
    fn rate(&self, direction: Direction) -> Option<u64> {
        let quota = direction.quota(&self.quotas)?;
        let owed =
            self.excess[direction as usize].saturating_sub(quota.saturating_mul(TOLERANCE_S));
        Some(quota.saturating_sub(owed / REPAYMENT_S))
    }

    /// The part of the cluster-wide rate `total` for the core with usage `own`. The caller must have removed that core
    /// from `self.cores`, or it counts twice.
    fn share_of_core(&self, total: u64, direction: Direction, own: Use) -> u64 {
        let at = direction as usize;
        let claim = |used: &Use| (used.connections > 0).then_some(used.demand[at]);
        let broker: Use = [self.here(), own].into_iter().sum();
        let peers = self.peers.values().filter_map(|(used, _)| claim(used));
        let cores = self.cores.values().filter_map(|(used, _)| claim(used));
        share(
            share(total, broker.demand[at], peers),
            own.demand[at],
            cores,
        )
    }

    fn end_round(&mut self, now: MonoTime, span: Duration) {
        self.peers
            .retain(|_, (_, heard_at)| now.since(*heard_at) < REPORT_LIFETIME);
        if self.unsettled_rounds > 0 {
            self.unsettled_rounds -= 1;
            return;
        }
        let all: Use = [self.here(), self.elsewhere()].into_iter().sum();
        for direction in Direction::BOTH {
            let Some(quota) = direction.quota(&self.quotas) else {
                continue;
            };
            let at = direction as usize;
            let beyond = (all.demand[at].bytes_per_s as f64 - quota as f64) * span.as_secs_f64();
            // Cap the excess, so that deducting it never takes a tenant's whole rate.
            let most = quota.saturating_mul(TOLERANCE_S + REPAYMENT_S - 1);
            self.excess[at] = self.excess[at]
                .saturating_add_signed(beyond as i64)
                .min(most);
        }
    }
}
