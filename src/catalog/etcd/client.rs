//! The engine's requests as calls of etcd, on one endpoint until it fails.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::StreamExt;
use tonic::Status;

use super::connection::Connection;
use super::messages as pb;
use super::Settings;
use crate::catalog::engine::key::Key;
use crate::catalog::engine::store::{
    Body, Change, Entry, Health, Request, Response, Revision, Step, StoreError, WatchEvent,
    PAGE_KEYS,
};

/// Servers before 3.6 do not tell theirs.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

type Outcome = Result<(Option<pb::Header>, Body), StoreError>;

pub(crate) struct Client {
    pub(super) settings: Arc<Settings>,
    rotation: Mutex<Rotation>,
}

#[derive(Default)]
struct Rotation {
    index: usize,
    connection: Option<Arc<Connection>>,
}

impl Client {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings: Arc::new(settings),
            rotation: Mutex::default(),
        }
    }

    fn rotation(&self) -> MutexGuard<'_, Rotation> {
        self.rotation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.rotation().connection.is_some()
    }

    fn connection(&self) -> Result<Arc<Connection>, StoreError> {
        let mut rotation = self.rotation();
        if let Some(connection) = &rotation.connection {
            return Ok(Arc::clone(connection));
        }
        let connection =
            Connection::new(&self.settings, &self.settings.url.endpoints[rotation.index])?;
        Ok(Arc::clone(rotation.connection.insert(Arc::new(connection))))
    }

    /// Calls that fail together move on by one endpoint.
    fn on_error(&self, used: &Arc<Connection>, error: &StoreError) {
        let mut rotation = self.rotation();
        let is_current = rotation
            .connection
            .as_ref()
            .is_some_and(|now| Arc::ptr_eq(now, used));
        if is_current && matches!(error, StoreError::Unavailable(_) | StoreError::Denied(_)) {
            rotation.index = (rotation.index + 1) % self.settings.url.endpoints.len();
            rotation.connection = None;
        }
    }

    pub async fn call(&self, request: &Request) -> Result<Response, StoreError> {
        let connection = self.connection()?;
        let result = self.call_on(&connection, request).await;
        match &result {
            // It may need rights that brokers lack.
            Err(StoreError::Denied(_)) if *request == Request::Health => {}
            Err(error) => self.on_error(&connection, error),
            Ok(_) => {}
        }
        result
    }

    pub(super) async fn call_on(
        &self,
        connection: &Connection,
        request: &Request,
    ) -> Result<Response, StoreError> {
        let outcome =
            tokio::time::timeout(request.timeout(), self.execute(connection, request)).await;
        let (header, body) = outcome.map_err(|_| unavailable(connection, "timed out"))??;
        let header = header.ok_or_else(|| unavailable(connection, "the answer has no revision"))?;
        Ok(Response {
            revision: header.revision,
            body,
        })
    }

    async fn execute(&self, connection: &Connection, request: &Request) -> Outcome {
        match *request {
            Request::Get(ref key) => self.range(connection, self.get(key)).await,
            Request::Page { ref from, revision } => {
                let page = pb::RangeRequest {
                    key: self.key(from),
                    range_end: self.end_of(""),
                    limit: PAGE_KEYS as u64,
                    revision,
                };
                self.range(connection, page).await
            }
            Request::Write {
                ref cluster,
                ref steps,
            } => self.write(connection, cluster.as_deref(), steps).await,
            Request::Grant(ttl) => {
                let request = pb::LeaseGrantRequest { ttl: ttl.as_secs() };
                lease(
                    connection
                        .call("/etcdserverpb.Lease/LeaseGrant", request)
                        .await?,
                )
            }
            Request::KeepAlive(id) => lease(
                connection
                    .call(
                        "/etcdserverpb.Lease/LeaseKeepAlive",
                        pb::LeaseRequest { id },
                    )
                    .await?,
            ),
            Request::Revoke(id) => {
                let response: pb::LeaseResponse = connection
                    .call("/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRequest { id })
                    .await?;
                Ok((response.header, Body::Revoked))
            }
            Request::Health => {
                let status: pb::StatusResponse = connection
                    .call("/etcdserverpb.Maintenance/Status", ())
                    .await?;
                let health = Health {
                    version: status.version,
                    used_bytes: status.db_size,
                    quota_bytes: match status.db_size_quota {
                        0 => DEFAULT_QUOTA_BYTES,
                        told => told,
                    },
                    is_full: status.errors.iter().any(|error| error.contains("NOSPACE")),
                };
                Ok((status.header, Body::Health(health)))
            }
        }
    }

    async fn range(&self, connection: &Connection, request: pb::RangeRequest) -> Outcome {
        let response: pb::RangeResponse =
            connection.call("/etcdserverpb.KV/Range", request).await?;
        let entries = response
            .kvs
            .iter()
            .map(|kv| self.entry(kv, false))
            .collect();
        Ok((
            response.header,
            Body::Entries {
                entries,
                has_more: response.more,
            },
        ))
    }

    async fn write(
        &self,
        connection: &Connection,
        cluster: Option<&str>,
        steps: &[Step],
    ) -> Outcome {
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
        let request = pb::TxnRequest {
            compare: vec![guard],
            success: steps.iter().map(|step| self.nested(step)).collect(),
            failure: Vec::new(),
        };
        let response: pb::TxnResponse = connection.call("/etcdserverpb.KV/Txn", request).await?;
        if !response.succeeded {
            return Ok((response.header, Body::ClusterChanged));
        }
        let results = steps.iter().enumerate().map(|(index, step)| {
            let nested = response.responses.get(index)?.txn.as_ref()?;
            if nested.succeeded {
                return Some(Ok(()));
            }
            Some(Err(
                match nested.responses.first()?.range.as_ref()?.kvs.first() {
                    Some(kv) => self.entry(kv, false),
                    None => Entry {
                        key: step.unchanged[0].0.clone(),
                        value: None,
                        revision: 0,
                    },
                },
            ))
        });
        let results = results
            .collect::<Option<_>>()
            .ok_or_else(|| unavailable(connection, "the answer is incomplete"))?;
        Ok((response.header, Body::Written(results)))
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
        format!("{}{relative}", self.settings.url.prefix).into_bytes()
    }

    /// The first key after all that begin with `relative`.
    fn end_of(&self, relative: &str) -> Vec<u8> {
        let mut key = self.key(relative);
        // UTF-8 has no byte 0xff.
        *key.last_mut().expect("the prefix ends with a slash") += 1;
        key
    }

    fn entry(&self, kv: &pb::KeyValue, is_deleted: bool) -> Entry {
        let key = kv
            .key
            .get(self.settings.url.prefix.len()..)
            .unwrap_or_default();
        Entry {
            key: String::from_utf8_lossy(key).into(),
            value: (!is_deleted).then(|| String::from_utf8_lossy(&kv.value).into()),
            revision: kv.mod_revision,
        }
    }

    /// Watches the prefix until that fails. Each message of `progress` asks for a progress event.
    pub async fn watch(
        &self,
        from: Revision,
        progress: mpsc::Receiver<()>,
        events: mpsc::Sender<WatchEvent>,
    ) {
        let error = match self.connection() {
            Ok(connection) => {
                let Err(error) = self.watch_on(&connection, from, progress, &events).await;
                self.on_error(&connection, &error);
                error
            }
            Err(error) => error,
        };
        // Fails only if nobody watches any more.
        let _ = events.send(WatchEvent::Ended(error)).await;
    }

    async fn watch_on(
        &self,
        connection: &Connection,
        start_revision: Revision,
        progress: mpsc::Receiver<()>,
        events: &mpsc::Sender<WatchEvent>,
    ) -> Result<Infallible, StoreError> {
        let create = pb::WatchCreateRequest {
            key: self.key(""),
            range_end: self.end_of(""),
            start_revision,
        };
        let first = pb::WatchRequest {
            create: Some(create),
            progress: None,
        };
        let later = ReceiverStream::new(progress).map(|()| pb::WatchRequest {
            create: None,
            progress: Some(()),
        });
        let mut responses = connection
            .stream(
                "/etcdserverpb.Watch/Watch",
                tokio_stream::once(first).chain(later),
            )
            .await?;
        let ended = || unavailable(connection, "the watch has ended");
        loop {
            let response = responses
                .message()
                .await
                .map_err(|status| connection.error(&status))?;
            let response: pb::WatchResponse = response.ok_or_else(ended)?;
            let event = if response.compact_revision != 0 {
                return Err(StoreError::Compacted);
            } else if response.canceled {
                return Err(unavailable(connection, &response.cancel_reason));
            } else if response.created {
                continue;
            } else if response.events.is_empty() {
                WatchEvent::Progress(response.header.unwrap_or_default().revision)
            } else {
                let entry =
                    |event: &pb::Event| Some(self.entry(event.kv.as_ref()?, event.is_delete));
                WatchEvent::Changed(response.events.iter().filter_map(entry).collect())
            };
            events.send(event).await.map_err(|_| ended())?;
        }
    }
}

fn unavailable(connection: &Connection, why: &str) -> StoreError {
    connection.error(&Status::unavailable(why))
}

fn lease(pb::LeaseResponse { header, id, ttl }: pb::LeaseResponse) -> Outcome {
    if ttl <= 0 {
        return Err(StoreError::LeaseExpired);
    }
    let ttl = Duration::from_secs(ttl.unsigned_abs());
    Ok((header, Body::Lease { id, ttl }))
}
