//! A follower's use of the generation history that a leader attaches to a batch: how far the two logs are equal, which
//! generation wrote each record, and which stored records are a former leader's surplus.

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::Payloads;
use storage_uring::HistoryEntry;

use super::{DiskWork, FollowerLog, FollowerRequest};

/// The leader's generations and their first offsets; none if the request has none, or they cannot be a history.
fn generations(request: &FollowerRequest) -> &[(u64, u64)] {
    let Some((.., payloads)) = request.body.batch() else {
        return &[];
    };
    let all = payloads.generations();
    let ascends = all.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1);
    match all.last() {
        Some(last) if ascends && last.0 <= request.generation.0 => all,
        Some(_) | None => &[],
    }
}

/// Where the records that the leader inherited end, if its request says so.
pub(super) fn inherited_end(request: &FollowerRequest) -> Option<u64> {
    let (generation, start) = *generations(request).last()?;
    (generation == request.generation.0).then_some(start)
}

impl FollowerLog {
    /// The offset below which the generation histories show this log to equal the leader's.
    pub(super) fn common_end(&self, request: &FollowerRequest) -> u64 {
        match (generations(request), request.body.batch()) {
            ([], _) | (_, None) => 0,
            (all, Some((first, _, payloads))) => {
                let reached = first + payloads.len() as u64;
                self.at.history.common_end(self.at.tail, all, reached)
            }
        }
    }

    /// Appends the payloads after the first `skip`, each under the generation that first wrote it.
    ///
    /// `newest` is the log's last generation before this request. A record of an older or unknown generation is entered
    /// under the sender's instead, so that the log never loses rank in the choice of a leader.
    pub(super) fn append(
        &mut self,
        request: &FollowerRequest,
        payloads: &Payloads,
        mut skip: usize,
        mut newest: Option<Generation>,
    ) {
        let all = generations(request);
        while skip < payloads.len() {
            let tail = self.at.tail;
            let (begun, later) = all.split_at(all.partition_point(|it| it.1 <= tail));
            let writer = begun.last().map(|it| Generation(it.0));
            let writer = writer
                .filter(|it| Some(*it) >= newest)
                .unwrap_or(request.generation);
            let left = (payloads.len() - skip) as u64;
            let end = skip + later.first().map_or(left, |next| left.min(next.1 - tail)) as usize;
            let (part, skipped) = match end == payloads.len() {
                true => (payloads.clone(), skip),
                false => (payloads.slice(skip..end), 0),
            };
            self.begin_if_first(request, writer);
            self.start(DiskWork::Append {
                generation: request.generation,
                first_offset: tail,
                payloads: part,
                skip: skipped,
            });
            (skip, newest) = (end, Some(writer));
        }
    }

    /// The last generation in the log's history, with or without records.
    #[inline]
    pub(super) fn last_generation(&self) -> Option<Generation> {
        self.at.history.last().map(|it| it.generation)
    }

    /// Adds `generation` to the log's generation history, unless it is already the last entry.
    pub(super) fn begin_if_first(&mut self, request: &FollowerRequest, generation: Generation) {
        if self.last_generation() == Some(generation) {
            return;
        }
        let leader = match generation == request.generation {
            true => self.view.as_ref().map(|view| view.leader.clone()),
            false => NodeId::new(HistoryEntry::UNKNOWN_LEADER).ok(),
        };
        if let Some(leader) = leader {
            self.start(DiskWork::Begin { generation, leader });
        }
    }

    /// Whether this broker wrote the record at `offset` as a leader.
    pub(super) fn wrote(&self, offset: u64) -> bool {
        let entries = self.at.history.entries();
        let begun = entries.partition_point(|it| it.start <= offset);
        entries[..begun]
            .last()
            .is_some_and(|it| it.leader == self.me)
    }
}
