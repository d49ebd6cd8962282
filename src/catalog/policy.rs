//! A tenant's *policy*, which the operator sets: its quotas, its suspension, its revoked tokens, and whether its tokens
//! may see other tenants in `felixctl inspect`.

use std::collections::BTreeMap;

use felix_uring_protocol::ids::TenantId;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::fault::Faults;
use super::issuer_options::TrustOptions;
use super::model::Catalog;
use super::routes::RouteTable;
use super::section::Section;
use super::trust::Trust;

/// The largest quota. It is TOML's largest integer, so that every quota can be exported to a catalog file.
pub const MAX_QUOTA: u64 = i64::MAX as u64;
/// The most revoked token subjects of one tenant. In etcd they must all fit in one value.
pub const MAX_REVOKED_SUBJECTS: usize = 4096;
/// The latest accepted Unix time: the end of the year 9999. It catches a time given in milliseconds by mistake.
const LATEST_TIME_S: u64 = 253_402_300_799;

/// What a tenant may use in the whole cluster. `None` is no limit; a limit is never 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quotas {
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub in_bytes_per_s: Option<u64>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub out_bytes_per_s: Option<u64>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
}

/// Deserializes a quota of 0 as `None` (no limit), which is what 0 means in the catalog file and the commands.
fn limit<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::deserialize(from)?.filter(|limit| *limit > 0))
}

impl Quotas {
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TenantPolicy {
    pub quotas: Quotas,
    /// No token of the tenant is accepted.
    pub is_suspended: bool,
    /// This tenant's tokens with the `node.view` permission see all tenants in `felixctl inspect`, not only their own.
    pub is_operator: bool,
    /// For each token subject, a Unix time in seconds. Its tokens that were issued before then are refused.
    pub revoked: BTreeMap<String, u64>,
    pub trust: Trust,
    pub issuer_options: TrustOptions,
}

static NO_POLICY: TenantPolicy = TenantPolicy {
    quotas: Quotas {
        in_bytes_per_s: None,
        out_bytes_per_s: None,
        stored_bytes: None,
        connections: None,
    },
    is_suspended: false,
    is_operator: false,
    revoked: BTreeMap::new(),
    trust: Trust::NONE,
    issuer_options: TrustOptions::NONE,
};

#[doc(hidden)]
impl Catalog {
    /// The tenant's policy; the default if it has none or does not exist.
    pub fn policy(&self, tenant: &str) -> &TenantPolicy {
        self.policies.get(tenant).unwrap_or(&NO_POLICY)
    }

    /// The tenants whose policy is not the default, in no particular order.
    pub fn policies(&self) -> impl Iterator<Item = (&TenantId, &TenantPolicy)> {
        self.policies.iter()
    }
}

#[doc(hidden)]
impl RouteTable {
    pub fn quotas(&self, tenant: &str) -> Quotas {
        self.catalog().policy(tenant).quotas
    }

    /// The tenants that have at least one quota, in no particular order.
    pub fn tenants_with_quotas(&self) -> impl Iterator<Item = (&TenantId, Quotas)> {
        let all = self.catalog().policies();
        all.map(|(id, policy)| (id, policy.quotas))
            .filter(|(_, quotas)| !quotas.is_unlimited())
    }
}

/// Parses an RFC 3339 time or a plain number into Unix seconds. A fraction of a second is rounded up, so that a
/// revocation covers the tokens issued in that second. Digits that are more likely a date, such as 20260304, are
/// refused: as seconds they lie before 2001 or after 2286.
pub fn parse_time(text: &str) -> Option<u64> {
    let from_date = || {
        let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
        u64::try_from(time.unix_timestamp() + i64::from(time.nanosecond() > 0)).ok()
    };
    let number = text.parse().ok();
    let number = number.filter(|it| matches!(it, ..1000 | 1_000_000_000..10_000_000_000));
    (number.or_else(from_date)).filter(|seconds| *seconds <= LATEST_TIME_S)
}

/// A warning for a revoked subject that is valid, but probably not the one in any token.
pub fn subject_warning(subject: &str) -> Option<String> {
    let flaw = if subject.contains('*') {
        "'*' is no wildcard; to end all tokens, replace the tenant's key or suspend it"
    } else if subject != subject.trim()
        || subject.contains(|c: char| c.is_control() || c == '\u{feff}')
    {
        "it has a space at one end or an invisible character"
    } else {
        return None;
    };
    Some(format!(
        "revoking {subject:?} ends only the tokens with exactly that subject: {flaw}"
    ))
}

/// RFC 3339, in UTC.
pub fn format_time(seconds: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds.min(LATEST_TIME_S) as i64).ok();
    time.and_then(|time| time.format(&Rfc3339).ok())
        .unwrap_or_else(|| seconds.to_string())
}

