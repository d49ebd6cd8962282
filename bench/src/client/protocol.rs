//! Encodes the load generator's requests and decodes the answers, in the client protocol or that of the relay probe.
//!
//! Sans-IO. The load loop does not know which protocol it uses, so its own overhead is the same for both.

use bytes::{Buf, Bytes, BytesMut};
use felix_uring_protocol::wire::client::messages::{
    Answer, Auth, CacheCondition, CachePut, CachePutIf, StartAt, Subscribe,
};
use felix_uring_protocol::wire::client::{
    AckGranularity, AckRequest, Blob, Features, Flags, FrameReader, Payloads, ProducerSequence,
    PublishBatch, PublishOutcome, ReadEvent, ReadLimits, Refusal, RetryClass, ToClient,
    encode_message,
};

use crate::record::parse_record;
use crate::relay_frames::{self, ACK_BYTES};

/// The kind of server and request that the load uses.
#[derive(Debug, Clone)]
pub(crate) enum Protocol {
    /// Plain publishes to brokers.
    Felix(FelixNames),
    /// One cache put per record, sent to brokers. [`FelixNames::stream`] names the cache, and a batch is one record.
    Puts(FelixNames),
    /// Idempotent publishes, sent directly to the shards' leaders. Each QUIC stream is one producer.
    Idempotent(FelixNames),
    /// Like [`Self::Puts`], but each put is conditional on the version that the key's previous put returned.
    PutsIf(FelixNames),
    /// Batches sent to the relay probe, which imitates a forwarded publish without brokers.
    Relay,
}

/// The stream to publish to, and the credentials.
#[derive(Debug, Clone)]
pub(crate) struct FelixNames {
    /// Tenant of the token.
    pub tenant: String,
    /// Namespace of the stream.
    pub namespace: String,
    /// The name of the stream or, for puts, of the cache.
    pub stream: String,
    /// The token with which each QUIC stream authenticates.
    pub token: String,
}

impl FelixNames {
    pub(crate) fn subscribe(&self, shard: u32, start: StartAt) -> Subscribe {
        Subscribe {
            tenant_id: self.tenant.clone(),
            namespace: self.namespace.clone(),
            stream: self.stream.clone(),
            subscription_id: None,
            start: Some(start),
            shard: Some(shard),
            queue_capacity: None,
            end: None,
        }
    }
}

/// A decoded answer.
#[derive(Debug)]
pub(crate) enum Response {
    /// The QUIC stream is ready for requests.
    Ready,
    /// A batch was acknowledged.
    Accepted {
        /// The batch's request id.
        request_id: u64,
        /// The batch's offset, if the answer has one. For a conditional put, the key's new version.
        offset: Option<u64>,
    },
    /// A batch was refused, or its outcome is unknown.
    Refused {
        /// The batch's request id.
        request_id: u64,
        /// The reason, and whether a retry is safe.
        refusal: Box<Refusal>,
    },
    /// The QUIC stream has failed, for this reason.
    Broken(String),
}

/// Decodes the answers that arrive on one QUIC stream.
pub(crate) enum ResponseDecoder {
    /// For a broker's answers.
    Felix {
        /// Splits the received bytes into frames.
        reader: FrameReader,
        /// Whether the broker has accepted this QUIC stream's `auth` message.
        authenticated: bool,
    },
    /// For the relay probe's answers.
    Relay {
        /// The bytes of an incomplete answer.
        partial: BytesMut,
    },
}

impl Protocol {
    /// Returns the decoder for a new QUIC stream, and the first message to send on it, if any.
    pub(crate) fn open(&self) -> Result<(ResponseDecoder, Option<Bytes>), String> {
        match self {
            Self::Felix(names)
            | Self::Puts(names)
            | Self::Idempotent(names)
            | Self::PutsIf(names) => {
                let hello = encode_message(&auth_message(names, Features::ERROR_CODES))
                    .map_err(|error| error.to_string())?;
                let decoder = ResponseDecoder::Felix {
                    reader: FrameReader::new(ReadLimits::AUTHENTICATED),
                    authenticated: false,
                };
                Ok((decoder, Some(hello)))
            }
            Self::Relay => Ok((
                ResponseDecoder::Relay {
                    partial: BytesMut::new(),
                },
                None,
            )),
        }
    }

