//! Finds the shard of a group that has work, for all polls of a session.
//!
//! A poll that waited in every shard would claim records in each. So a shard is either *ready*, which means worth a
//! poll, or one task waits at its leader without claiming anything. An idle worker then costs nothing but its connection.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use felix_uring_client::{Attempt, Claimed, Connection, Fault, Member, Outage};
use futures_util::future::join;
use tokio::sync::Notify;

use crate::sessions::Session;

/// How long a shard is waited for before it is polled again. A leader that is cut off has then been noticed.
const WAIT: Duration = Duration::from_secs(10);
/// A poll follows redirects for so long, and then goes on to the next shard.
const OUTAGE_PATIENCE: Duration = Duration::from_millis(100);
/// The least time that a shard is not ready after an empty poll, and after a failure.
const EMPTY_PAUSE: Duration = Duration::from_millis(2);
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct ReadyShards {
    /// `None` until the first poll that waits.
    ready: RefCell<Option<VecDeque<u32>>>,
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

/// Tries every shard once. Without records, fails if a shard has, since that one may have some.
pub(crate) async fn claim_now(
    session: &Session,
    member: Member<'_>,
    limit: u32,
) -> Attempt<Vec<Claimed>> {
    let mut nothing = Ok(Vec::new());
    for shard in in_turn(session.layout.shards) {
        match claim(member, shard, limit).await {
            Ok(claimed) if claimed.is_empty() => {}
            Err(fault) if fault.is_transient() => nothing = Err(fault),
            result => return result,
        }
    }
    nothing
}

/// Claims from the first shard that has work before `give_up` ends. Without records, fails if all shards do.
pub(crate) async fn claim_when_ready(
    session: &Rc<Session>,
    member: Member<'_>,
    limit: u32,
    give_up: impl Future<Output = ()>,
) -> Attempt<Vec<Claimed>> {
    let shards = &session.ready_shards;
    let count = session.layout.shards;
    shards
        .ready
        .borrow_mut()
        .get_or_insert_with(|| in_turn(count).collect());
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
                return result;
            }
        }
    }
    let fault = shards.last_fault.borrow().clone();
    fault
        .filter(|_| shards.failing.get() == count)
        .map_or(Ok(Vec::new()), Err)
}

async fn wait_for_work(session: Rc<Session>, shard: u32) {
    let member = Member::new(&session.client, &session.group);
    let (has_waited, ()) = join(
        member.wait_for_work(shard, WAIT),
        tokio::time::sleep(EMPTY_PAUSE),
    )
    .await;
    if !has_waited {
        tokio::time::sleep(FAILURE_PAUSE).await;
    }
    session.ready_shards.push(shard);
}

/// Keeps a shard that is not served out of the way of the polls.
async fn wait_for_leader(session: Rc<Session>, shard: u32) {
    let member = Member::new(&session.client, &session.group);
    let _ = join(member.describe(shard), tokio::time::sleep(FAILURE_PAUSE)).await;
    session.ready_shards.failing.update(|failing| failing - 1);
    session.ready_shards.push(shard);
}

impl ReadyShards {
    fn push(&self, shard: u32) {
        self.ready
            .borrow_mut()
            .get_or_insert_default()
            .push_back(shard);
        self.became_ready.notify_one();
    }

    async fn next(&self) -> u32 {
        loop {
            if let Some(shard) = self
                .ready
                .borrow_mut()
                .as_mut()
                .and_then(VecDeque::pop_front)
            {
                return shard;
            }
            self.became_ready.notified().await;
        }
    }
}
