//! `/backlog`: whether a stream's shards would be full with other queue settings. `cluster set` and `cluster apply` ask
//! before they change those.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_protocol::ids::ESCAPED;
use felix_uring_protocol::ids::Name;
use percent_encoding::{percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

/// How long a question that nobody repeats keeps others waiting.
const KEPT_FOR: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BacklogQuestion {
    pub stream: Name,
    pub max_backlog_bytes: u64,
    pub keep_for: BTreeSet<String>,
}

impl BacklogQuestion {
    /// `/backlog/stream/TENANT/NAMESPACE/NAME/LIMIT/GROUP,...`
    pub fn path(&self) -> String {
        let escaped = |group| utf8_percent_encode(group, ESCAPED).to_string();
        let groups = Vec::from_iter(self.keep_for.iter().map(String::as_str).map(escaped));
        let limit = self.max_backlog_bytes;
        format!("/backlog/{}/{limit}/{}", self.stream, groups.join(","))
    }

    pub fn of_path(path: &str) -> Option<Self> {
        let (rest, groups) = path.strip_prefix("/backlog/")?.rsplit_once('/')?;
        let (stream, limit) = rest.rsplit_once('/')?;
        let decoded = |group| Some(percent_decode_str(group).decode_utf8().ok()?.into_owned());
        Some(Self {
            stream: Name::parse(stream)?,
            max_backlog_bytes: limit.parse().ok()?,
            keep_for: groups.split(',').map(decoded).collect::<Option<_>>()?,
        })
    }
}

/// The answer for one shard. A shard whose leader cannot tell has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardBacklog {
    pub shard: u32,
    pub is_full: bool,
    /// The group with the first unfinished record.
    pub group: String,
}

/// The question that the cores are working on. There is one at a time.
#[derive(Debug, Default)]
pub struct BacklogInquiry {
    open: Option<Open>,
    last_serial: u64,
}

#[derive(Debug)]
struct Open {
    question: Arc<BacklogQuestion>,
    until: Instant,
    answered_by: BTreeSet<u16>,
    shards: Vec<ShardBacklog>,
}

impl BacklogInquiry {
    /// `None` until all `cores` have answered this question.
    pub fn ask(
        &mut self,
        question: BacklogQuestion,
        cores: usize,
        now: Instant,
    ) -> Option<Vec<ShardBacklog>> {
        self.open.take_if(|open| open.until <= now);
        let open = self.open.get_or_insert_with(|| {
            self.last_serial += 1;
            Open {
                question: Arc::new(question.clone()),
                until: now,
                answered_by: BTreeSet::new(),
                shards: Vec::new(),
            }
        });
        if *open.question != question {
            return None;
        }
        open.until = now + KEPT_FOR;
        let answered = self.open.take_if(|open| open.answered_by.len() == cores);
        answered.map(|open| open.shards)
    }

    /// The question that this core has yet to answer, and a number that tells it from earlier ones.
    pub(crate) fn awaits(&self, core: u16, now: Instant) -> Option<(u64, Arc<BacklogQuestion>)> {
        let open = self.open.as_ref()?;
        let is_awaited = now < open.until && !open.answered_by.contains(&core);
        is_awaited.then(|| (self.last_serial, Arc::clone(&open.question)))
    }

    pub(crate) fn answer(&mut self, core: u16, serial: u64, shards: Vec<ShardBacklog>) {
        if let Some(open) = self.open.as_mut().filter(|_| serial == self.last_serial) {
            open.answered_by.insert(core);
            open.shards.extend(shards);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(max_backlog_bytes: u64) -> BacklogQuestion {
        BacklogQuestion {
            stream: Name::parse("stream/t1/default/a%2Fb").unwrap(),
            max_backlog_bytes,
            keep_for: ["a,b/c?", "é %"].map(String::from).into(),
        }
    }

    #[test]
    fn odd_names_survive_the_path() {
        let path = question(7).path();
        assert_eq!(BacklogQuestion::of_path(&path), Some(question(7)));
    }

    #[test]
    fn an_answer_to_an_abandoned_question_is_not_taken_for_the_next_one() {
        let (mut inquiry, now) = (BacklogInquiry::default(), Instant::now());
        assert_eq!(inquiry.ask(question(1), 1, now), None);
        let (abandoned, _) = inquiry.awaits(0, now).unwrap();
        let later = now + KEPT_FOR;
        assert_eq!(inquiry.ask(question(2), 1, later), None);
        inquiry.answer(0, abandoned, Vec::new());
        let (serial, _) = inquiry.awaits(0, later).unwrap();
        inquiry.answer(0, serial, Vec::new());
        assert_eq!(inquiry.ask(question(1), 1, later), None);
        assert_eq!(inquiry.ask(question(2), 1, later), Some(Vec::new()));
    }
}
