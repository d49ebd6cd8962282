//! Encodes catalog requests as messages of etcd's v3 API and decodes the answers, without I/O.

mod messages;

use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::store::{
    Body, Change, Entry, Health, PAGE_KEYS, Request, Response, Revision, Step, WatchEvent,
};
use prost::Message;

use messages as pb;

/// The database size quota assumed for etcd before 3.6, which does not report its quota.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
const RANGE: &str = "/etcdserverpb.KV/Range";

/// A gRPC method and the message that it is called with.
#[derive(Clone)]
pub struct Call {
    pub method: &'static str,
    pub message: Bytes,
}

impl Call {
    fn new(method: &'static str, message: impl Message) -> Self {
        let message = message.encode_to_vec().into();
        Self { method, message }
    }

    /// The login call. [`token`] decodes its answer.
    pub fn authenticate(name: String, password: String) -> Self {
        let request = pb::AuthenticateRequest { name, password };
        Self::new("/etcdserverpb.Auth/Authenticate", request)
    }
}

/// Why an answer from etcd does not give the requested result.
#[derive(Debug)]
pub enum AnswerError {
    Compacted,
    LeaseExpired,
    /// The answer is malformed or incomplete, or cancels a watch. A write may or may not have been applied.
    Unusable(String),
}

fn decode<M: Message + Default>(answer: Bytes) -> Result<M, AnswerError> {
    M::decode(answer).map_err(|error| AnswerError::Unusable(error.to_string()))
}

/// The token in the answer to [`Call::authenticate`].
pub fn token(answer: Bytes) -> Result<String, AnswerError> {
    Ok(decode::<pb::AuthenticateResponse>(answer)?.token)
}

/// The message that asks an etcd watch for a progress notification.
pub(crate) fn progress_request() -> Bytes {
    let request = pb::WatchRequest {
        create: None,
        progress: Some(()),
    };
    request.encode_to_vec().into()
}

/// Builds calls and decodes answers for one cluster, whose keys in etcd all begin with `prefix`.
pub(crate) struct Keyspace<'a> {
    /// Ends with a slash.
    pub prefix: &'a str,
}

