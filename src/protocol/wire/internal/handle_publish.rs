//! Kind 0x4614: publishes like those of kind 0x4611, whose credentials are named by [handles](super::handles).
//!
//! Brokers before 0.6.0 send it. A frame is a list of *runs*, each of one credential.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};

use super::decode::Fields;
use super::error::BodyError;
use super::handles::{CredentialHandles, CredentialTable, HandleFault};
use super::header::HEADER_BYTES;
use super::kind::ExtensionKind;
use super::multi_publish::{
    FULL_BYTES, MAX_PUBLISHES, MultiPublish, ShardPublish, put_names, put_publish, take_frame,
};
use super::payloads::Payloads;
use super::source::FieldSource;
use super::text::{Credential, Text};
use crate::ids::{CorrelationId, Generation};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandlePublish {
    /// Nothing is answered under it; each publish has its own.
    pub correlation: CorrelationId,
    /// Tenant, namespace and stream.
    pub names: [Text; 3],
    pub runs: Vec<PublishRun>,
}

/// Publishes with one credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishRun {
    pub handle: u32,
    /// If present, it replaces the table's entries from `handle` on.
    pub credential: Option<Credential>,
    pub publishes: VecDeque<ShardPublish>,
}

impl HandlePublish {
    pub(super) fn decode(
        correlation: CorrelationId,
        fields: &mut Fields,
    ) -> Result<Self, BodyError> {
        let names = fields.names()?;
        let mut runs = Vec::new();
        let mut room = MAX_PUBLISHES;
        while !fields.rest().is_empty() {
            let handle = fields.u32("handle")?;
            let has_credential = fields.flag("credential_present")?;
            let credential = has_credential.then(|| fields.credential()).transpose()?;
            let count = fields.u32("count")? as usize;
            // A run without publishes counts as one, which bounds the number of runs.
            room = room
                .checked_sub(count.max(1))
                .ok_or(BodyError::BadValue { field: "count" })?;
            let mut publishes = VecDeque::with_capacity(count.min(fields.rest().len()));
            for _ in 0..count {
                publishes.push_back(ShardPublish::read(fields.correlation()?, fields)?);
            }
            runs.push(PublishRun {
                handle,
                credential,
                publishes,
            });
        }
        Ok(Self {
            correlation,
            names,
            runs,
        })
    }

    /// Writes what follows the correlation id.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_names(self.names.each_ref().map(Text::as_str), out);
        for run in &self.runs {
            put_run_head(
                run.handle,
                run.credential.as_ref(),
                run.publishes.len() as u32,
                out,
            );
            for publish in &run.publishes {
                out.put_u64(publish.correlation.0);
                put_publish(publish.shard, publish.generation, &publish.payloads, out);
            }
        }
    }
}

fn put_run_head(handle: u32, credential: Option<&Credential>, count: u32, out: &mut Vec<u8>) {
    out.put_u32(handle);
    out.put_u8(credential.is_some().into());
    if let Some(credential) = credential {
        out.put_slice(credential.as_wire());
    }
    out.put_u32(count);
}

impl CredentialTable {
    /// The runs of a received frame, each with its credential. Whether that is valid is the caller's to judge.
    pub fn resolve(&mut self, frame: HandlePublish) -> Result<VecDeque<MultiPublish>, HandleFault> {
        let mut resolved = VecDeque::with_capacity(frame.runs.len());
        for run in frame.runs {
            resolved.push_back(MultiPublish {
                names: frame.names.clone(),
                credential: self.look_up(run.handle, run.credential)?.clone(),
                publishes: run.publishes,
            });
        }
        Ok(resolved)
    }
}

/// Builds the frames of one QUIC stream, which must all be sent, and in order. Payloads are copied.
#[derive(Debug, Default)]
pub struct HandlePublishWriter {
    frame: Vec<u8>,
    publishes: usize,
    run: Option<OpenRun>,
    handles: CredentialHandles,
}

