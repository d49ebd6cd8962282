//! Divides a tenant's rate quota among brokers, or among one broker's cores.

use super::Demand;

/// The part of `total` bytes a second that one *party* (a broker or a core) may use.
///
/// While no party is throttled, each gets its current rate and an equal part of the unused quota. Otherwise the
/// division is max-min fair: parties below an equal share keep their rate, and the other parties split the remainder
/// equally.
pub(super) fn share(total: u64, own: Demand, others: impl Iterator<Item = Demand>) -> u64 {
    let (mut throttled, mut rates) = (0, Vec::new());
    for other in others {
        match other.is_throttled {
            true => throttled += 1,
            false => rates.push(other.bytes_per_s),
        }
    }
    let mut parties = 1 + throttled + rates.len() as u64;
    let used = rates.iter().copied();
    let used = used.fold(own.bytes_per_s, u64::saturating_add);
    if throttled == 0 && !own.is_throttled && used <= total {
        return own.bytes_per_s + (total - used) / parties;
    }
    rates.sort_unstable();
    let mut left = total;
    for rate in rates {
        if rate > left / parties {
            break;
        }
        (left, parties) = (left - rate, parties - 1);
    }
    left / parties
}
