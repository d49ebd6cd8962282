//! Runs the clients of [`crate::applications`] (*programs*) under random kills, moves and failovers, optionally
//! while retention trims everything that a reader has seen. Their history must satisfy I64: each record is stored once,
//! conditional operations are linearizable, and the cache's watcher sees each change once.

use felix_uring_protocol::wire::client::messages::StreamRecord;
use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::{Value, json};

use super::script::{CACHE, STREAM, Setup, key};
use crate::applications::{Applications, Next};
use crate::core::CoreInput;
use crate::disk::SimLog;
use crate::env::{CoreAt, Fault};
use crate::faults::DiskCrash;
use crate::random::Choices;
use crate::world::World;

const ROUNDS: usize = 5;
const PATIENCE_US: u64 = 4_000_000;

scenarios! {
    histories_on_etcd: Setup::etcd(4) => |w| histories(w, false),
    histories_on_a_file: Setup::quorum(3) => |w| histories(w, false),
    trimmed_histories_on_etcd: Setup::etcd(4) => |w| histories(w, true),
    trimmed_histories_on_a_file: Setup::quorum(3) => |w| histories(w, true),
    checkpointed_histories_on_etcd: Setup::etcd(4) => |w| checkpointed(w, false),
    checkpointed_histories_on_a_file: Setup::quorum(3) => |w| checkpointed(w, false),
    checkpointed_trimmed_histories: Setup::etcd(4) => |w| checkpointed(w, true),
    head_trimmed_histories_on_etcd: Setup::etcd(4) => head_trimmed,
    head_trimmed_histories_on_a_file: Setup::quorum(3) => head_trimmed,
    conditions_on_leader_shards: Setup { replicas: 3, is_on_etcd: true, ..Setup::leader(4) } => |w| histories(w, false),
    conditions_on_two_replicas: Setup { replicas: 2, is_on_etcd: true, ..Setup::leader(4) } => |w| histories(w, false),
}

#[derive(Default)]
struct Line {
    connection: Option<(CoreAt, u32)>,
    /// When the program sent its requests; `None` once all are answered.
    asked_us: Option<u64>,
    leader: Option<usize>,
}

struct Run<'w> {
    w: &'w mut World,
    programs: Applications,
    lines: [Line; Applications::PROGRAMS],
    choices: Choices,
    active: std::ops::Range<usize>,
    has_retention: bool,
    /// While this is set, the programs send no requests.
    is_quiet: bool,
    reader: Reader,
    /// Takes the place of retention.
    trimmer: Option<Trimmer>,
}

/// Trims what the reader has seen, and checks that it stays hidden (I84).
#[derive(Default)]
struct Trimmer {
    connection: Option<(CoreAt, u32)>,
    /// The floor of the trim in flight, and of the last one that was acknowledged.
    requested: u64,
    floor: u64,
}

impl Trimmer {
    fn on_frame(&mut self, frame: &ToClient, floor_at_read: u64) {
        match frame {
            ToClient::Answer(Answer::StreamRecords(page)) => assert!(
                page.records.iter().all(|it| it.offset >= floor_at_read),
                "I84: a trimmed record is read"
            ),
            ToClient::Answer(answer) if answer.type_name() == "trim_ok" => {
                self.floor = self.requested
            }
            _ => {}
        }
    }
}

/// Collects the stream's events.
#[derive(Default)]
struct Reader {
    connection: Option<(CoreAt, u32)>,
    events: Vec<StreamRecord>,
    next: u64,
    /// The last answer had no events.
    is_at_end: bool,
}

