//! `consume --group`: a member of a consumer group that loses no record.
//!
//! [`claims`] decides. Each shard has a task that claims records ([`fetch`]) and one that reports their outcomes
//! ([`settle`]). The [`sink`] has a thread, so that a slow reader or command delays neither.
//!
//! Invariants:
//! * A record is acknowledged only after it has left the pipe, or its command has succeeded.
//! * No claim lapses while the worker runs and reaches the leader: it is extended, or given back early.
//! * The records of one poll reach the sink in order, which is all that an ordered group needs.
//! * The worker exits only when its polls are answered and its claims settled, or their leader has timed out.

mod breaker;
mod claims;
mod exec;
mod fetch;
mod output;
mod queue;
mod settle;
mod shared;
mod sink;
mod watchdog;

use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_client::{Client, Member};
use felix_uring_server::program::signals;
use futures_util::future::join4;
use futures_util::{StreamExt, stream};

use super::consume::Consume;
use super::print::Format;
use super::{CommandError, Result};
use claims::{Claims, Outcome};
use shared::Shared;
use sink::Sink;

const TICK: Duration = Duration::from_millis(100);
/// A shorter claim could lapse between two extensions.
const SHORTEST_CLAIM: Duration = Duration::from_secs(1);
/// How long a claimed record may wait for the sink, and a stopping worker for the reader of its pipe.
const PATIENCE: Duration = Duration::from_secs(2);

struct Worker<'a> {
    client: &'a Client,
    member: Member<'a>,
    follows: bool,
    shard_count: u32,
    shared: &'a Shared,
}

pub(super) async fn run(args: &Consume, client: &Client, group: &str) -> Result<()> {
    let shards = client.shards(args.shard)?;
    let format = Format::of(client, args.json).await?;
    let sink = Arc::new(Sink::of(args, format)?);
    let claims = Claims::new(sink.max_window(), args.count.unwrap_or(u64::MAX));
    let shared = Arc::new(Shared::new(claims, shards.clone()));
    let mut member = Member::new(client, group);
    // The stream's or the broker's default, so that the operator decides how soon a dead worker's records come again.
    let visibility_ms = member.defaults(shards.start).await?.visibility_ms;
    member.claim_time = Duration::from_millis(visibility_ms).max(SHORTEST_CLAIM);
    let worker = Worker {
        client,
        member,
        follows: args.follow,
        shard_count: shards.end - shards.start,
        shared: &shared,
    };
    start_threads(Arc::clone(&sink), Arc::clone(&shared))?;
    // Short runs begin at different shards, so that a busy one does not keep them from the others.
    let first = rand::random_range(shards.clone());
    let order = stream::iter((first..shards.end).chain(shards.start..first));
    let fetch = async {
        order
            .for_each_concurrent(None, |shard| worker.fetch(shard))
            .await;
        shared.stop();
    };
    let settle = stream::iter(shards).for_each_concurrent(None, |shard| worker.settle(shard));
    tokio::select! {
        _ = join4(fetch, settle, worker.extend_claims(), worker.watch(&sink)) => {}
        () = shared.wait_until_over() => {}
    }
    worker.exit().await
}

fn start_threads(sink: Arc<Sink>, shared: Arc<Shared>) -> Result<()> {
    let (signalled, running) = (Arc::clone(&shared), Arc::clone(&sink));
    signals::on_first(move |signal| {
        signalled.signal.get_or_init(|| signal);
        signalled.stop();
        if let (Sink::Exec(exec), libc::SIGINT) = (&*running, signal) {
            exec.interrupt();
        }
    })?;
    let thread = std::thread::Builder::new().name("sink".into());
    thread
        .spawn(move || sink.run(&shared))
        .map(drop)
        .map_err(CommandError::failed)
}

impl Worker<'_> {
    async fn watch(&self, sink: &Sink) {
        match sink {
            Sink::Print(..) => self.watch_reader().await,
            Sink::Exec(exec) => loop {
                tokio::time::sleep(TICK).await;
                exec.reap_orphans();
                if output::has_lost_reader() {
                    self.shared.stop();
                }
            },
        }
    }

    /// Notices a reader that has stalled or gone.
    async fn watch_reader(&self) {
        let shared = self.shared;
        let patience = PATIENCE.min(self.member.claim_time / 4);
        loop {
            tokio::time::sleep(TICK).await;
            shared.with(|claims| claims.on_tick(Instant::now(), patience));
            if output::has_lost_reader() {
                shared.stop();
            }
            if shared
                .stopped_at
                .get()
                .is_some_and(|at| at.elapsed() >= PATIENCE)
            {
                shared.with(|claims| claims.finish_jobs(Outcome::Unused, PATIENCE));
            }
        }
    }

    async fn exit(&self) -> Result<()> {
        if let Some(error) = self.shared.error.get() {
            return Err(CommandError::new(error.exit, error));
        }
        if let Some(&signal) = self.shared.signal.get() {
            self.client.close().await;
            felix_uring_server::logging::flush();
            signals::die_of(signal);
        }
        match self.shared.with(|claims| claims.failures()) {
            0 => Ok(()),
            count => Err(CommandError::failed(format!(
                "the command failed for {count} of the records, which come again, are dead letters or were discarded; \
                 see `felix-uring group dead-letters`"
            ))),
        }
    }
}
