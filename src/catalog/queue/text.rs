//! The queue settings as people write and read them: in flags, catalog files and messages.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_uring_protocol::limits::MAX_RETENTION_BYTES;
use felix_uring_protocol::units::count_of;
use serde::Serialize;

use super::{GroupOrder, MAX_ATTEMPTS, MAX_WAIT, MIN_VISIBILITY_TIMEOUT, QueueSettings};
use crate::declared::choice;
use crate::etcd::export::format_age;
use crate::{Faults, Located, Section};

pub(super) const DELAY_RANGE: &str = "use times with a unit from 0s to 12h, such as 500ms or 30s";
pub(super) const TIMEOUT_RANGE: &str = "use a time with a unit from 100ms to 12h, such as 30s";

/// Whole milliseconds. A plain number is refused, because the broker's own settings count it in another unit than flags.
fn parse_wait(text: &str) -> Option<Duration> {
    let has_unit = text.trim_end().ends_with(char::is_alphabetic);
    let wait = Duration::from_millis(count_of(Duration::from_millis(1), text)?);
    (has_unit && wait <= MAX_WAIT).then_some(wait)
}

/// One of `group_retry_delays`. The error gives the range.
pub fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    // Other times may be sums, such as `1m 30s`. Here that is as likely a list whose commas are missing.
    let has_unit = |word: &&str| word.ends_with(char::is_alphabetic);
    if text.split_whitespace().filter(has_unit).count() > 1 {
        return Err(
            "separate the delays with commas, and write each without spaces, such as 1m30s",
        );
    }
    parse_wait(text).ok_or(DELAY_RANGE)
}

/// An item of `group_retry_delays` in a file. A refusal there would keep a broker from starting with the file that it has
/// used so far, so words that fall (`1m 30s`) are one delay, and any others (`2s 30s 5m`) a list.
fn parse_item(text: &str) -> Result<Vec<Duration>, &'static str> {
    let words: Option<Vec<_>> = text.split_whitespace().map(parse_wait).collect();
    match words {
        Some(delays) if !delays.is_sorted_by(|a, b| a > b) => Ok(delays),
        Some(_) | None => Ok(vec![parse_wait(text).ok_or(DELAY_RANGE)?]),
    }
}

/// A `group_visibility_timeout`. The error gives the range.
pub fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = parse_wait(text).filter(|timeout| *timeout >= MIN_VISIBILITY_TIMEOUT);
    timeout.ok_or(TIMEOUT_RANGE)
}

fn format_wait(wait: Duration) -> String {
    if wait.subsec_millis() == 0 {
        format_age(wait.as_secs())
    } else {
        format!("{}ms", wait.as_millis())
    }
}

/// A warning for a name in `keep_for` that is valid, but probably not the one that the workers use.
pub fn group_warning(group: &str) -> Option<String> {
    let is_suspect = |c: char| c.is_control() || matches!(c, ',' | '*' | '\u{feff}' | '\u{200b}');
    (group != group.trim() || group.contains(is_suspect)).then(|| {
        format!(
            "keep_for keeps records only for a group named exactly {group:?}, \
             with any comma, '*', space or invisible character"
        )
    })
}

/// Reads the queue keys of a `[[stream]]`.
pub(crate) fn read_queue(section: &mut Section, faults: &mut Faults) -> QueueSettings {
    let faults_before = faults.count();
    let groups = section.text_list(faults, "keep_for").unwrap_or_default();
    let backlog = section.size(faults, "max_backlog_bytes", MAX_RETENTION_BYTES);
    let order = section.text(faults, "group_order");
    let orders = GroupOrder::VARIANTS.map(|order| (order.as_str(), order));
    let order = choice(faults, "group_order", order, &orders);
    let delays = section.text_list(faults, "group_retry_delays");
    let retry_delays = (delays.into_iter().flatten())
        .filter_map(|text| read_wait(faults, "group_retry_delays has", &text, parse_item))
        .flatten()
        .collect();
    let attempts = section.number(faults, "group_max_attempts", 1..=MAX_ATTEMPTS.into());
    let timeout = section.text(faults, "group_visibility_timeout");
    let timeout = timeout
        .and_then(|text| read_wait(faults, "group_visibility_timeout is", &text, parse_timeout));
    let settings = QueueSettings {
        keep_for: groups.iter().map(|name| name.value.to_owned()).collect(),
        max_backlog_bytes: backlog.filter(|bytes| *bytes > 0),
        order: order.unwrap_or_default(),
        retry_delays,
        max_attempts: attempts.map(|found| found.value as u32),
        visibility_timeout: timeout,
    };
    // A key that could not be read would count as missing.
    if faults.count() == faults_before {
        for fault in settings.faults() {
            faults.at(section.line, fault.cause, fault.remedy);
        }
    }
    settings
}

