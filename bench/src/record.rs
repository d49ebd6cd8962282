//! The load tool's record format: a unique id (run, writer, shard, sequence), a checksum, and filler.
//!
//! Every record of every run differs from every other, so a reader can tell a lost record from a repeated, moved or
//! damaged one. Invariant: the checksum covers all remaining bytes of the payload, and so its length too.

use bytes::{Buf, BufMut, BytesMut};

/// Bytes before the filler: run, writer, shard, sequence, checksum. The smallest payload.
pub(crate) const RECORD_HEADER_BYTES: usize = 28;
const CRC_AT: usize = 24;

/// The unique identity of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RecordId {
    /// The random id of the benchmark run that made the record.
    pub run: u64,
    /// Identifies the QUIC stream that published the record; a new connection has new writers.
    pub writer: u32,
    /// The shard that the record was published to.
    pub shard: u32,
    /// Counts from 0 for each writer and shard.
    pub sequence: u64,
}

/// Why a payload is not a valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordFault {
    /// Shorter than the smallest record.
    #[error("{0} bytes are too few for a record")]
    TooShort(usize),
    /// The bytes are not those that were written.
    #[error("the checksum does not match")]
    Checksum,
}

/// Writes records of one size.
#[derive(Debug, Clone)]
pub(crate) struct RecordMaker {
    run: u64,
    filler: Vec<u8>,
    /// Lookup tables that turn a header's CRC into the CRC of header plus filler, without reading the filler: one table
    /// for each byte of the header's CRC. This works because, for a fixed filler, the result is an affine function of
    /// that CRC.
    append_filler: Box<[[u32; 256]; 4]>,
    filler_crc: u32,
}

impl RecordMaker {
    /// Records of `payload_bytes`, at least [`RECORD_HEADER_BYTES`].
    pub(crate) fn new(run: u64, payload_bytes: usize) -> Self {
        let filler_bytes = payload_bytes.saturating_sub(RECORD_HEADER_BYTES);
        let mut state = run | 1;
        let filler: Vec<u8> = (0..filler_bytes)
            .map(|_| {
                // Pseudo-random filler, which neither network nor disk can compress.
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                (state >> 56) as u8
            })
            .collect();
        let filler_crc = crc32c::crc32c(&filler);
        let mut append_filler = Box::new([[0; 256]; 4]);
        for bit in 0..32 {
            let column = crc32c::crc32c_append(1 << bit, &filler) ^ filler_crc;
            let (table, step) = (&mut append_filler[bit / 8], 1 << (bit % 8));
            for low in 0..step {
                table[step + low] = table[low] ^ column;
            }
        }
        Self {
            run,
            filler,
            append_filler,
            filler_crc,
        }
    }

    /// Length of each record.
    pub(crate) fn payload_bytes(&self) -> usize {
        RECORD_HEADER_BYTES + self.filler.len()
    }

    /// Appends one record.
    pub(crate) fn put(&self, out: &mut BytesMut, writer: u32, shard: u32, sequence: u64) {
        let mut header = [0; RECORD_HEADER_BYTES];
        let mut fields = &mut header[..];
        fields.put_u64(self.run);
        fields.put_u32(writer);
        fields.put_u32(shard);
        fields.put_u64(sequence);
        let of_header = crc32c::crc32c(&header[..CRC_AT]).to_le_bytes();
        let crc = self
            .append_filler
            .iter()
            .zip(of_header)
            .fold(self.filler_crc, |crc, (table, byte)| {
                crc ^ table[usize::from(byte)]
            });
        header[CRC_AT..].copy_from_slice(&crc.to_be_bytes());
        out.put_slice(&header);
        out.put_slice(&self.filler);
    }

    /// Returns a publish's payload section (`u32 count`, then each record's `u32 length` and bytes) with `count`
    /// consecutive records from `first_sequence` on.
    pub(crate) fn section(
        &self,
        writer: u32,
        shard: u32,
        first_sequence: u64,
        count: u32,
    ) -> BytesMut {
        let mut out = BytesMut::with_capacity(self.section_bytes(count));
        self.put_section(&mut out, writer, shard, first_sequence, count);
        out
    }

    pub(crate) fn section_bytes(&self, count: u32) -> usize {
        4 + (4 + self.payload_bytes()) * count as usize
    }

    pub(crate) fn put_section(
        &self,
        out: &mut BytesMut,
        writer: u32,
        shard: u32,
        first_sequence: u64,
        count: u32,
    ) {
        out.put_u32(count);
        for i in 0..u64::from(count) {
            out.put_u32(self.payload_bytes() as u32);
            self.put(out, writer, shard, first_sequence + i);
        }
    }
}

/// Verifies a record's checksum and returns its identity.
pub(crate) fn parse_record(payload: &[u8]) -> Result<RecordId, RecordFault> {
    let Some((header, filler)) = payload.split_first_chunk::<RECORD_HEADER_BYTES>() else {
        return Err(RecordFault::TooShort(payload.len()));
    };
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header[..CRC_AT]), filler);
    if crc.to_be_bytes() != header[CRC_AT..] {
        return Err(RecordFault::Checksum);
    }
    let mut header = &header[..];
    Ok(RecordId {
        run: header.get_u64(),
        writer: header.get_u32(),
        shard: header.get_u32(),
        sequence: header.get_u64(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_reads_back_and_any_change_is_seen() {
        for bytes in [RECORD_HEADER_BYTES, 29, 100, 1024] {
            let maker = RecordMaker::new(0x1122_3344_5566_7788, bytes);
            let mut out = BytesMut::new();
            maker.put(&mut out, 7, 3, 1 << 40);
            assert_eq!(out.len(), bytes);
            let id = parse_record(&out).unwrap();
            assert_eq!(
                (id.run, id.writer, id.shard, id.sequence),
                (0x1122_3344_5566_7788, 7, 3, 1 << 40)
            );
            for at in 0..bytes {
                let mut damaged = out.to_vec();
                damaged[at] ^= 0x10;
                assert!(parse_record(&damaged).is_err(), "byte {at} of {bytes}");
            }
            assert!(parse_record(&out[..bytes - 1]).is_err());
        }
    }

    #[test]
    fn a_section_is_one_the_protocol_takes() {
        let maker = RecordMaker::new(9, 100);
        let section = maker.section(1, 0, 10, 3).freeze();
        let payloads =
            felix_uring_protocol::wire::client::Payloads::from_wire_section(section).unwrap();
        let sequences: Vec<u64> = payloads
            .iter()
            .map(|p| parse_record(p).unwrap().sequence)
            .collect();
        assert_eq!(sequences, [10, 11, 12]);
    }
}