#[derive(Debug)]
struct OpenRun {
    handle: u32,
    count: u32,
    /// Where the count stands in the frame.
    count_at: usize,
}

impl HandlePublishWriter {
    /// Whether the frame should be taken before the next publish.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.frame.len() >= FULL_BYTES || self.publishes == MAX_PUBLISHES
    }

    /// Adds a publish. The names, of at most `MAX_STR_BYTES` each, are written with a frame's first.
    pub fn push(
        &mut self,
        names: [&str; 3],
        credential: &Credential,
        correlation: CorrelationId,
        shard: u32,
        generation: Generation,
        payloads: &Payloads,
    ) {
        if self.publishes == 0 {
            self.frame.put_bytes(0, HEADER_BYTES);
            self.frame.put_u64(correlation.0);
            put_names(names, &mut self.frame);
        }
        let handle = self.handles.handle_of(credential);
        match &mut self.run {
            Some(run) if run.handle == handle.index && !handle.is_new => run.count += 1,
            _ => self.begin_run(handle.index, handle.is_new.then_some(credential)),
        }
        self.frame.extend_from_slice(&correlation.0.to_be_bytes());
        put_publish(shard, generation, payloads, &mut self.frame);
        self.publishes += 1;
    }

    /// Begins a run that counts one publish.
    fn begin_run(&mut self, handle: u32, unsent: Option<&Credential>) {
        self.end_run();
        put_run_head(handle, unsent, 0, &mut self.frame);
        self.run = Some(OpenRun {
            handle,
            count: 1,
            count_at: self.frame.len() - size_of::<u32>(),
        });
    }

    fn end_run(&mut self) {
        if let Some(OpenRun {
            count, count_at, ..
        }) = self.run.take()
        {
            self.frame[count_at..][..size_of::<u32>()].copy_from_slice(&count.to_be_bytes());
        }
    }

    /// Ends the frame; `None` if it has no publish.
    pub fn take(&mut self) -> Option<Bytes> {
        if std::mem::take(&mut self.publishes) == 0 {
            return None;
        }
        self.end_run();
        Some(take_frame(ExtensionKind::HandlePublish, &mut self.frame))
    }
}

#[cfg(test)]
mod tests {
    use super::super::handles::MAX_HANDLES;
    use super::super::{Extension, hex, json};
    use super::*;

    fn token(number: usize, bytes: usize) -> Credential {
        Credential::new(&format!("{number:>bytes$}")).unwrap()
    }

    fn decode(frame: &Bytes) -> HandlePublish {
        match Extension::decode(ExtensionKind::HandlePublish, frame.slice(HEADER_BYTES..)) {
            Ok(Extension::HandlePublish(decoded)) => decoded,
            other => panic!("{other:?}"),
        }
    }

    fn push(writer: &mut HandlePublishWriter, credential: &Credential, id: usize) {
        let payloads = Payloads::from_slices(["x"]).unwrap();
        writer.push(
            ["t", "n", "s"],
            credential,
            CorrelationId(id as u64),
            2,
            Generation(3),
            &payloads,
        );
    }

    /// Sends one publish with each credential, checks that it arrives with that one, and returns the bytes sent.
    fn carry(credentials: &[Credential]) -> usize {
        let mut writer = HandlePublishWriter::default();
        let mut frames = Vec::new();
        for (id, credential) in credentials.iter().enumerate() {
            if writer.is_full() {
                frames.extend(writer.take());
            }
            push(&mut writer, credential, id);
        }
        frames.extend(writer.take());
        let mut table = CredentialTable::default();
        let mut next = 0;
        for run in frames
            .iter()
            .flat_map(|frame| table.resolve(decode(frame)).unwrap())
        {
            for publish in run.publishes {
                assert_eq!(publish.correlation.0, next as u64);
                assert_eq!(
                    run.credential.as_str(),
                    credentials[next].as_str(),
                    "publish {next}"
                );
                next += 1;
            }
        }
        assert_eq!(next, credentials.len());
        frames.iter().map(Bytes::len).sum()
    }