fn read_wait<T>(
    faults: &mut Faults,
    subject: &str,
    text: &Located<&str>,
    parse: fn(&str) -> Result<T, &'static str>,
) -> Option<T> {
    let report = |range| faults.at(text.line, format!("{subject} {:?}", text.value), range);
    parse(text.value).map_err(report).ok()
}

/// The queue keys of a `[[stream]]`, for writing. Those with their default are left out.
#[derive(Serialize)]
pub struct FileKeys {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    keep_for: BTreeSet<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_backlog_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group_order: Option<GroupOrder>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    group_retry_delays: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group_max_attempts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group_visibility_timeout: Option<String>,
}

impl From<QueueSettings> for FileKeys {
    fn from(settings: QueueSettings) -> Self {
        Self {
            keep_for: settings.keep_for,
            max_backlog_bytes: settings.max_backlog_bytes,
            group_order: Some(settings.order).filter(|order| *order != GroupOrder::None),
            group_retry_delays: settings.retry_delays.into_iter().map(format_wait).collect(),
            group_max_attempts: settings.max_attempts,
            group_visibility_timeout: settings.visibility_timeout.map(format_wait),
        }
    }
}

impl QueueSettings {
    /// Each key, with its value unless that is the default.
    fn entries(&self) -> [(&'static str, Option<String>); 6] {
        let list = |items: Vec<String>| (!items.is_empty()).then(|| items.join(","));
        let groups = self.keep_for.iter().map(|group| format!("{group:?}"));
        let delays = self.retry_delays.iter().copied().map(format_wait);
        let backlog = self.max_backlog_bytes.map(|bytes| bytes.to_string());
        let order = (self.order != GroupOrder::None).then(|| self.order.as_str().to_owned());
        let attempts = self.max_attempts.map(|count| count.to_string());
        let timeout = self.visibility_timeout.map(format_wait);
        [
            ("keep_for", list(groups.collect())),
            ("max_backlog_bytes", backlog),
            ("group_order", order),
            ("group_retry_delays", list(delays.collect())),
            ("group_max_attempts", attempts),
            ("group_visibility_timeout", timeout),
        ]
    }

    /// The keys that are set, each with its value.
    pub fn describe(&self) -> Vec<String> {
        let entries = self.entries().into_iter();
        entries
            .filter_map(|(key, value)| Some(format!("{key} {}", value?)))
            .collect()
    }

    /// A line for each key that differs from `old`.
    pub fn changes_since(&self, old: &Self) -> Vec<String> {
        if self == old {
            return Vec::new();
        }
        let pairs = self.entries().into_iter().zip(old.entries());
        let changed = pairs.filter(|(new, old)| new != old);
        changed
            .map(|((key, value), _)| match value {
                Some(value) => format!("{key} is now {value}"),
                None => format!("{key} is no longer set"),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_without_commas_never_add_up_to_one() {
        assert!(parse_delay("2s 30s 5m").is_err());
        assert_eq!(parse_delay(" 1m30s"), Ok(Duration::from_secs(90)));
        let seconds = |text| {
            parse_item(text)
                .unwrap()
                .iter()
                .map(Duration::as_secs)
                .collect::<Vec<_>>()
        };
        assert_eq!(seconds("2s 30s 5m"), [2, 30, 300]);
        assert_eq!(seconds("1m 30s"), [90]);
    }
}
