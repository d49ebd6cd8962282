//! Encodes publishes directly into a QUIC stream's buffer. The request header is encoded only once per shard.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use felix_uring_protocol::wire::client::HEADER_BYTES;

use super::protocol::{KEYS_OF_A_WRITER, Protocol, key_of_put, put_if};
use super::spec::LoadSpec;
use super::tap::Tap;
use crate::record::RecordMaker;

pub(super) struct Encoder {
    protocol: Protocol,
    maker: RecordMaker,
    batch: u32,
    /// The encoded request header of each shard.
    headers: Vec<Bytes>,
    run: u64,
    /// For conditional puts: the version of each key of each writer.
    versions: HashMap<(u32, u64), u64>,
}

impl Encoder {
    pub(super) fn new(spec: &LoadSpec, tap: Option<&Tap>) -> Result<Self, String> {
        let maker = RecordMaker::new(spec.run, spec.payload_bytes);
        let section = maker.section(0, 0, 0, spec.batch).freeze();
        let headers = (0..spec.shard_count as usize).map(|shard| {
            let key = spec.keys.get(shard).cloned().flatten();
            let mut protocol = spec.protocol.clone();
            if let (Protocol::Felix(names) | Protocol::Idempotent(names), Some(tap)) =
                (&mut protocol, tap)
            {
                names.stream.clone_from(&tap.shards[shard].stream);
            }
            protocol
                .publish(0, key, section.clone())
                .map(|[header, _]| header)
        });
        Ok(Self {
            headers: headers.collect::<Result<_, _>>()?,
            protocol: spec.protocol.clone(),
            maker,
            batch: spec.batch,
            run: spec.run,
            versions: HashMap::new(),
        })
    }

    pub(super) fn on_acked(&mut self, writer: u32, sequence: u64, offset: Option<u64>) {
        if let (Protocol::PutsIf(_), Some(version)) = (&self.protocol, offset) {
            self.versions
                .insert((writer, sequence % KEYS_OF_A_WRITER), version);
        }
    }

    /// The buffer space that a request needs.
    pub(super) fn frame_bytes(&self, shard: u32) -> usize {
        self.headers[shard as usize].len() + self.maker.section_bytes(self.batch)
    }

    pub(super) fn put(
        &self,
        out: &mut BytesMut,
        request: u64,
        writer: u32,
        shard: u32,
        sequence: u64,
    ) -> Result<(), String> {
        let id_at = out.len()
            + match &self.protocol {
                Protocol::Felix(_) | Protocol::Idempotent(_) => HEADER_BYTES,
                Protocol::Relay => size_of::<u32>(),
                Protocol::PutsIf(names) => {
                    let section = self.maker.section(writer, shard, sequence, self.batch);
                    let version = self.versions.get(&(writer, sequence % KEYS_OF_A_WRITER));
                    let (key, version) = (key_of_put(writer, sequence), version.copied());
                    out.extend_from_slice(&put_if(names, request, section.freeze(), key, version)?);
                    return Ok(());
                }
                Protocol::Puts(_) => {
                    let section = self.maker.section(writer, shard, sequence, self.batch);
                    out.extend(self.protocol.publish(request, None, section.freeze())?);
                    return Ok(());
                }
            };
        out.extend_from_slice(&self.headers[shard as usize]);
        out[id_at..][..8].copy_from_slice(&request.to_be_bytes());
        if let Protocol::Idempotent(_) = self.protocol {
            // Patch the producer id and sequence, which follow the request id (8 bytes) and the ack mode (1 byte).
            let (producer, batches) = (
                self.run ^ u64::from(writer),
                sequence / u64::from(self.batch),
            );
            out[id_at + 9..][..8].copy_from_slice(&producer.to_be_bytes());
            out[id_at + 17..][..8].copy_from_slice(&batches.to_be_bytes());
        }
        self.maker
            .put_section(out, writer, shard, sequence, self.batch);
        Ok(())
    }
}
