//! Finds the shard of a group that has work, for all polls of a session.
//!
//! A poll that waited in every shard would claim records in each. So a shard is either *ready*, which means worth a
//! poll, or one task waits at its leader without claiming anything. An idle worker then costs nothing but its connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use felix_uring_client::{Attempt, Claimed, Connection, Fault, Member, Outage};
use futures_util::future::{join, join_all};
use tokio::sync::Notify;

use crate::limits::{Budget, Share};
use crate::problem::Problem;
use crate::sessions::Session;

/// How long a shard is waited for before it is polled again. A leader that is cut off has then been noticed.
const WAIT: Duration = Duration::from_secs(10);
/// A poll follows redirects for so long, and then goes on to the next shard.
const OUTAGE_PATIENCE: Duration = Duration::from_millis(30);
/// The shards that a poll without a wait asks at once whether they have work.
const SHARDS_AT_ONCE: usize = 64;
/// The least time that a shard is not ready after an empty poll, and after a failure.
const EMPTY_PAUSE: Duration = Duration::from_millis(2);
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct ReadyShards {
    /// The session's part of all watched shards, from its first poll that waits.
    share: RefCell<Option<Share>>,
    ready: RefCell<VecDeque<u32>>,
    became_ready: Notify,
    /// The shards whose last poll has failed, and the cause of the latest.
    failing: Cell<u32>,
    last_fault: RefCell<Option<Fault>>,
}

/// All shards from a random one on, so that a busy one does not keep workers from the others.
fn in_turn(shards: u32) -> impl Iterator<Item = u32> {
    let first = rand::random_range(0..shards);
    (first..shards).chain(0..first)
}

async fn claim(member: Member<'_>, shard: u32, limit: u32) -> Attempt<Vec<Claimed>> {
    let poll = async |broker: &Connection, _: &Outage| {
        member.poll(broker, shard, limit, Duration::ZERO).await
    };
    Box::pin(member.client.at_leader_within(OUTAGE_PATIENCE, shard, poll)).await
}

async fn may_have_work(member: Member<'_>, shard: u32) -> Attempt<bool> {
    let describe = async |broker: &Connection, _: &Outage| member.describe_at(broker, shard).await;
    let group = member
        .client
        .at_leader_within(OUTAGE_PATIENCE, shard, describe)
        .await?;
    Ok(group.owed > 0 || group.committed.unwrap_or(0) < group.tail)
}

/// Looks at every shard once. Without records, fails if a shard has, since that one may have some.
pub(crate) async fn claim_now(
    session: &Session,
    member: Member<'_>,
    limit: u32,
) -> Attempt<Vec<Claimed>> {
    let shards = Vec::from_iter(in_turn(session.layout.shards));
    let mut nothing = Ok(Vec::new());
    // In a busy queue the first shard has work, so it is polled without asking.
    let (first, others) = shards.split_at(1);
    for some in [first].into_iter().chain(others.chunks(SHARDS_AT_ONCE)) {
        let look = async |&shard| Ok(shard == first[0] || may_have_work(member, shard).await?);
        for (&shard, has_work) in some.iter().zip(join_all(some.iter().map(look)).await) {
            let claimed = match has_work {
                Ok(true) => claim(member, shard, limit).await,
                other => other.map(|_| Vec::new()),
            };
            match claimed {
                Ok(claimed) if claimed.is_empty() => {}
                Err(fault) if fault.is_transient() => nothing = Err(fault),
                result => return result,
            }
        }
    }
    nothing
}

/// Claims from the first shard that has work before `give_up` ends. Without records, fails if all shards do.
pub(crate) async fn claim_when_ready(
    session: &Rc<Session>,
    watched_shards: &Budget,
    member: Member<'_>,
    limit: u32,
    give_up: impl Future<Output = ()>,
) -> Result<Vec<Claimed>, Problem> {
    let shards = &session.ready_shards;
    let count = session.layout.shards;
    if shards.share.borrow().is_none() {
        shards
            .share
            .replace(Some(watched_shards.take(count as usize)?));
        // One poll shows whether the token may use the group. The waits for the others end at once where there is work.
        let mut all = in_turn(count);
        shards.ready.borrow_mut().extend(all.next());
        for shard in all {
            tokio::task::spawn_local(wait_for_work(Rc::clone(session), shard));
        }
    }
    let mut give_up = std::pin::pin!(give_up);
    loop {
        let shard = tokio::select! {
            biased;
            () = &mut give_up => break,
            shard = shards.next() => shard,
        };
        match claim(member, shard, limit).await {
            Ok(claimed) if claimed.is_empty() => {
                tokio::task::spawn_local(wait_for_work(Rc::clone(session), shard));
            }
            Err(fault) if fault.is_transient() => {
                shards.failing.update(|failing| failing + 1);
                shards.last_fault.replace(Some(fault));
                tokio::task::spawn_local(wait_for_leader(Rc::clone(session), shard));
            }
            result => {
                shards.push(shard);
                return Ok(result?);
            }
        }
    }
    let fault = shards.last_fault.borrow().clone();
    fault
        .filter(|_| shards.failing.get() == count)
        .map_or(Ok(Vec::new()), |fault| Err(fault.into()))
}

async fn wait_for_work(session: Rc<Session>, shard: u32) {
    let member = Member::new(&session.client, &session.group);
    let began = Instant::now();
    let (has_waited, ()) = join(
        member.wait_for_work(shard, WAIT),
        tokio::time::sleep(EMPTY_PAUSE),
    )
    .await;
    if !has_waited {
        tokio::time::sleep(FAILURE_PAUSE).await;
    }
    let shards = &session.ready_shards;
    if has_waited && began.elapsed() < WAIT {
        // It has work, so it goes before those whose wait has merely ended.
        shards.ready.borrow_mut().push_front(shard);
        shards.became_ready.notify_one();
    } else {
        shards.push(shard);
    }
}

/// Keeps a shard that is not served out of the way of the polls.
async fn wait_for_leader(session: Rc<Session>, shard: u32) {
    let member = Member::new(&session.client, &session.group);
    let _ = join(member.describe(shard), tokio::time::sleep(FAILURE_PAUSE)).await;
    session.ready_shards.failing.update(|failing| failing - 1);
    session.ready_shards.push(shard);
}

impl ReadyShards {
    /// For a session that nothing uses, so that no task waits for a shard.
    pub(crate) fn reset(&self) {
        self.share.take();
        self.ready.take();
    }

    fn push(&self, shard: u32) {
        self.ready.borrow_mut().push_back(shard);
        self.became_ready.notify_one();
    }

    async fn next(&self) -> u32 {
        loop {
            if let Some(shard) = self.ready.borrow_mut().pop_front() {
                return shard;
            }
            self.became_ready.notified().await;
        }
    }
}
