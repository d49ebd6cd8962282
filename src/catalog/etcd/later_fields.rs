//! The fields that were added to values in etcd after the structs of those values were released.
//!
//! A released struct cannot grow, so these fields live in its map `unknown`, beside those of later releases. Each has a
//! type here, which is checked when its value is decoded: a field of another type is damage, and never reads as absent.

use std::marker::PhantomData;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::dormant::{Kept, Restore};
use super::values::{Id, Unknown};
use crate::guard::Limits;
use crate::issuer_options::TrustOptions;
use crate::queue::QueueSettings;

/// The name and the type of one field.
pub struct Field<T> {
    name: &'static str,
    of_type: PhantomData<fn() -> T>,
}

/// Of a broker: its data cores when it last registered.
pub const CORES: Field<u64> = Field::new("cores");
/// Of a shard: the slot that first gave it to a core.
pub(super) const CORE_SLOT: Field<u32> = Field::new("core_slot");
/// Of a shard: its goal only evens out the cluster.
pub(super) const GOAL_IS_BALANCING: Field<bool> = Field::new("goal_is_balancing");
/// Of a removed name: the first slots of its shards, by their number.
pub(super) const CORE_SLOTS: Field<Vec<Option<u32>>> = Field::new("core_slots");
/// Of a name, also a removed one: the slots of the shards that were moved, by their number.
pub(super) const MOVED_CORE_SLOTS: Field<Vec<Option<u32>>> = Field::new("moved_core_slots");
/// Of a name: the restore that is writing its logs.
pub(super) const RESTORING: Field<Restore> = Field::new("restoring");
/// Of a name: the id of the finished restore that created it.
pub(super) const RESTORED: Field<String> = Field::new("restored");
/// Of a name: how many replicas were wanted, and to how many they were lowered for lack of brokers.
pub(super) const LOWERED_REPLICAS: Field<(u16, u16)> = Field::new("lowered_replicas");
/// Of a name: it is `leader` only until its new replicas are filled.
pub(super) const BECOMES_QUORUM: Field<bool> = Field::new("becomes_quorum");
/// Of a stream: its queue settings.
pub(crate) const QUEUE: Field<QueueSettings> = Field::new("queue");
/// Of a stream with `keep_for`, and only in its JSON: the retention limits, hidden from older releases.
pub(crate) const QUEUE_RETENTION: Field<Limits> = Field::new("queue_retention");
/// Of a removed name: what an undo needs.
pub(super) const KEPT: Field<Kept> = Field::new("kept");
/// Of the planner's limits: the seconds for which a removal can be undone.
pub(super) const REMOVAL_GRACE_S: Field<u64> = Field::new("removal_grace_s");
/// Of the planner's limits: `return_after_s` is an operator's choice, although it equals the old default.
pub(super) const RETURN_AFTER_IS_CHOSEN: Field<bool> = Field::new("return_after_is_chosen");
/// Of a tenant: the options of its issuers.
pub(crate) const ISSUER_OPTIONS: Field<TrustOptions> = Field::new("issuer_options");
/// Of a tenant, and of the cluster for removed tenants: digests of what is no longer trusted, oldest first.
pub const REMOVED_KEYS: Field<Vec<Id>> = Field::new("removed_keys");

impl<T: Serialize + DeserializeOwned> Field<T> {
    const fn new(name: &'static str) -> Self {
        Self {
            name,
            of_type: PhantomData,
        }
    }

    pub fn get(&self, fields: &Unknown) -> Option<T> {
        T::deserialize(self.json(fields)?).ok()
    }

    /// The field as it is stored, for callers that need only a part of it.
    pub(super) fn json<'a>(&self, fields: &'a Unknown) -> Option<&'a Value> {
        fields.get(self.name)
    }

    pub(crate) fn is_set(&self, fields: &Unknown) -> bool {
        fields.contains_key(self.name)
    }

    /// `None` removes the field.
    pub fn set(&self, fields: &mut Unknown, value: Option<&T>) {
        match value {
            Some(value) => fields.insert(self.name.to_owned(), serde_json::json!(value)),
            None => fields.remove(self.name),
        };
    }

    fn check<E: Error>(&self, fields: &Unknown) -> Result<(), E> {
        match self.json(fields).map(T::deserialize) {
            Some(Err(error)) => Err(E::custom(format_args!("`{}`: {error}", self.name))),
            Some(Ok(_)) | None => Ok(()),
        }
    }
}

/// Defines, for each kind of value, the function that decodes its map `unknown`.
macro_rules! decoders {
    ($($name:ident: $($field:ident),+;)+) => {$(
        pub(super) fn $name<'de, D: Deserializer<'de>>(from: D) -> Result<Unknown, D::Error> {
            let fields = Unknown::deserialize(from)?;
            $($field.check::<D::Error>(&fields)?;)+
            Ok(fields)
        }
    )+};
}

decoders! {
    of_cluster: REMOVED_KEYS;
    of_limits: REMOVAL_GRACE_S, RETURN_AFTER_IS_CHOSEN;
    of_node: CORES;
    of_spec: MOVED_CORE_SLOTS, RESTORING, RESTORED, LOWERED_REPLICAS, BECOMES_QUORUM, QUEUE, QUEUE_RETENTION;
    of_gone: CORE_SLOTS, MOVED_CORE_SLOTS, KEPT;
    of_tenant: ISSUER_OPTIONS, REMOVED_KEYS;
    of_shard: CORE_SLOT, GOAL_IS_BALANCING;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::values::{Gone, Node, PlannerLimits, TenantKeys, decode, encode};

    /// The value with one more field, as a broker would read it.
    fn with<T: Serialize + DeserializeOwned>(value: &T, field: &str) -> Result<T, String> {
        decode(&encode(value).replacen('{', &format!("{{{field},"), 1))
    }

    #[test]
    fn a_field_of_another_type_is_damage() {
        let limits = PlannerLimits::default();
        let errors = [
            with(&limits, r#""removal_grace_s":"7200""#).unwrap_err(),
            with(&Node::default(), r#""cores":-1"#).unwrap_err(),
            with(&Gone::default(), r#""core_slots":[1,"2"]"#).unwrap_err(),
            with(&TenantKeys::default(), r#""issuer_options":[]"#).unwrap_err(),
        ];
        let names = ["removal_grace_s", "cores", "core_slots", "issuer_options"];
        for (error, name) in errors.iter().zip(names) {
            assert!(error.contains("damaged") && error.contains(name), "{error}");
        }
    }

    #[test]
    fn fields_of_the_right_type_and_of_later_releases_are_kept() {
        let gone = with(&Gone::default(), r#""core_slots":[null,2],"later":{}"#).unwrap();
        assert_eq!(CORE_SLOTS.get(&gone.unknown), Some(vec![None, Some(2)]));
        assert!(encode(&gone).contains(r#""later":{}"#));
    }
}