impl Run<'_> {
    fn leave(&mut self, number: usize, leader: Option<usize>) {
        let line = std::mem::take(&mut self.lines[number]);
        self.lines[number].leader = leader;
        self.w.disconnect(line.connection);
        self.programs.on_lost(number);
    }

    fn send(&mut self, at: CoreAt, conn: u32, request: Value) {
        let is_cached = request["type"]
            .as_str()
            .is_some_and(|it| it.starts_with("cache"));
        let shard = if is_cached { CACHE } else { STREAM };
        self.w.nodes[at.node][0].send_json(&mut self.w.env, conn, shard, request);
    }

    /// Lets each program send its next requests, then advances time by `ms`.
    fn step(&mut self, ms: u64) {
        for number in self.active.clone() {
            let (line, now_us) = (&self.lines[number], self.w.env.now_us);
            let is_gone = line
                .connection
                .is_some_and(|(at, _)| self.w.core_at(at.node, 0) != Some(at));
            if is_gone || line.asked_us.is_some_and(|at| now_us > at + PATIENCE_US) {
                self.leave(number, None);
            }
            if self.lines[number].connection.is_none() {
                let any = self.choices.index(self.w.nodes.len());
                let node = self.lines[number].leader.take().unwrap_or(any);
                self.lines[number].connection = self.w.connect(node);
            }
            let line = &mut self.lines[number];
            if let (Some((at, conn)), None, false) = (line.connection, line.asked_us, self.is_quiet)
            {
                let requests = self.programs.requests(number);
                line.asked_us = (!requests.is_empty()).then_some(now_us);
                requests
                    .into_iter()
                    .for_each(|request| self.send(at, conn, request));
            }
        }
        if self.has_retention {
            match self.trimmer {
                Some(_) => self.trim_head(),
                None => self.trim(),
            }
            self.read_on();
        }
        let floor = self.trimmer.as_ref().map_or(0, |it| it.floor);
        self.w.pass(ms);
        let mut frames = self.w.take_unclaimed_frames();
        // A watch's answer and its events come on two QUIC streams. Handle the answer first, as a real client does.
        frames.sort_by_key(|(_, frame)| {
            !matches!(frame, ToClient::Answer(Answer::CacheWatchStarted(_)))
        });
        for (conn, frame) in frames {
            if let Some(trimmer) = self
                .trimmer
                .as_mut()
                .filter(|it| it.connection.is_some_and(|it| it.1 == conn))
            {
                trimmer.on_frame(&frame, floor);
            }
            if self.reader.connection.is_some_and(|it| it.1 == conn) {
                self.reader.on_frame(frame);
                continue;
            }
            let number = self
                .lines
                .iter()
                .position(|it| it.connection.is_some_and(|it| it.1 == conn));
            let (Some(number), ToClient::Answer(answer)) = (number, frame) else {
                continue;
            };
            match self.programs.on_answer(number, answer) {
                Next::Wait => self.lines[number].asked_us = Some(self.w.env.now_us),
                Next::Ask => self.lines[number].asked_us = None,
                Next::Leave(name) => self.leave(
                    number,
                    name.and_then(|it| self.w.env.catalog.node_by_name(&it)),
                ),
            }
        }
    }

    fn remedy(&mut self) {
        self.w.follow_remedies();
        self.w.read_files_again();
    }

    fn strike(&mut self) {
        let (w, choices) = (&mut *self.w, &mut self.choices);
        let shard = *choices.pick(&[STREAM, STREAM, CACHE]);
        let (leader, for_us) = (w.leader(shard), choices.between(100_000, 5_000_000));
        match (choices.below(8), w.env.etcd.is_on) {
            (0 | 1, _) if w.is_up(leader) => {
                w.env.count_fault(Fault::Crash);
                w.crash(leader);
            }
            (2, _) => w.env.disk_crash[leader] = Some((0, DiskCrash::AtWrite)),
            (3, _) => {
                w.env.disk_is_full[leader] = true;
                w.mend_later(leader, for_us / 100);
            }
            (4, _) => w.pause(leader, for_us),
            (_, true) => w.act_on_etcd(shard),
            (_, false) => w.operate_once(),
        }
    }

    /// Marks the records that the reader has seen as expired. Each running replica trims them, up to the offset below
    /// which its event loop permits trimming.
    fn trim(&mut self) {
        let (w, key, due) = (&mut *self.w, key(SimLog::Stream), self.reader.next);
        for node in 0..w.nodes.len() {
            if w.is_up(node) && w.paused[node].is_none() {
                let core = &mut w.nodes[node][0];
                core.journal.note_due(key, due);
                let base = due.min(core.may_forget_below(key));
                w.input(node, CoreInput::Trim { key, base });
            }
        }
    }

    /// Reads just below the floor, and now and then raises it to the reader's last event.
    fn trim_head(&mut self) {
        let Some(trimmer) = &mut self.trimmer else {
            return;
        };
        self.w.disconnect(trimmer.connection.take());
        trimmer.connection = self.w.connect(self.w.leader(STREAM));
        trimmer.requested = self.reader.events.last().map_or(0, |it| it.offset);
        let id = &self.w.env.catalog.shards[STREAM].id;
        let [tenant, namespace, stream] = id.names();
        let body = json!({"tenant_id": tenant, "namespace": namespace, "stream": stream, "shard": 0, "before": trimmer.requested, "request_id": 0});
        let request = match self.choices.chance(300) {
            true => {
                json!({"type": "extension", "name": "felix-uring.trim", "body": body})
            }
            false => {
                json!({"type": "stream_read", "shard": 0, "from": trimmer.floor.saturating_sub(1), "request_id": 0})
            }
        };
        if let Some((at, conn)) = trimmer.connection {
            self.send(at, conn, request);
        }
    }

    /// Asks the leader for the next events. A new connection keeps a late answer to the previous read from arriving.
    fn read_on(&mut self) {
        self.w.disconnect(self.reader.connection.take());
        self.reader.connection = self.w.connect(self.w.leader(STREAM));
        if let Some((at, conn)) = self.reader.connection {
            let from = self.reader.next;
            let read = json!({"type": "stream_read", "shard": 0, "from": from, "request_id": 0});
            self.send(at, conn, read);
        }
    }

    fn read_stream(&mut self) -> Vec<StreamRecord> {
        self.reader.is_at_end = false;
        for _ in 0..1000 {
            self.read_on();
            self.w.pass(500);
            for (conn, frame) in self.w.take_unclaimed_frames() {
                if self.reader.connection.is_some_and(|it| it.1 == conn) {
                    self.reader.on_frame(frame);
                }
            }
            if self.reader.is_at_end {
                return std::mem::take(&mut self.reader.events);
            }
        }
        panic!("I64: the stream cannot be read");
    }
}

