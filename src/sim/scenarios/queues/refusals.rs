//! What a work queue tells its publishers while its backlog is full.

use std::time::Duration;

use felix_uring_catalog::queue::QueueSettings;
use felix_uring_machines::group::{GroupOp, GroupReply};
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::blob::Blob;
use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::json;

use super::super::script::{STREAM, Setup};
use super::group_at;
use crate::consumers::{group_name, poll};
use crate::random::Choices;
use crate::workload::unmarked_record;
use crate::world::World;

scenarios! {
    a_full_queue_answers_a_resent_batch_and_takes_no_new_one: Queue(limited_to(JOB_BYTES / 2)),
    a_refusal_names_the_retry_that_the_oldest_job_waits_for: Queue(limited_to(JOB_BYTES)),
    a_publish_that_waits_for_a_new_leader_is_judged_by_the_backlog: Queue(limited_to(4 * JOB_BYTES)),
}

const JOB_BYTES: u64 = 20;

/// Three brokers with a catalog file, whose `quorum` stream has these settings.
struct Queue(QueueSettings);

impl Queue {
    fn world(self, seed: u64, is_shown: bool) -> World {
        let mut world = Setup::quorum(3).stopped(seed, is_shown, &[(ShardKind::Stream, 0)]);
        world
            .env
            .declare_queue(STREAM, self.0, Choices::new(seed, 0));
        world.env.consumers.collect_replies();
        world.env.judge.has_resends = true;
        (0..3).for_each(|node| world.boot(node));
        world
    }
}

fn limited_to(bytes: u64) -> QueueSettings {
    QueueSettings {
        keep_for: [group_name(0).into()].into(),
        max_backlog_bytes: Some(bytes),
        retry_delays: [Duration::from_hours(12)].into(),
        ..QueueSettings::default()
    }
}

/// The offset of a stored job, or the message of a refusal.
type Outcome = Result<u64, String>;

fn outcome_of(frame: ToClient) -> Outcome {
    match frame {
        ToClient::Answer(Answer::PublishOk(stored)) => Ok(stored.offset.expect("an offset")),
        ToClient::Answer(Answer::PublishErrorAnswer(error)) => Err(error.message.to_string()),
        ToClient::Answer(Answer::ErrorAnswer(error)) => Err(error.message.to_string()),
        ToClient::Answer(Answer::PublishRefused(refusal)) => Err(refusal.message.to_string()),
        other => panic!("a publish is answered with {other:?}"),
    }
}

fn is_full(outcome: &Outcome) -> bool {
    outcome
        .as_ref()
        .is_err_and(|message| message.contains("max-backlog-bytes"))
}

impl World {
    fn until_queue_is_open(&mut self) {
        self.until(|world| world.leads_openly(STREAM));
        self.pass(200);
    }

    /// Sends these batches of one idempotent producer to the leader in one write. Each has one job.
    fn send_jobs(&mut self, sequences: &[u64]) -> Vec<Outcome> {
        let leader = self.leader(STREAM);
        let connection @ (_, conn) = self.connect(leader).expect("the leader is up");
        for &sequence in sequences {
            let job = Blob(unmarked_record(sequence, JOB_BYTES as usize));
            let batch = json!({
                "type": "publish_idempotent", "shard": 0, "request_id": sequence,
                "producer_id": 1, "sequence": sequence, "payloads": [job],
            });
            self.nodes[leader][0].send_json(&mut self.env, conn, STREAM, batch);
        }
        let mut outcomes = Vec::new();
        for _ in 0..5_000 {
            self.pass(1);
            let frames = self.take_unclaimed_frames().into_iter();
            let answers = frames.filter(|(to, _)| *to == conn);
            outcomes.extend(answers.map(|(_, frame)| outcome_of(frame)));
            if outcomes.len() == sequences.len() {
                self.disconnect(Some(connection));
                return outcomes;
            }
        }
        panic!("only {outcomes:?} have come");
    }

    fn send_job(&mut self, sequence: u64) -> Outcome {
        self.send_jobs(&[sequence]).remove(0)
    }

    /// Sends a request of the group to the leader, which must not refuse it.
    fn ask_as_worker(&mut self, op: GroupOp) -> GroupReply {
        self.ask_group_of_owner(group_at(0), op);
        self.pass(40);
        let (_, reply) = self.env.consumers.take_replies().pop().expect("an answer");
        reply.expect("no refusal")
    }

    /// The offset and the attempt of each job that a poll gets.
    fn take_jobs(&mut self, most: usize) -> Vec<(u64, u32)> {
        let GroupReply::Records(jobs) = self.ask_as_worker(poll(most, 0)) else {
            panic!("a poll gets no list of records");
        };
        Vec::from_iter(jobs.iter().map(|job| (job.offset, job.attempts)))
    }
}

fn a_full_queue_answers_a_resent_batch_and_takes_no_new_one(world: &mut World) {
    world.until_queue_is_open();
    for _ in 0..2 {
        assert_eq!(world.send_job(0), Ok(0));
    }
    // A producer sends its unanswered batches again in one write.
    let outcomes = world.send_jobs(&[0, 1]);
    assert!(
        outcomes[0] == Ok(0) && is_full(&outcomes[1]),
        "{outcomes:?}"
    );
    assert_eq!(world.counted("backlog_refusals"), 1);
}

/// More workers would not help, so the refusal must not ask for them.
fn a_refusal_names_the_retry_that_the_oldest_job_waits_for(world: &mut World) {
    world.until_queue_is_open();
    assert_eq!(world.send_job(0), Ok(0));
    assert_eq!(world.take_jobs(1), [(0, 1)]);
    world.ask_as_worker(GroupOp::Nack {
        offset: 0,
        delay: Duration::ZERO,
        attempts: 1,
    });
    world.pass(2_000);
    let refusal = world.send_job(1).expect_err("the backlog is full");
    assert!(refusal.contains("waits to retry offset 0"), "{refusal}");
}

/// The publish is the first request that makes the new leader read the group's position.
fn a_publish_that_waits_for_a_new_leader_is_judged_by_the_backlog(world: &mut World) {
    world.until_queue_is_open();
    let next = (0..10).find(|sequence| is_full(&world.send_job(*sequence)));
    let next = next.expect("the backlog fills");
    assert_eq!(world.take_jobs(1), [(0, 1)]);
    world.ask_as_worker(GroupOp::Ack { offset: 0 });
    world.change_queue(STREAM, limited_to(JOB_BYTES));
    world.pass(2_000);
    for leader in [1, 2, 0] {
        world.reassign_shard(STREAM, leader, vec![0, 1, 2]);
        // Until the broker has learned that it leads, it refuses for that reason.
        let is_judged = (0..5_000).any(|_| {
            let outcome = world.send_job(next);
            assert!(
                outcome.is_err(),
                "I116: n{leader} takes a job beyond the limit"
            );
            is_full(&outcome)
        });
        assert!(is_judged, "n{leader} never looks at the backlog");
    }
}
