//! The names of the groups of each stream, as brokers tell them to each other. `docs/internals/peer-frames.md` gives the encoding.
//!
//! A shard knows only the groups that have polled it. From these lists it learns of those that have yet to.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

/// The size of an encoded list. A longer one leaves out the streams that have the most groups.
pub(crate) const MAX_NAMES_BYTES: usize = 1 << 20;

/// What a broker last knew of a group. Of two sightings the greater one holds, so the order of their arrival does not
/// matter, and neither does the broker from which they come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sighting {
    /// By the brokers' steady clock, in milliseconds since 1970.
    pub at_ms: u64,
    /// A shard deleted the group at that time. Otherwise a shard had the group then.
    pub is_deleted: bool,
}

/// By the key of their stream.
pub type GroupNames = BTreeMap<u64, BTreeMap<Arc<str>, Sighting>>;

pub fn encode(names: &GroupNames) -> Bytes {
    let mut streams = Vec::from_iter(names);
    streams.sort_by_key(|(_, groups)| groups.len());
    let mut out = Vec::new();
    for (key, groups) in streams {
        let start = out.len();
        out.put_u64(*key);
        out.put_u32(groups.len() as u32);
        for (group, sighting) in groups {
            out.put_u32(group.len() as u32);
            out.put_slice(group.as_bytes());
            out.put_u64(sighting.at_ms);
            out.put_u8(sighting.is_deleted.into());
        }
        if out.len() > MAX_NAMES_BYTES {
            out.truncate(start);
            break;
        }
    }
    out.into()
}

/// `None` if the list is too long or truncated, or has a name that no group can have.
pub fn decode(mut bytes: &[u8]) -> Option<GroupNames> {
    if bytes.len() > MAX_NAMES_BYTES {
        return None;
    }
    let mut names = GroupNames::new();
    while !bytes.is_empty() {
        let groups = names.entry(bytes.try_get_u64().ok()?).or_default();
        for _ in 0..bytes.try_get_u32().ok()? {
            let length = bytes.try_get_u32().ok()? as usize;
            if !(1..=felix_uring_protocol::limits::MAX_GROUP_NAME_BYTES).contains(&length) {
                return None;
            }
            let name = str::from_utf8(bytes.split_off(..length)?).ok()?;
            let sighting = Sighting {
                at_ms: bytes.try_get_u64().ok()?,
                is_deleted: bytes.try_get_u8().ok()? != 0,
            };
            groups.insert(name.into(), sighting);
        }
    }
    Some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(name: &str) -> (Arc<str>, Sighting) {
        let (at_ms, is_deleted) = (name.len() as u64, name.len() == 2);
        (name.into(), Sighting { at_ms, is_deleted })
    }

    #[test]
    fn a_list_round_trips_and_a_cut_one_is_refused() {
        let names = GroupNames::from([(7, BTreeMap::from([seen("billing"), seen("é")]))]);
        let whole = encode(&names);
        assert_eq!(decode(&whole), Some(names));
        assert!((1..whole.len()).all(|end| decode(&whole[..end]).is_none()));
    }

    #[test]
    fn a_stream_with_very_many_groups_does_not_crowd_out_the_others() {
        let many = (0..3000).map(|number| seen(&format!("{number:500}")));
        let few = (2, BTreeMap::from([seen("billing")]));
        let names = GroupNames::from([(1, many.collect()), few.clone()]);
        assert_eq!(decode(&encode(&names)), Some(GroupNames::from([few])));
    }
}