    /// Encodes a publish or put as two chunks, to be sent in order. `section` is its payload section: a record count,
    /// then length-prefixed records.
    pub(crate) fn publish(
        &self,
        request_id: u64,
        key: Option<Bytes>,
        section: Bytes,
    ) -> Result<[Bytes; 2], String> {
        match self {
            Self::Felix(names) | Self::Idempotent(names) => {
                let (producer_id, sequence) = (0, 0);
                let batch = PublishBatch {
                    ack: Some(AckRequest {
                        request_id,
                        granularity: AckGranularity::PerBatch,
                    }),
                    producer: matches!(self, Self::Idempotent(_)).then_some(ProducerSequence {
                        producer_id,
                        sequence,
                    }),
                    key,
                    tenant_id: names.tenant.as_str().into(),
                    namespace: names.namespace.as_str().into(),
                    stream: names.stream.as_str().into(),
                    payloads: Payloads::from_wire_section(section).map_err(|e| e.to_string())?,
                };
                batch.encode_parts().map_err(|e| e.to_string())
            }
            Self::Puts(names) | Self::PutsIf(names) => {
                // The payload section holds a record count of 1, the record's length, and the record.
                let value = section.slice(SECTION_HEAD_BYTES.min(section.len())..);
                let record = parse_record(&value).map_err(|error| error.to_string())?;
                let put = CachePut {
                    tenant_id: names.tenant.clone(),
                    namespace: names.namespace.clone(),
                    cache: names.stream.clone(),
                    key: key_of_put(record.writer, record.sequence),
                    value: Blob(value),
                    request_id: Some(request_id),
                    ttl_ms: None,
                };
                let frame = encode_message(&put).map_err(|error| error.to_string())?;
                Ok([frame, Bytes::new()])
            }
            Self::Relay => Ok([relay_frames::header(section.len(), request_id), section]),
        }
    }
}

/// Encodes a conditional put of the only record in a payload section.
pub(super) fn put_if(
    names: &FelixNames,
    request_id: u64,
    section: Bytes,
    key: String,
    version: Option<u64>,
) -> Result<Bytes, String> {
    let put = CachePutIf {
        tenant_id: names.tenant.clone(),
        namespace: names.namespace.clone(),
        cache: names.stream.clone(),
        key,
        value: Blob(section.slice(SECTION_HEAD_BYTES..)),
        ttl_ms: None,
        condition: version.map_or(CacheCondition::Absent, CacheCondition::Version),
        request_id,
    };
    encode_message(&put).map_err(|error| error.to_string())
}

/// The number of cache keys that each writer (a QUIC stream that sends requests) cycles through.
pub(crate) const KEYS_OF_A_WRITER: u64 = 256;
/// The count and the length that precede the first record of a payload section.
const SECTION_HEAD_BYTES: usize = 8;

/// The key under which a writer puts a record.
pub(crate) fn key_of_put(writer: u32, sequence: u64) -> String {
    format!("w{writer}-{}", sequence % KEYS_OF_A_WRITER)
}

/// The `auth` message that a QUIC stream begins with.
pub(crate) fn auth_message(names: &FelixNames, features: Features) -> Auth {
    // Offer the same protocol options as the Felix client library, except ACK_OWNER. That option makes acks name the
    // shard's leader so that a client can switch to it, which this tool never does.
    let flags = 0x1FFF & !Flags::ACK_OWNER.bits();
    Auth {
        tenant_id: names.tenant.clone(),
        token: names.token.clone(),
        client_flags: Some(flags),
        client_features: Some(features.to_words().0),
        client_features_hi: None,
    }
}

impl ResponseDecoder {
    /// Buffers received bytes.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        match self {
            Self::Felix { reader, .. } => reader.push(chunk),
            Self::Relay { partial } => partial.extend_from_slice(&chunk),
        }
    }

    /// Whether the QUIC stream is usable without authentication, as it is with the relay probe.
    pub(crate) fn is_ready_at_once(&self) -> bool {
        matches!(self, Self::Relay { .. })
    }

    /// Decodes the next complete answer.
    pub(crate) fn decode_next(&mut self) -> Option<Response> {
        match self {
            Self::Relay { partial } => {
                if partial.len() < ACK_BYTES {
                    return None;
                }
                let request_id = partial.get_u64();
                Some(accepted(request_id, Some(partial.get_u64())))
            }
            Self::Felix {
                reader,
                authenticated,
            } => loop {
                let frame = match reader.next()? {
                    ReadEvent::Frame(frame) => frame,
                    ReadEvent::Oversize(_) => return Some(broken("an oversized frame")),
                    ReadEvent::Fatal(reason) => return Some(broken(reason)),
                };
                if let Some(accepted) = plain_publish_ok(&frame.body) {
                    return Some(accepted);
                }
                match ToClient::decode(frame) {
                    Ok(ToClient::Ack(ack)) => {
                        return Some(match ack.outcome {
                            PublishOutcome::Accepted { offset } => accepted(ack.request_id, offset),
                            PublishOutcome::Failed(refusal) => refused(ack.request_id, refusal),
                        });
                    }
                    Ok(ToClient::Answer(answer)) => {
                        if let Some(response) = classify(answer, authenticated) {
                            return Some(response);
                        }
                    }
                    Ok(ToClient::Events(_)) => {
                        return Some(broken("events without a subscription"));
                    }
                    Err(error) => return Some(broken(error)),
                }
            },
        }
    }
}