impl Keyspace<'_> {
    pub(crate) fn call(&self, request: &Request) -> Call {
        match *request {
            Request::Get(ref key) => Call::new(RANGE, self.get(key)),
            Request::Page { ref from, revision } => {
                let page = pb::RangeRequest {
                    key: self.key(from),
                    range_end: self.end_of(""),
                    limit: PAGE_KEYS as u64,
                    revision,
                    serializable: false,
                };
                Call::new(RANGE, page)
            }
            Request::Write {
                ref cluster,
                ref steps,
            } => Call::new(
                "/etcdserverpb.KV/Txn",
                self.transaction(cluster.as_deref(), steps),
            ),
            Request::Grant(ttl) => {
                let request = pb::LeaseGrantRequest { ttl: ttl.as_secs() };
                Call::new("/etcdserverpb.Lease/LeaseGrant", request)
            }
            Request::KeepAlive(id) => Call::new(
                "/etcdserverpb.Lease/LeaseKeepAlive",
                pb::LeaseRequest { id },
            ),
            Request::Revoke(id) => {
                Call::new("/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRequest { id })
            }
            Request::Health => Call::new("/etcdserverpb.Maintenance/Status", ()),
        }
    }

    /// A read that an etcd server answers locally, so it succeeds even during an election.
    pub(crate) fn probe(&self) -> Call {
        let read = pb::RangeRequest {
            serializable: true,
            ..self.get(&Key::Cluster.to_string())
        };
        Call::new(RANGE, read)
    }

    /// Decodes etcd's answer to the call that [`Self::call`] built for `request`.
    pub(crate) fn response(
        &self,
        request: &Request,
        answer: Bytes,
    ) -> Result<Response, AnswerError> {
        let unusable = |why: &str| AnswerError::Unusable(why.into());
        let (header, body) = match request {
            Request::Get(_) | Request::Page { .. } => {
                let range: pb::RangeResponse = decode(answer)?;
                let entries = range.kvs.iter().map(|kv| self.entry(kv, false)).collect();
                let has_more = range.more;
                (range.header, Body::Entries { entries, has_more })
            }
            Request::Write { steps, .. } => {
                let txn: pb::TxnResponse = decode(answer)?;
                let body = self.written(steps, &txn);
                (
                    txn.header,
                    body.ok_or_else(|| unusable("the answer is incomplete"))?,
                )
            }
            Request::Grant(_) | Request::KeepAlive(_) => {
                let pb::LeaseResponse { header, id, ttl } = decode(answer)?;
                if ttl <= 0 {
                    return Err(AnswerError::LeaseExpired);
                }
                let ttl = Duration::from_secs(ttl.unsigned_abs());
                (header, Body::Lease { id, ttl })
            }
            Request::Revoke(_) => (decode::<pb::LeaseResponse>(answer)?.header, Body::Revoked),
            Request::Health => {
                let status: pb::StatusResponse = decode(answer)?;
                let health = Health {
                    version: status.version,
                    used_bytes: status.db_size,
                    quota_bytes: match status.db_size_quota {
                        0 => DEFAULT_QUOTA_BYTES,
                        told => told,
                    },
                    is_full: status.errors.iter().any(|error| error.contains("NOSPACE")),
                };
                (status.header, Body::Health(health))
            }
        };
        let header = header.ok_or_else(|| unusable("the answer has no revision"))?;
        Ok(Response {
            revision: header.revision,
            body,
        })
    }

    /// The call that opens an etcd watch on all of the cluster's keys.
    pub(crate) fn watch(&self, start_revision: Revision) -> Call {
        let create = pb::WatchCreateRequest {
            key: self.key(""),
            range_end: self.end_of(""),
            start_revision,
        };
        let request = pb::WatchRequest {
            create: Some(create),
            progress: None,
        };
        Call::new("/etcdserverpb.Watch/Watch", request)
    }

    /// Decodes a message from an etcd watch. `None` if it only confirms that the watch was created.
    pub(crate) fn watch_event(&self, answer: Bytes) -> Result<Option<WatchEvent>, AnswerError> {
        let response: pb::WatchResponse = decode(answer)?;
        if response.compact_revision != 0 {
            return Err(AnswerError::Compacted);
        }
        if response.canceled {
            return Err(AnswerError::Unusable(response.cancel_reason));
        }
        if response.created {
            return Ok(None);
        }
        let entry = |event: &pb::Event| Some(self.entry(event.kv.as_ref()?, event.is_delete));
        Ok(Some(match response.events.is_empty() {
            true => WatchEvent::Progress(response.header.unwrap_or_default().revision),
            false => WatchEvent::Changed(response.events.iter().filter_map(entry).collect()),
        }))
    }

    fn transaction(&self, cluster: Option<&str>, steps: &[Step]) -> pb::TxnRequest {
        let key = Key::Cluster.to_string();
        let guard = cluster.map_or_else(
            || self.unchanged(&key, 0),
            |value| pb::Compare {
                target: pb::TARGET_VALUE,
                key: self.key(&key),
                mod_revision: None,
                value: Some(value.into()),
            },
        );
        pb::TxnRequest {
            compare: vec![guard],
            success: steps.iter().map(|step| self.nested(step)).collect(),
            failure: Vec::new(),
        }
    }

    /// Decodes the result of each `Step`, a conditional write sent as a nested transaction; `None` if one is missing.
    fn written(&self, steps: &[Step], response: &pb::TxnResponse) -> Option<Body> {
        if !response.succeeded {
            return Some(Body::ClusterChanged);
        }
        let results = steps.iter().enumerate().map(|(index, step)| {
            let nested = response.responses.get(index)?.txn.as_ref()?;
            if nested.succeeded {
                return Some(Ok(()));
            }
            Some(Err(
                match nested.responses.first()?.range.as_ref()?.kvs.first() {
                    Some(kv) => self.entry(kv, false),
                    None => Entry::absent(&step.unchanged[0].0, 0),
                },
            ))
        });
        results.collect::<Option<_>>().map(Body::Written)
    }

    fn nested(&self, step: &Step) -> pb::RequestOp {
        let read = pb::RequestOp {
            range: Some(self.get(&step.unchanged[0].0)),
            ..Default::default()
        };
        let txn = pb::TxnRequest {
            compare: step
                .unchanged
                .iter()
                .map(|(key, at)| self.unchanged(key, *at))
                .collect(),
            success: step
                .changes
                .iter()
                .map(|change| self.operation(change))
                .collect(),
            failure: vec![read],
        };
        pb::RequestOp {
            txn: Some(txn),
            ..Default::default()
        }
    }

    fn operation(&self, change: &Change) -> pb::RequestOp {
        let mut op = pb::RequestOp::default();
        let delete = |key, range_end| {
            Some(pb::DeleteRangeRequest {
                key: self.key(key),
                range_end,
            })
        };
        match change {
            Change::Put { key, value, lease } => {
                op.put = Some(pb::PutRequest {
                    key: self.key(key),
                    value: value.as_bytes().into(),
                    lease: lease.unwrap_or(0),
                });
            }
            Change::Delete(key) => op.delete_range = delete(key, Vec::new()),
            Change::DeletePrefix(key) => op.delete_range = delete(key, self.end_of(key)),
        }
        op
    }

    fn unchanged(&self, key: &str, revision: Revision) -> pb::Compare {
        pb::Compare {
            target: pb::TARGET_MOD_REVISION,
            key: self.key(key),
            mod_revision: Some(revision),
            value: None,
        }
    }

    fn get(&self, key: &str) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.key(key),
            ..Default::default()
        }
    }

    fn key(&self, relative: &str) -> Vec<u8> {
        format!("{}{relative}", self.prefix).into_bytes()
    }

    /// The exclusive end of the range of keys that begin with the cluster's prefix followed by `relative`.
    fn end_of(&self, relative: &str) -> Vec<u8> {
        let mut key = self.key(relative);
        // The increment cannot overflow: UTF-8 has no byte 0xff.
        *key.last_mut().expect("the prefix ends with a slash") += 1;
        key
    }

    fn entry(&self, kv: &pb::KeyValue, is_deleted: bool) -> Entry {
        let key = kv.key.get(self.prefix.len()..).unwrap_or_default();
        Entry {
            key: String::from_utf8_lossy(key).into(),
            value: (!is_deleted).then(|| String::from_utf8_lossy(&kv.value).into()),
            revision: kv.mod_revision,
        }
    }
}