impl Reader {
    fn on_frame(&mut self, frame: ToClient) {
        if let ToClient::Answer(Answer::StreamRecords(page)) = frame {
            (self.next, self.is_at_end) = (page.next_offset, page.records.is_empty());
            self.events.extend(page.records);
        }
    }
}

/// Brokers that start from now on write a skip hint with every plain record, and a checkpoint after every few others.
fn checkpointed(w: &mut World, has_retention: bool) {
    w.env.has_checkpoints = true;
    histories(w, has_retention);
}

fn head_trimmed(w: &mut World) {
    w.env.has_checkpoints = true;
    run_histories(w, true, Some(Trimmer::default()));
}

fn histories(w: &mut World, has_retention: bool) {
    run_histories(w, has_retention, None)
}

fn run_histories(w: &mut World, has_retention: bool, trimmer: Option<Trimmer>) {
    w.env.network.shares_batches = true;
    if w.env.etcd.is_on {
        w.env.draw_clock_rates();
        w.boot_all();
    }
    w.until_open();
    (w.has_bursts, w.env.judge.has_resends) = (false, true);
    let choices = Choices::new(w.env.random.workload.number(), 0);
    // Run the producers and the watcher only on `quorum` shards: a failover of a `leader` shard breaks their
    // guarantees.
    let is_quorum = w.env.catalog.needs_majority(STREAM);
    let mut run = Run {
        active: if is_quorum {
            0..Applications::PROGRAMS
        } else {
            2..Applications::WATCHER
        },
        w,
        programs: Applications::new(0),
        lines: Default::default(),
        choices,
        has_retention,
        is_quiet: false,
        reader: Reader::default(),
        trimmer,
    };
    run.programs.has_trims = run.trimmer.is_some();
    run.programs.has_copies = has_retention || run.w.env.has_checkpoints;
    for _ in 0..ROUNDS {
        // Enable random faults only in some rounds. Some make followers refuse valid batches, which soon makes the
        // leader halt its followers, so that nothing more is committed.
        run.w.env.may_inject = run.choices.chance(400);
        run.remedy();
        (0..run.choices.between(10, 20)).for_each(|_| run.step(3));
        if has_retention && run.choices.chance(500) {
            // Pause the clients, so that retention trims every client record and the next leader finds only copy
            // records.
            run.is_quiet = true;
            (0..8).for_each(|_| run.step(300));
            run.is_quiet = false;
        }
        run.strike();
        // Advance time in growing steps: from milliseconds, as long as a request takes, to a second, so that leases
        // expire.
        (0..28).for_each(|step| run.step(2 + step * step * 3 / 2));
    }
    run.w.stop_faults();
    // With `last_words` above 0, `remedy` also deletes replicas that are halted as diverged, as an operator would.
    run.w.last_words = 1;
    for _ in 0..4 {
        run.remedy();
        (0..10).for_each(|_| run.step(500));
    }
    run.programs.end();
    let is_settled = (0..600).any(|step| {
        if step % 50 == 49 {
            run.remedy();
        }
        run.step(200);
        run.programs.is_settled()
            || (!is_quorum && run.lines.iter().all(|it| it.asked_us.is_none()))
    });
    assert!(
        is_settled,
        "I64: a batch is never acknowledged, or the watcher never sees a put"
    );
    let log = run.read_stream();
    let (copies, leader) = (run.reader.next - log.len() as u64, run.w.leader(STREAM));
    let trimmed = run.w.log(leader, SimLog::Stream).base;
    run.w.env.judge.count("copies_of_state", copies);
    run.w.env.judge.count("records_trimmed", trimmed);
    assert!(
        trimmed > 0 || !has_retention,
        "I64: retention never goes on"
    );
    match run.programs.check(&log, run.w.env.etcd.is_on) {
        Ok(counts) => counts
            .into_iter()
            .for_each(|(what, count)| run.w.env.judge.count(what, count)),
        Err(seen) => run.w.env.judge.fail(64, seen),
    }
}