    #[test]
    fn a_credential_is_sent_once_however_many_copies_of_it_publish() {
        let credentials = Vec::from_iter((0..1000).map(|id| token(id / 3 % 8, 11_000)));
        let bytes = carry(&credentials);
        assert!(bytes < 8 * 11_100 + 1000 * 40, "{bytes}");
    }

    #[test]
    fn each_publish_keeps_its_credential_when_the_table_overflows() {
        for (clients, bytes) in [(MAX_HANDLES + 5, 8), (100, 11_000)] {
            carry(&Vec::from_iter(
                (0..3 * clients).map(|id| token(id * 7 % clients, bytes)),
            ));
        }
    }

    #[test]
    fn credentials_that_end_alike_are_told_apart() {
        let alike = |first| Credential::new(&format!("{first}{}", "=".repeat(40))).unwrap();
        carry(&['a', 'b', 'a', 'a', 'b'].map(alike));
    }

    #[test]
    fn a_receiver_refuses_unknown_handles_and_a_table_past_its_bounds() {
        let frame = |handle: usize, credential| HandlePublish {
            correlation: CorrelationId(1),
            names: Default::default(),
            runs: vec![PublishRun {
                handle: handle as u32,
                credential,
                publishes: VecDeque::new(),
            }],
        };
        for (bytes, fitting) in [(8, MAX_HANDLES), (16_384, 64)] {
            let mut table = CredentialTable::default();
            let mut fault = |handle, credential| table.resolve(frame(handle, credential)).err();
            assert_eq!(fault(0, None), Some(HandleFault::Unknown));
            assert_eq!(fault(1, Some(token(0, bytes))), Some(HandleFault::Unknown));
            assert!((0..fitting).all(|handle| fault(handle, Some(token(handle, bytes))).is_none()));
            assert_eq!(
                fault(fitting, Some(token(0, bytes))),
                Some(HandleFault::TableFull)
            );
            assert_eq!(fault(1, Some(token(0, bytes))), None);
            assert_eq!(fault(2, None), Some(HandleFault::Unknown));
        }
    }

    #[test]
    fn a_frame_has_the_documented_bytes_and_round_trips_through_json() {
        let mut writer = HandlePublishWriter::default();
        for (id, token) in ["a", "b", "a"].into_iter().enumerate() {
            push(&mut writer, &Credential::new(token).unwrap(), id);
        }
        let frame = writer.take().unwrap();
        let publish =
            |id: u64| format!("00000001 {id:016x} 00000002 0000000000000003 00000001 0000000178");
        let expected = format!(
            "0000000000000000 0000000174 000000016e 0000000173 \
             00000000 01 0000000161 {} 00000001 01 0000000162 {} 00000000 00 {}",
            publish(0),
            publish(1),
            publish(2)
        );
        assert_eq!(
            hex::to_hex(&frame[HEADER_BYTES..]),
            expected.replace(' ', "")
        );
        let line = hex::to_hex(&frame);
        let decoded = json::decode_line(&line);
        assert_eq!(decoded["message"]["runs"][1]["credential"], "b");
        assert_eq!(json::encode_line(&decoded.to_string()), Ok(line));
    }

    #[test]
    fn the_numbers_of_publishes_and_of_runs_are_bounded() {
        for publishes in [0, 1] {
            let decodes = |runs| {
                let mut writer = HandlePublishWriter::default();
                push(&mut writer, &token(0, 1), 0);
                let mut frame = decode(&writer.take().unwrap());
                frame.runs[0].publishes.truncate(publishes);
                frame.runs = vec![frame.runs[0].clone(); runs];
                let [frame, ..] = Extension::HandlePublish(frame).parts().unwrap();
                Extension::decode(ExtensionKind::HandlePublish, frame.slice(HEADER_BYTES..)).is_ok()
            };
            assert!(decodes(MAX_PUBLISHES) && !decodes(MAX_PUBLISHES + 1));
        }
    }
}