/// Parses a JSON `publish_ok`, the answer to an idempotent publish, by hand. A general parser would make the load
/// generator the bottleneck.
fn plain_publish_ok(body: &[u8]) -> Option<Response> {
    fn number(text: &[u8]) -> Option<(u64, &[u8])> {
        let (digits, rest) = text.split_at(text.iter().position(|it| !it.is_ascii_digit())?);
        let add = |sum: u64, digit: &u8| sum.checked_mul(10)?.checked_add((digit - b'0').into());
        Some((digits.iter().try_fold(0, add)?, rest))
    }
    let (request_id, rest) = number(body.strip_prefix(br#"{"type":"publish_ok","request_id":"#)?)?;
    let (offset, rest) = number(rest.strip_prefix(br#","offset":"#)?)?;
    (rest == b"}").then_some(accepted(request_id, Some(offset)))
}

fn accepted(request_id: u64, offset: Option<u64>) -> Response {
    Response::Accepted { request_id, offset }
}

fn refused(request_id: u64, refusal: Refusal) -> Response {
    Response::Refused {
        request_id,
        refusal: Box::new(refusal),
    }
}

/// A refusal as reports and errors show it: its code, then its message.
pub(crate) fn refusal_text(refusal: &Refusal) -> String {
    let code = refusal.code.as_ref().map_or("no code", |code| code.name());
    format!("{code}: {}", refusal.message)
}

fn broken(why: impl ToString) -> Response {
    Response::Broken(why.to_string())
}

fn classify(answer: Answer, authenticated: &mut bool) -> Option<Response> {
    match answer {
        Answer::AuthOk(_) | Answer::PlainOk(_) if !*authenticated => {
            *authenticated = true;
            Some(Response::Ready)
        }
        Answer::PublishOk(ok) => Some(accepted(ok.request_id, ok.offset)),
        Answer::PublishErrorAnswer(error) => Some(refused(error.request_id, error.refusal())),
        Answer::CacheOk(ok) => Some(accepted(ok.request_id, None)),
        Answer::CacheConditionResult(it) if it.applied => Some(accepted(it.request_id, it.version)),
        Answer::ErrorAnswer(error) => Some(broken(refusal_text(&error.into()))),
        // Ignore unknown messages: later protocol versions may add some, but not as answers to a publish.
        Answer::Unknown { .. } => None,
        other => Some(broken(format!("an unexpected {}", other.type_name()))),
    }
}

/// Whether a refused batch may have been written, and whether to retry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Nothing was written; worth another attempt.
    Retry {
        /// The least delay before the retry.
        after_ms: u64,
    },
    /// Nothing was written, and trying again is no use.
    Failed,
    /// The batch may have been written.
    Unknown,
}

/// Classifies a refusal. Without a retry class, the outcome is unknown.
pub(super) fn verdict(refusal: &Refusal) -> Verdict {
    let asked_ms = refusal.detail.as_ref().and_then(|d| d.retry_after_ms);
    match refusal.class() {
        Some(RetryClass::Retry) => Verdict::Retry {
            after_ms: asked_ms.unwrap_or(5),
        },
        Some(RetryClass::RetryAfter) => Verdict::Retry {
            after_ms: asked_ms.unwrap_or(50),
        },
        Some(RetryClass::Redirect | RetryClass::Fatal) => Verdict::Failed,
        Some(RetryClass::OutcomeUnknown) | None => Verdict::Unknown,
    }
}

/// Decodes the next complete frame from a broker.
pub(crate) fn next_frame(reader: &mut FrameReader) -> anyhow::Result<Option<ToClient>> {
    match reader.next() {
        None => Ok(None),
        Some(ReadEvent::Frame(frame)) => Ok(Some(ToClient::decode(frame)?)),
        Some(ReadEvent::Oversize(_)) => anyhow::bail!("an oversized frame"),
        Some(ReadEvent::Fatal(reason)) => anyhow::bail!("{reason}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut;
    use felix_uring_protocol::wire::client::{ErrorCode, PublishAck, Request, ToBroker};

    fn names() -> FelixNames {
        FelixNames {
            tenant: "t1".into(),
            namespace: "default".into(),
            stream: "bench".into(),
            token: "a.b.c".into(),
        }
    }

    #[test]
    fn a_publish_is_one_a_broker_reads() {
        let protocol = Protocol::Felix(names());
        let section = crate::record::RecordMaker::new(1, 64).section(0, 0, 0, 3);
        let parts = protocol
            .publish(7, Some(Bytes::from_static(b"k")), section.freeze())
            .unwrap();
        let mut reader = FrameReader::new(ReadLimits::AUTHENTICATED);
        parts.into_iter().for_each(|part| reader.push(part));
        let Some(ReadEvent::Frame(frame)) = reader.next() else {
            panic!("no frame");
        };
        let Ok(ToBroker::Publish(batch)) = ToBroker::decode(frame) else {
            panic!("no publish");
        };
        assert_eq!(batch.ack.unwrap().request_id, 7);
        assert_eq!(batch.key.as_deref(), Some(&b"k"[..]));
        assert_eq!(batch.payloads.len(), 3);
    }

    #[test]
    fn a_put_is_one_a_broker_reads_under_a_key_of_its_writer() {
        let protocol = Protocol::Puts(names());
        let section = crate::record::RecordMaker::new(1, 64).section(3, 0, KEYS_OF_A_WRITER + 5, 1);
        let parts = protocol.publish(7, None, section.freeze()).unwrap();
        let mut reader = FrameReader::new(ReadLimits::AUTHENTICATED);
        parts.into_iter().for_each(|part| reader.push(part));
        let Some(ReadEvent::Frame(frame)) = reader.next() else {
            panic!("no frame");
        };
        let Ok(ToBroker::Request(Request::CachePut(put))) = ToBroker::decode(frame) else {
            panic!("no put");
        };
        assert_eq!((&*put.key, put.request_id), ("w3-5", Some(7)));
        assert_eq!(
            parse_record(&put.value.0).unwrap().sequence,
            KEYS_OF_A_WRITER + 5
        );
    }

    #[test]
    fn answers_are_decoded_however_they_are_split() {
        let (mut decoder, hello) = Protocol::Felix(names()).open().unwrap();
        assert!(hello.is_some() && !decoder.is_ready_at_once());
        let mut bytes = encode_message(&felix_uring_protocol::wire::client::messages::AuthOk {
            server_flags: 0x127D,
            server_features: None,
            server_features_hi: None,
            listener_ports: None,
            publish_window: None,
        })
        .unwrap()
        .to_vec();
        bytes.extend(PublishAck::accepted(3, Some(44)).encode().unwrap());
        let refusal = Refusal::new(ErrorCode::Overloaded, "busy");
        bytes.extend(PublishAck::failed(4, refusal).encode().unwrap());
        let mut response = Vec::new();
        for byte in bytes {
            decoder.push(Bytes::copy_from_slice(&[byte]));
            while let Some(h) = decoder.decode_next() {
                response.push(h);
            }
        }
        assert!(matches!(response[0], Response::Ready));
        assert!(matches!(
            response[1],
            Response::Accepted {
                request_id: 3,
                offset: Some(44)
            }
        ));
        let Response::Refused {
            request_id: 4,
            refusal,
        } = &response[2]
        else {
            panic!("{response:?}");
        };
        assert_eq!(verdict(refusal), Verdict::Retry { after_ms: 50 });
    }

    #[test]
    fn only_a_promise_that_nothing_was_written_is_a_refusal() {
        let of = |code: ErrorCode| verdict(&Refusal::new(code, ""));
        assert!(matches!(
            of(ErrorCode::ShardUnavailable),
            Verdict::Retry { .. }
        ));
        assert!(matches!(of(ErrorCode::Draining), Verdict::Retry { .. }));
        assert_eq!(of(ErrorCode::Forbidden), Verdict::Failed);
        for code in [
            ErrorCode::Unacknowledged,
            ErrorCode::Storage,
            ErrorCode::Internal,
        ] {
            assert_eq!(of(code), Verdict::Unknown, "{code:?}");
        }
    }

    #[test]
    fn relay_answers_are_two_numbers() {
        let (mut decoder, hello) = Protocol::Relay.open().unwrap();
        assert!(hello.is_none() && decoder.is_ready_at_once());
        let mut bytes = BytesMut::new();
        bytes.put_u64(9);
        bytes.put_u64(1);
        let tail = bytes.split_off(5);
        decoder.push(bytes.freeze());
        assert!(decoder.decode_next().is_none());
        decoder.push(tail.freeze());
        assert!(matches!(
            decoder.decode_next(),
            Some(Response::Accepted { request_id: 9, .. })
        ));
    }
}
