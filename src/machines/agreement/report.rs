//! A broker's answer to a *survey*, a peer's periodic request for its clocks and retention limits. `docs/internals/peer-frames.md`
//! gives the encoding.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::limits::{LimitTable, Limits, word_of};

const CLOCK_BYTES: usize = 17;
const ROW_BYTES: usize = 24;

/// A broker's wall clock and steady clock, in microseconds since 1970, and its retention limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub wall_us: u64,
    pub steady_us: u64,
    /// `steady_us`, the wall time that ignores steps of the system clock, has been checked against other brokers'.
    pub is_confirmed: bool,
    pub limits: Option<Arc<LimitTable>>,
}

impl Report {
    /// Encodes the report. `known` is the digest of the limits that the requester has cached; if it matches, the limits
    /// are left out.
    pub fn encode(&self, known: u64) -> Bytes {
        let mut out = Vec::new();
        out.put_u64(self.wall_us);
        out.put_u64(self.steady_us);
        out.put_u8(self.is_confirmed.into());
        let table = self.limits.as_deref().filter(|it| it.digest != known);
        out.put_u32(table.map_or(0, |it| 1 + it.streams.len() as u32));
        if let Some(table) = table {
            for (key, limits) in [(0, table.defaults)].iter().chain(&table.streams) {
                out.put_u64(*key);
                out.put_u64(word_of(limits.bytes));
                out.put_u64(word_of(limits.age_us));
            }
        }
        out.into()
    }

    /// The bytes after the report in a survey answer, which hold tenant usage; `None` if the report is truncated.
    pub fn rest(bytes: &[u8]) -> Option<&[u8]> {
        let mut limits = bytes.get(CLOCK_BYTES..)?;
        let count = limits.try_get_u32().ok()? as usize;
        limits.get(count.checked_mul(ROW_BYTES)?..)
    }

    /// `None` if the report is truncated.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let (wall_us, steady_us) = (bytes.try_get_u64().ok()?, bytes.try_get_u64().ok()?);
        let is_confirmed = bytes.try_get_u8().ok()? == 1;
        let count = bytes.try_get_u32().ok()? as usize;
        let limit = |word| (word != u64::MAX).then_some(word);
        let (rows, _) = bytes
            .get(..count.checked_mul(ROW_BYTES)?)?
            .as_chunks::<ROW_BYTES>();
        let mut rows = rows.iter().map(|row| {
            let mut row = row.as_slice();
            let (key, bytes, age_us) = (row.get_u64(), limit(row.get_u64()), limit(row.get_u64()));
            (key, Limits { bytes, age_us })
        });
        let defaults = rows.next().map(|(_, defaults)| defaults);
        Some(Self {
            wall_us,
            steady_us,
            is_confirmed,
            limits: defaults.map(|it| Arc::new(LimitTable::new(it, rows.collect()))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_round_trips_without_limits_that_are_known_and_not_when_cut() {
        let limits = |bytes, age_us| Limits { bytes, age_us };
        let streams = vec![(9, limits(None, Some(5))), (3, limits(Some(0), None))];
        let table = Arc::new(LimitTable::new(limits(Some(1), Some(0)), streams));
        let report = Report {
            wall_us: 7,
            steady_us: 8,
            is_confirmed: true,
            limits: Some(Arc::clone(&table)),
        };
        let whole = report.encode(0);
        assert_eq!(Report::decode(&whole).as_ref(), Some(&report));
        assert_eq!(
            Report::rest(&[&whole[..], b"more"].concat()),
            Some(&b"more"[..])
        );
        assert!((0..whole.len()).all(|end| Report::decode(&whole[..end]).is_none()));
        let short = Report::decode(&report.encode(table.digest)).unwrap();
        assert_eq!((short.steady_us, short.limits), (8, None));
    }
}
