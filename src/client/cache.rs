//! The keys and counters of a cache.
//!
//! A write that may have been applied ends as [`Fault::Unknown`](crate::Fault::Unknown). Repeating it could undo another
//! client's later write, or count twice.

use bytes::Bytes;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::client::messages::{
    CacheCondition, CacheConditionResult, CacheDelete, CacheDeleteIf, CacheGet, CacheOk, CachePut,
    CachePutIf, CacheValue, CounterAdd, CounterGet, CounterValue,
};
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};

use crate::{Attempt, Client, Fault, request};

/// Each request has a QUIC stream to itself, so any id will do.
const REQUEST_ID: u64 = 1;

pub struct Entry {
    pub value: Bytes,
    pub version: Option<u64>,
}

/// The outcome of a put or a delete.
pub struct Written {
    /// False if its condition did not hold.
    pub is_applied: bool,
    /// The key's version afterwards. Only a conditional write learns it.
    pub version: Option<u64>,
}

impl Written {
    const UNCONDITIONALLY: Self = Self {
        is_applied: true,
        version: None,
    };
}

impl From<CacheConditionResult> for Written {
    fn from(result: CacheConditionResult) -> Self {
        Self {
            is_applied: result.applied,
            version: result.version,
        }
    }
}

/// One key of a discovered client's cache.
pub struct CacheKey<'a> {
    client: &'a Client,
    key: &'a str,
    shard: u32,
}

impl<'a> CacheKey<'a> {
    pub fn new(client: &'a Client, key: &'a str) -> Attempt<Self> {
        let shards = client.shards(None)?.end;
        let shard = shard_for_key(Some(key.as_bytes()), shards, Routing::Modulo);
        Ok(Self { client, key, shard })
    }

    pub async fn get(&self) -> Attempt<Option<Entry>> {
        let key = self.key.to_owned();
        let request_id = Some(REQUEST_ID);
        let get = request!(
            self.client,
            CacheGet {
                cache,
                key,
                request_id
            }
        );
        let found: CacheValue = self.client.call(self.shard, &get).await?;
        let version = found.version;
        Ok(found.value.map(|Blob(value)| Entry { value, version }))
    }

    pub async fn put(
        &self,
        value: Bytes,
        ttl_ms: Option<u64>,
        condition: Option<CacheCondition>,
    ) -> Attempt<Written> {
        let Self { client, shard, .. } = *self;
        let key = self.key.to_owned();
        let value = Blob(value);
        let Some(condition) = condition else {
            let request_id = Some(REQUEST_ID);
            let put = request!(
                client,
                CachePut {
                    cache,
                    key,
                    value,
                    request_id,
                    ttl_ms
                }
            );
            client.call_once::<CacheOk>(shard, &put).await?;
            return Ok(Written::UNCONDITIONALLY);
        };
        let request_id = REQUEST_ID;
        let put = request!(
            client,
            CachePutIf {
                cache,
                key,
                value,
                ttl_ms,
                condition,
                request_id
            }
        );
        let result: CacheConditionResult = client.call_once(shard, &put).await?;
        Ok(result.into())
    }

    /// With a `version`, only if the key has that one.
    pub async fn delete(&self, version: Option<u64>) -> Attempt<Written> {
        let Self { client, shard, .. } = *self;
        let key = self.key.to_owned();
        let Some(version) = version else {
            let request_id = Some(REQUEST_ID);
            let delete = request!(
                client,
                CacheDelete {
                    cache,
                    key,
                    request_id
                }
            );
            client.call_once::<CacheValue>(shard, &delete).await?;
            return Ok(Written::UNCONDITIONALLY);
        };
        let request_id = REQUEST_ID;
        let delete = request!(
            client,
            CacheDeleteIf {
                cache,
                key,
                version,
                request_id
            }
        );
        let result: CacheConditionResult = client.call_once(shard, &delete).await?;
        Ok(result.into())
    }

    /// `None` for a counter to which nothing was ever added.
    pub async fn counter(&self) -> Attempt<Option<i64>> {
        let key = self.key.to_owned();
        let request_id = REQUEST_ID;
        let get = request!(
            self.client,
            CounterGet {
                cache,
                key,
                request_id
            }
        );
        let sum: CounterValue = self.client.call(self.shard, &get).await?;
        Ok(sum.value)
    }

    /// Returns the new sum.
    pub async fn add(&self, delta: i64) -> Attempt<i64> {
        let key = self.key.to_owned();
        let request_id = REQUEST_ID;
        let add = request!(
            self.client,
            CounterAdd {
                cache,
                key,
                delta,
                request_id
            }
        );
        let sum: CounterValue = self.client.call_once(self.shard, &add).await?;
        let no_sum = || Fault::Unknown(Box::new(Fault::lost("the answer has no sum")));
        sum.value.ok_or_else(no_sum)
    }
}