pub(super) fn read_policy(
    tenant: &mut Section,
    trust: Trust,
    issuer_options: TrustOptions,
    faults: &mut Faults,
) -> TenantPolicy {
    let mut size = |key| tenant.size(faults, key, MAX_QUOTA).filter(|it| *it > 0);
    let quotas = Quotas {
        in_bytes_per_s: size("in_bytes_per_s"),
        out_bytes_per_s: size("out_bytes_per_s"),
        stored_bytes: size("stored_bytes"),
        connections: (tenant.number(faults, "connections", 0..=MAX_QUOTA))
            .map(|found| found.value)
            .filter(|it| *it > 0),
    };
    let mut flag = |key| tenant.flag(faults, key).is_some_and(|found| found.value);
    TenantPolicy {
        quotas,
        is_suspended: flag("suspended"),
        is_operator: flag("operator"),
        revoked: read_revoked(tenant, faults),
        trust,
        issuer_options,
    }
}

fn read_revoked(tenant: &mut Section, faults: &mut Faults) -> BTreeMap<String, u64> {
    let mut revoked = BTreeMap::new();
    for mut section in tenant.tables(faults, "revoked", "[[tenant.revoked]]") {
        let sub = section.required_text(faults, "sub", "\"billing\"");
        let issued_before = section.required_time(faults, "issued_before");
        section.finish(faults);
        let (Some(sub), Some(issued_before)) = (sub, issued_before) else {
            continue;
        };
        if sub.value.is_empty() {
            faults.at(sub.line, "sub is empty", "name the subject of the tokens");
        } else if revoked.insert(sub.value.into(), issued_before).is_some() {
            let cause = format!("subject {:?} is revoked twice", sub.value);
            faults.at(sub.line, cause, "keep the one with the later time");
        }
    }
    if revoked.len() > MAX_REVOKED_SUBJECTS {
        faults.at(
            tenant.line,
            format!("[[tenant]] has {} revoked subjects", revoked.len()),
            format!("use at most {MAX_REVOKED_SUBJECTS}; remove those whose tokens have expired"),
        );
    }
    revoked
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::etcd::store::{Change, Entry};
    use crate::etcd::view::View;
    use crate::etcd::{export, import};
    use crate::parse_catalog;
    use felix_uring_protocol::ids::NodeId;

    const KEY: &str = "key = [{ kid = 'k', x = '11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo' }]";

    fn parse_whole(text: &str) -> Result<Catalog, String> {
        parse_catalog(Path::new("c.toml"), text, &mut |_| unreachable!()).map_err(|e| e.to_string())
    }

    fn parse(policy: &str) -> Result<Catalog, String> {
        parse_whole(&format!(
            "node = [{{ id = 'a', client = 'a:1', internal = 'a:2' }}]\n\
             [[tenant]]\nid = 'plain'\n{KEY}\n[[tenant]]\nid = 't'\n{KEY}\n{policy}"
        ))
    }

    const WHOLE: &str = "in_bytes_per_s = '1MiB'\nout-bytes-per-s = 5\nstored_bytes = 0\n\
        connections = 7\nsuspended = true\noperator = true\n\
        [[tenant.revoked]]\nsub = 'a \"b\"'\nissued_before = 2001-09-09T01:46:40Z\n\
        [[tenant.issuer]]\nurl = 'https://a.invalid'\naudience = 'a'\nrule = [{ subject = '*', permissions = ['cache.read:*'] }]";

    #[test]
    fn routes_have_the_quotas_of_the_file() {
        let catalog = Arc::new(parse(WHOLE).unwrap());
        let routes = RouteTable::build(&catalog, &NodeId::new("a").unwrap(), 1);
        let quotas = Quotas {
            in_bytes_per_s: Some(1 << 20),
            out_bytes_per_s: Some(5),
            stored_bytes: None,
            connections: Some(7),
        };
        assert_eq!(routes.quotas("t"), quotas);
        assert!(routes.quotas("plain").is_unlimited() && routes.quotas("none").is_unlimited());
        let limited = routes.tenants_with_quotas().map(|(id, _)| id.as_str());
        assert_eq!(Vec::from_iter(limited), ["t"]);
    }

    #[test]
    fn a_time_may_lack_its_seconds() {
        let revoked = |time| {
            parse(&format!(
                "revoked = [{{ sub = 'a', issued_before = {time} }}]"
            ))
        };
        let full = revoked("2026-01-31T12:34:00+02:00").unwrap();
        assert_eq!(revoked("2026-01-31T12:34+02:00"), Ok(full));
    }

    #[test]
    fn a_policy_survives_an_import_and_an_export() {
        let catalog = parse(WHOLE).unwrap();
        let mut view = View::default();
        for change in import::steps(&catalog).iter().flat_map(|it| &it.changes) {
            let Change::Put { key, value, .. } = change.clone() else {
                panic!("{change:?}");
            };
            view.apply(&Entry {
                key,
                value: Some(value),
                revision: 1,
            });
        }
        assert!(view.tenants.values().all(|it| it.unknown.is_empty()));
        // A default policy adds no fields to the tenant's JSON in etcd.
        assert!(view.tenants["plain"].text.ends_with("\"}]}"));
        let exported = parse_whole(&export::to_toml(&view).unwrap()).unwrap();
        for other in [view.catalog("etcd".into()), exported] {
            assert_eq!(other.policies, catalog.policies);
        }
    }

    #[test]
    fn a_revocation_takes_its_time_in_any_usual_form() {
        let revoked = |time| {
            let catalog = parse(&format!(
                "revoked = [{{ sub = 's', issued_before = {time} }}]"
            ));
            catalog.map(|it| it.policy("t").revoked["s"])
        };
        for time in [
            "2001-09-09T01:46:40Z",
            "2001-09-09 03:46:40+02:00",
            "'2001-09-09T01:46:39.5Z'",
            "'2001-09-09 01:46:40+00:00'",
            "1_000_000_000",
        ] {
            assert_eq!(revoked(time), Ok(1_000_000_000), "{time}");
        }
        for date in ["2026", "20260304", "'20260304'", "202603041200"] {
            assert!(revoked(date).is_err(), "{date}");
        }
        for time in ["2001-09-09T01:46:40", "'now'", "1000000000000", "-1"] {
            let error = revoked(time).unwrap_err();
            assert!(error.contains("with its zone"), "{time}: {error}");
        }
    }

    #[test]
    fn mistakes_in_a_policy_are_named() {
        let twice =
            "revoked = [{ sub = 's', issued_before = 1 }, { sub = 's', issued_before = 2 }]";
        for (text, cause) in [
            ("suspended = 'yes'", "true or false"),
            ("stored_bytes = 'much'", "use a size"),
            ("connections = -1", "whole number"),
            ("revoked = [{ sub = 's' }]", "has no issued_before"),
            ("revoked = [{ sub = '', issued_before = 1 }]", "is empty"),
            (twice, "revoked twice"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
