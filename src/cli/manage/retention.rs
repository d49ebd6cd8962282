//! Judges a change of retention by the limits that take effect, which may be the brokers' defaults.

use bytesize::ByteSize;
use felix_uring_catalog::etcd::export::format_age;
use felix_uring_catalog::etcd::values::Spec;
use felix_uring_catalog::guard::Limits;

pub(crate) fn limits_of(spec: &Spec) -> Limits {
    Limits {
        bytes: spec.retention_bytes,
        age_s: spec.retention_age_s,
    }
}

/// A line for each limit that keeps less than before, or may. A default that is `None` is not known.
pub(crate) fn deletions(old: Limits, new: Limits, defaults: Limits) -> Vec<String> {
    let by_size = deletion(
        "retention_bytes",
        [old.bytes, new.bytes, defaults.bytes],
        |bytes| format!("all but the newest {} of each shard", ByteSize(bytes)),
    );
    let by_age = deletion(
        "retention_age",
        [old.age_s, new.age_s, defaults.age_s],
        |age_s| format!("records older than {}", format_age(age_s)),
    );
    by_size.into_iter().chain(by_age).collect()
}

fn deletion(
    key: &str,
    [old, new, default]: [Option<u64>; 3],
    records_beyond: fn(u64) -> String,
) -> Option<String> {
    if old == new {
        return None;
    }
    let Some(limit) = new.or(default) else {
        return Some(format!(
            "records may be deleted: without {key} the brokers' default applies, which is not known here"
        ));
    };
    let before = old.or(default).filter(|limit| *limit > 0);
    if limit == 0 || before.is_some_and(|before| before <= limit) {
        return None;
    }
    let mut line = records_beyond(limit) + " are deleted after the brokers' retention-grace-s";
    if new.is_none() {
        line += &format!(", because without {key} their default applies");
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_that_may_keep_less_deletes() {
        for (limits, deletes) in [
            ([Some(9), None, Some(5)], true),
            ([Some(0), None, Some(5)], true),
            ([Some(9), None, None], true),
            ([None, Some(9), None], true),
            ([None, Some(9), Some(0)], true),
            ([Some(5), None, Some(5)], false),
            ([Some(9), None, Some(0)], false),
            ([None, Some(9), Some(5)], false),
            ([Some(9), Some(0), None], false),
            ([None, None, None], false),
        ] {
            assert_eq!(
                deletion("key", limits, format_age).is_some(),
                deletes,
                "{limits:?}"
            );
        }
    }
}
