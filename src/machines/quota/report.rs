//! Encodes the usage figures that a broker sends its peers for each tenant with quotas. See `docs/internals/peer-frames.md`.

use bytes::{Buf, BufMut};
use felix_uring_protocol::ids::TenantId;

use super::{Demand, Use};

/// Appends the encoded `rows` to `out`, or nothing if `rows` is empty.
pub fn encode_report(rows: &[(TenantId, Use)], out: &mut Vec<u8>) {
    if !rows.is_empty() {
        out.put_u32(rows.len() as u32);
    }
    for (tenant, used) in rows {
        out.put_u32(tenant.as_str().len() as u32);
        out.put_slice(tenant.as_str().as_bytes());
        out.put_u64(used.stored_bytes);
        out.put_u64(used.connections);
        for demand in used.demand {
            out.put_u64(demand.bytes_per_s);
            out.put_u8(demand.is_throttled.into());
        }
    }
}

/// `None` if the report is truncated. Trailing bytes are ignored, so that later releases can add fields.
pub fn decode_report(mut bytes: &[u8]) -> Option<Vec<(TenantId, Use)>> {
    let count = match bytes.is_empty() {
        true => 0,
        false => bytes.try_get_u32().ok()?,
    };
    (0..count).map(|_| decode_row(&mut bytes)).collect()
}

fn decode_row(bytes: &mut &[u8]) -> Option<(TenantId, Use)> {
    let length = bytes.try_get_u32().ok()? as usize;
    let name = std::str::from_utf8(bytes.split_off(..length)?).ok()?;
    let (stored_bytes, connections) = (bytes.try_get_u64().ok()?, bytes.try_get_u64().ok()?);
    let mut demand = || {
        Some(Demand {
            bytes_per_s: bytes.try_get_u64().ok()?,
            is_throttled: bytes.try_get_u8().ok()? == 1,
        })
    };
    let used = Use {
        stored_bytes,
        connections,
        demand: [demand()?, demand()?],
    };
    Some((TenantId::new(name).ok()?, used))
}
