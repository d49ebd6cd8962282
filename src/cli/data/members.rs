//! What a shard's leader tells of a group's members and backlog, for `group describe` and the guards of other commands.

use std::time::Duration;

use felix_uring_client::{Client, request};
use felix_uring_protocol::wire::client::group_status::{GroupStatus, GroupStatusView};
use serde_json::{Value, json};

use super::Result;
use super::client::lookup_error;

/// A client that is still connected counts as a member for this long after a poll.
const MEMBER_FOR: Duration = Duration::from_secs(60);

/// The further columns of `group describe`. Those that hold users' text come last, so scripts can split the others at spaces.
const COLUMNS: [&str; 10] = [
    "backlog",
    "last_poll",
    "waiting",
    "next_retry",
    "oldest_claim",
    "attempt",
    "held_for",
    "address",
    "subject",
    "member",
];

pub(super) async fn ask_status(
    client: &Client,
    shard: u32,
    group: &str,
    rewind_to: Option<u64>,
) -> Result<GroupStatusView> {
    let request = request!(
        client,
        GroupStatus {
            stream,
            shard,
            group: group.to_owned(),
            rewind_to,
            request_id: 0
        }
    );
    client.call(shard, &request).await.map_err(lookup_error)
}

/// A group in one shard.
pub(super) struct Described {
    pub shard: u32,
    pub position: Option<u64>,
    pub in_flight: u64,
    /// The fields of `group_describe`.
    pub counts: Value,
    pub status: GroupStatusView,
}

impl Described {
    pub(super) fn json(&self) -> Value {
        let status = &self.status;
        let mut row = self.counts.clone();
        row["backlog_bytes"] = json!(status.backlog_bytes);
        row["max_backlog_bytes"] = json!(status.max_backlog_bytes);
        row["last_poll_ms_ago"] = json!(status.last_poll_ms_ago);
        row["waiting_polls"] = json!(status.waiting_polls);
        row["next_retry"] = json!(status.next_retry);
        row["oldest_claim"] = json!(status.oldest_claim);
        row
    }

    fn cells(&self) -> Value {
        let mut row = self.counts.clone();
        let status = &self.status;
        if let Some(limit) = status.max_backlog_bytes {
            let bytes = status.backlog_bytes.map_or("?".to_owned(), size);
            row["backlog"] = format!("{bytes}/{}", size(limit)).into();
        }
        row["last_poll"] = json!(status.last_poll_ms_ago.map(span));
        row["waiting"] = json!(Some(status.waiting_polls).filter(|polls| *polls > 0));
        row["next_retry"] = json!(status.next_retry.as_ref().map(|retry| span(retry.in_ms)));
        if let Some(claim) = &status.oldest_claim {
            let closed = if claim.connected == Some(false) {
                "(closed)"
            } else {
                ""
            };
            row["oldest_claim"] = claim.offset.into();
            row["attempt"] = claim.attempts.into();
            row["held_for"] = span(claim.held_ms).into();
            row["address"] = json!(claim.address.map(|address| format!("{address}{closed}")));
            row["subject"] = json!(claim.subject);
            row["member"] = json!(claim.member);
        }
        row
    }

    /// What shows that the group has members in this shard.
    pub(super) fn sign_of_members(&self) -> Option<String> {
        let shard = self.shard;
        if self.in_flight > 0 {
            return Some(format!("a record of shard {shard} is claimed"));
        }
        let status = &self.status;
        if status.waiting_polls > 0 {
            return Some(format!("a poll waits in shard {shard}"));
        }
        let ms_ago = status.last_connected_poll_ms_ago?;
        (Duration::from_millis(ms_ago) < MEMBER_FOR).then(|| {
            format!(
                "a client polled shard {shard} {} ago, and may still be connected",
                span(ms_ago)
            )
        })
    }
}

/// The table of these shards: `counts`, and the further columns in which any shard has something.
pub(super) fn table_of(
    counts: &[&'static str],
    shards: &[Described],
) -> (Vec<&'static str>, Vec<Value>) {
    let rows = Vec::from_iter(shards.iter().map(Described::cells));
    let is_used = |column: &&str| rows.iter().any(|row| !row[*column].is_null());
    let further = COLUMNS.into_iter().filter(is_used);
    (counts.iter().copied().chain(further).collect(), rows)
}

/// A size in one word.
fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string().replace(' ', "")
}

/// A time in one word, with its two largest units.
fn span(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polled(connected_ms_ago: Option<u64>) -> Described {
        Described {
            shard: 0,
            position: None,
            in_flight: 0,
            counts: json!({}),
            status: GroupStatusView {
                last_poll_ms_ago: Some(0),
                last_connected_poll_ms_ago: connected_ms_ago,
                ..GroupStatusView::default()
            },
        }
    }

    #[test]
    fn a_client_is_a_member_for_a_minute_unless_it_has_left() {
        assert!(polled(Some(59_999)).sign_of_members().is_some());
        assert!(polled(Some(60_000)).sign_of_members().is_none());
        assert!(polled(None).sign_of_members().is_none());
    }

    #[test]
    fn a_time_is_one_word() {
        let spans = [999, 61_000, 3_720_000, 90_000_000].map(span);
        assert_eq!(spans, ["0s", "1m1s", "1h2m", "1d1h"]);
    }
}
