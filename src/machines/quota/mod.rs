//! Quotas of tenants, which hold for a whole cluster.
//!
//! Each core meters its own clients, and slows them with a [`Limiter`] for each direction. Once a second it records
//! each tenant's usage in the broker's [`Ledger`] and gets back an [`Allowance`], the tenant's limits on that core.
//! Brokers exchange their usage totals.

mod ledger;
mod limiter;
mod report;
mod share;
#[cfg(test)]
mod tests;

pub use ledger::{Allowance, CoreUse, Ledger, Totals};
pub use limiter::Limiter;
pub use report::{decode_report, encode_report};

use felix_uring_catalog::Quotas;

/// The direction of traffic, as seen from the broker. It indexes the two-element arrays of this module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    In,
    Out,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::In, Self::Out];

    fn quota(self, quotas: &Quotas) -> Option<u64> {
        match self {
            Self::In => quotas.in_bytes_per_s,
            Self::Out => quotas.out_bytes_per_s,
        }
    }
}

/// A tenant's traffic in one direction during the last second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Demand {
    pub bytes_per_s: u64,
    /// The rate limit held some of the tenant's traffic back.
    pub is_throttled: bool,
}

/// What a tenant uses of a core or of a broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Use {
    /// The tenant's bytes in the shards that the core or broker leads. Followers' replicas are not counted.
    pub stored_bytes: u64,
    pub connections: u64,
    pub demand: [Demand; 2],
}

impl std::iter::Sum for Use {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            stored_bytes: sum.stored_bytes.saturating_add(part.stored_bytes),
            connections: sum.connections.saturating_add(part.connections),
            demand: [0, 1].map(|at| {
                let (sum, part) = (sum.demand[at], part.demand[at]);
                Demand {
                    bytes_per_s: sum.bytes_per_s.saturating_add(part.bytes_per_s),
                    is_throttled: sum.is_throttled || part.is_throttled,
                }
            }),
        })
    }
}
