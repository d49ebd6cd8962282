//! The flags for the queue settings of a stream in `create` and `set`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use felix_uring_catalog::etcd::values::Spec;
use felix_uring_catalog::queue::{
    GroupOrder, MAX_ATTEMPTS, QueueSettings, parse_delay, parse_timeout,
};
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::limits::MAX_RETENTION_BYTES;

use super::Result;
use super::declare::one_of;
use super::session::size_up_to;

/// The new value of a setting. The default value removes the setting.
#[derive(Debug, Clone, PartialEq)]
struct Given<T>(T);

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct QueueFlags {
    /// All the groups whose unfinished records retention must keep; "" is none
    #[arg(long, value_name = "GROUP,...", value_parser = groups)]
    keep_for: Option<Given<BTreeSet<String>>>,
    /// Refuse publishes while a shard keeps more than this for those groups; 0 is no limit
    #[arg(long, value_name = "BYTES", value_parser = backlog)]
    max_backlog_bytes: Option<Given<Option<u64>>>,
    /// With shard, a group has one batch of each shard in flight, and so works in order [at creation: none]
    #[arg(long, value_parser = one_of([("none", GroupOrder::None), ("shard", GroupOrder::Shard)]))]
    group_order: Option<GroupOrder>,
    /// The delay after each nack that names none, such as 2s,30s,5m; the last repeats; "" is none
    #[arg(long, value_name = "TIME,...", value_parser = delays)]
    group_retry_delays: Option<Given<Vec<Duration>>>,
    /// Failed deliveries that make a record a dead letter; "" is the brokers' setting
    #[arg(long, value_name = "N", value_parser = attempts)]
    group_max_attempts: Option<Given<Option<u32>>>,
    /// How long a claim lasts unless its poll says otherwise; "" is the brokers' setting
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    group_visibility_timeout: Option<Given<Option<Duration>>>,
}

type Parsed<T> = std::result::Result<Given<T>, String>;

fn unless_empty<T: Default, E: ToString>(
    text: &str,
    parse: impl FnOnce(&str) -> std::result::Result<T, E>,
) -> Parsed<T> {
    if text.is_empty() {
        return Ok(Given(T::default()));
    }
    parse(text).map(Given).map_err(|error| error.to_string())
}

fn groups(text: &str) -> Parsed<BTreeSet<String>> {
    if text.is_empty() {
        return Ok(Given(BTreeSet::new()));
    }
    let names = text.split(',').map(|name| name.trim().to_owned());
    Ok(Given(names.collect()))
}

fn backlog(text: &str) -> Parsed<Option<u64>> {
    unless_empty(text, |text| {
        size_up_to::<MAX_RETENTION_BYTES>(text).map(|bytes| (bytes > 0).then_some(bytes))
    })
}

fn delays(text: &str) -> Parsed<Vec<Duration>> {
    unless_empty(text, |text| text.split(',').map(parse_delay).collect())
}

fn attempts(text: &str) -> Parsed<Option<u32>> {
    unless_empty(text, |text| match text.parse() {
        Ok(count @ 1..=MAX_ATTEMPTS) => Ok(Some(count)),
        _ => Err(format!("use a whole number from 1 to {MAX_ATTEMPTS}")),
    })
}

fn timeout(text: &str) -> Parsed<Option<Duration>> {
    unless_empty(text, |text| parse_timeout(text).map(Some))
}

impl QueueFlags {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn apply_to(&self, spec: &mut Spec) -> Result<()> {
        fn or<T: Clone>(given: Option<&Given<T>>, old: T) -> T {
            given.map_or(old, |given| given.0.clone())
        }
        let old = spec.queue.clone();
        let new = QueueSettings {
            keep_for: or(self.keep_for.as_ref(), old.keep_for),
            max_backlog_bytes: or(self.max_backlog_bytes.as_ref(), old.max_backlog_bytes),
            order: self.group_order.unwrap_or(old.order),
            retry_delays: or(self.group_retry_delays.as_ref(), old.retry_delays),
            max_attempts: or(self.group_max_attempts.as_ref(), old.max_attempts),
            visibility_timeout: or(
                self.group_visibility_timeout.as_ref(),
                old.visibility_timeout,
            ),
        };
        if let Some(fault) = new.faults().pop() {
            return Err(CommandError::usage(fault));
        }
        spec.queue = new;
        Ok(())
    }
}

/// A warning for each group that is taken out of `keep_for`.
pub(crate) fn released_groups(old: &BTreeSet<String>, new: &BTreeSet<String>) -> Vec<String> {
    let warning = |group| {
        format!(
            "records that the group {group:?} has not finished are no longer kept, \
             and retention may delete them after the brokers' retention-grace-s"
        )
    };
    old.difference(new).map(warning).collect()
}
