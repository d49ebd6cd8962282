//! Publishes written straight into a stream's buffer, behind a header that is encoded once a shard.

use bytes::{Bytes, BytesMut};
use felix_uring::wire::client::HEADER_BYTES;

use super::speak::Protocol;
use super::spec::LoadSpec;
use crate::record::RecordMaker;

pub(super) struct Encoder {
    protocol: Protocol,
    maker: RecordMaker,
    batch: u32,
    /// By shard, what precedes the records.
    headers: Vec<Bytes>,
}

impl Encoder {
    pub fn new(spec: &LoadSpec) -> Result<Self, String> {
        let maker = RecordMaker::new(spec.run, spec.payload_bytes);
        let section = maker.section(0, 0, 0, spec.batch).freeze();
        let headers = (0..spec.shard_count as usize).map(|shard| {
            let key = spec.keys.get(shard).cloned().flatten();
            spec.protocol
                .publish(0, key, section.clone())
                .map(|[header, _]| header)
        });
        Ok(Self {
            headers: headers.collect::<Result<_, _>>()?,
            protocol: spec.protocol.clone(),
            maker,
            batch: spec.batch,
        })
    }

    /// The room that a request needs.
    pub fn frame_bytes(&self, shard: u32) -> usize {
        self.headers[shard as usize].len() + self.maker.section_bytes(self.batch)
    }

    pub fn put(
        &self,
        out: &mut BytesMut,
        request: u64,
        writer: u32,
        shard: u32,
        sequence: u64,
    ) -> Result<(), String> {
        let id_at = out.len()
            + match self.protocol {
                Protocol::Felix(_) => HEADER_BYTES,
                Protocol::Relay => size_of::<u32>(),
                Protocol::Puts(_) => {
                    let section = self.maker.section(writer, shard, sequence, self.batch);
                    out.extend(self.protocol.publish(request, None, section.freeze())?);
                    return Ok(());
                }
            };
        out.extend_from_slice(&self.headers[shard as usize]);
        out[id_at..][..8].copy_from_slice(&request.to_be_bytes());
        self.maker
            .put_section(out, writer, shard, sequence, self.batch);
        Ok(())
    }
}
