//! A writer process is killed at any moment, also while it recovers; everything it had seen acknowledged must be there
//! afterwards. Runs on the file system of the build, and on loop devices with a simulated power cut at that moment:
//! data, directory entries and file lengths not yet sent to the device are lost.
//!
//! `FELIX_STORAGE_KILLS=200` and `FELIX_STORAGE_POWER_CUTS=50` set the number of rounds.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use storage_uring::offline::Reader;
use storage_uring::{Append, ControlEvent, LogRef, SegmentZeros, Storage};

use crate::common::{config, disk_dir, name, on_core, outcomes, recovered};
use crate::loop_fs::{Kind, LoopFs};

const SHARDS: u32 = 6;
/// Small, so that many segments are sealed, rewritten and reused before the kill.
const SEGMENT_BYTES: u64 = 256 << 10;
/// The environment variable with the writer's data directory; without it `writer_process` does nothing.
const DIR: &str = "FELIX_TEST_WRITER_DIR";
const SEED: &str = "FELIX_TEST_WRITER_SEED";

/// One operation on a log; each record of a batch counts as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Op {
    Record { salt: u64 },
    Truncate(u64),
    Place(u64),
    Base(u64),
}

/// What a log holds: for each record from `base` on, the number (*salt*) from which its payload is derived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Log {
    base: u64,
    salts: VecDeque<u64>,
}

impl Log {
    fn tail(&self) -> u64 {
        self.base + self.salts.len() as u64
    }

    fn apply(&mut self, op: Op) {
        match op {
            Op::Record { salt } => self.salts.push_back(salt),
            Op::Truncate(to) => self.salts.truncate((to - self.base) as usize),
            Op::Place(at) => {
                *self = Self {
                    base: at,
                    ..Self::default()
                }
            }
            Op::Base(to) => {
                self.salts.drain(..(to - self.base) as usize);
                self.base = to;
            }
        }
    }
}

fn mixed(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The payload of a record, derived from its shard, offset and salt.
fn payload(shard: u32, offset: u64, salt: u64) -> Vec<u8> {
    let mut state = mixed(salt ^ (offset << 20) ^ (u64::from(shard) << 56));
    let len = match state % 16 {
        0 => 0,
        1 => 9000,
        n => n as usize * 90,
    };
    let mut bytes = vec![0u8; len];
    for chunk in bytes.chunks_mut(8) {
        state = mixed(state.wrapping_add(0x9e37_79b9_7f4a_7c15));
        chunk.copy_from_slice(&state.to_le_bytes()[..chunk.len()]);
    }
    bytes
}

// -- the writer --

/// The writer, which the tests below run in a process of its own. It prints each operation before it submits it.
#[test]
fn writer_process() {
    let Ok(dir) = std::env::var(DIR) else { return };
    let seed: u64 = std::env::var(SEED).expect("set").parse().expect("a number");
    let mut settings = config(Path::new(&dir));
    settings.commits_in_flight = 4;
    settings.segment_bytes = SEGMENT_BYTES;
    // Leaves room among the spares for freed files.
    settings.refill_below_segments = 1;
    // Recovery must find a core log's end whether new segments are filled with zeros or only allocated.
    if seed.is_multiple_of(2) {
        settings.segment_zeros = SegmentZeros::Never;
    }
    on_core(settings, move |storage| write_until_killed(storage, seed));
}

fn say(line: &str) {
    let mut out = std::io::stdout().lock();
    // A failed write means that the parent test has ended, so exit.
    if out
        .write_all(line.as_bytes())
        .and_then(|()| out.flush())
        .is_err()
    {
        std::process::exit(0);
    }
}

async fn write_until_killed(storage: Storage, seed: u64) {
    let logs: Vec<LogRef> = (0..SHARDS)
        .map(|shard| storage.open_log(&name(shard)).expect("opens"))
        .collect();
    for (shard, log) in logs.iter().enumerate() {
        say(&format!(
            "@S {shard} {} {}\n",
            storage.base(*log),
            storage.tail(*log)
        ));
    }
    let mut state = seed;
    let mut random = move |below: u64| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed(state) % below
    };
    let mut waiting: VecDeque<(u32, usize)> = VecDeque::new();
    let mut token = 0;
    let mut rewritten = 0;
    let mut answers = String::new();
    loop {
        let so_far = storage.stats().machine.segments_rewritten;
        if so_far > rewritten {
            say(&format!("@R 0 {}\n", so_far - rewritten));
            rewritten = so_far;
        }
        let shard = random(u64::from(SHARDS)) as u32;
        let log = logs[shard as usize];
        let (base, tail) = (storage.base(log), storage.tail(log));
        // Truncate, trim or place a log only if it has nothing pending: `base` does not yet reflect a pending trim.
        let quiet = waiting.iter().all(|(waiting, _)| *waiting != shard);
        let ops = match random(40) {
            0 if quiet => control(
                &storage,
                shard,
                log,
                Op::Truncate(tail - random(tail - base + 1).min(5)),
                token,
            ),
            1 if quiet => control(
                &storage,
                shard,
                log,
                Op::Base(base + random(tail - base + 1)),
                token,
            ),
            2 if quiet && random(4) == 0 => {
                control(&storage, shard, log, Op::Place(tail + random(9)), token)
            }
            // Trim all logs but the last to a few records, so that segments become mostly obsolete and are rewritten.
            // Some writers trim that one too, so that segments are freed and their files reused.
            3 | 4 if quiet && (shard + 1 < SHARDS || seed % 3 == 1) => {
                let kept = random((tail - base).min(20) + 1);
                control(&storage, shard, log, Op::Base(tail - kept), token)
            }
            _ => append(&storage, shard, log, tail, 1 + random(5), token),
        };
        // Answers are printed only after the next operation, so that every kill finds one unanswered.
        say(&std::mem::take(&mut answers));
        waiting.push_back((shard, ops));
        token += 1;
        if random(3) == 0 {
            storage.kick();
        }
        if waiting.len() > 1 + random(24) as usize {
            storage.kick();
            for done in outcomes(&storage, 1).await {
                assert!(done.result.is_ok(), "{done:?}: {:?}", storage.failure());
                let (shard, ops) = waiting.pop_front().expect("was asked for");
                answers += &format!("@K {shard} {ops}\n");
            }
        }
    }
}

fn append(storage: &Storage, shard: u32, log: LogRef, tail: u64, count: u64, token: u64) -> usize {
    say(&format!("@A {shard} {count} {token}\n"));
    let payloads: Vec<Vec<u8>> = (tail..tail + count)
        .map(|offset| payload(shard, offset, token))
        .collect();
    let taken = storage.append(Append::new(
        log,
        1,
        1,
        payloads.iter().map(Vec::as_slice),
        token,
    ));
    assert_eq!(taken, Ok(tail..tail + count));
    count as usize
}

fn control(storage: &Storage, shard: u32, log: LogRef, op: Op, token: u64) -> usize {
    let (letter, offset, event) = match op {
        Op::Record { .. } => panic!("an append"),
        Op::Truncate(to) => ('T', to, ControlEvent::Truncate(to)),
        Op::Place(at) => ('P', at, ControlEvent::Place(at)),
        Op::Base(to) => ('B', to, ControlEvent::Base(to)),
    };
    say(&format!("@{letter} {shard} {offset}\n"));
    storage.control(log, event, 1, token).expect("is taken");
    1
}

// -- the parent test, which kills the writer and checks its logs --

/// The expected state of one log.
#[derive(Debug, Default)]
struct Known {
    acked: Log,
    pending: VecDeque<Op>,
}

#[derive(Default)]
struct Book {
    logs: [Known; SHARDS as usize],
    acked_records: u64,
    events: u64,
    unanswered: u64,
    starts: u64,
    rewritten: u64,
    /// Kills that left a segment which is written over old content.
    kills_with_reuse: u64,
}

impl Book {
    fn on_line(&mut self, line: &str) {
        let Some(at) = line.find('@') else { return };
        let mut words = line[at + 1..].split_whitespace();
        let letter = words.next().expect("a letter");
        let numbers: Vec<u64> = words.map(|word| word.parse().expect("a number")).collect();
        let known = &mut self.logs[numbers[0] as usize];
        match letter {
            "S" => {
                self.starts += u64::from(numbers[0] == 0);
                assert_eq!(
                    (numbers[1], numbers[2]),
                    (known.acked.base, known.acked.tail()),
                    "a start sees what the offline reader saw"
                );
            }
            "R" => self.rewritten += numbers[1],
            "A" => known
                .pending
                .extend((0..numbers[1]).map(|_| Op::Record { salt: numbers[2] })),
            "T" => known.pending.push_back(Op::Truncate(numbers[1])),
            "P" => known.pending.push_back(Op::Place(numbers[1])),
            "B" => known.pending.push_back(Op::Base(numbers[1])),
            "K" => {
                for _ in 0..numbers[1] {
                    let op = known.pending.pop_front().expect("was announced");
                    known.acked.apply(op);
                    match op {
                        Op::Record { .. } => self.acked_records += 1,
                        Op::Truncate(_) | Op::Place(_) | Op::Base(_) => self.events += 1,
                    }
                }
            }
            other => panic!("{other}"),
        }
    }

    /// Checks that each log on disk is its acknowledged state plus a prefix of its pending operations. Returns those
    /// states, for the next round.
    fn check(&self, dir: &Path) -> [Known; SHARDS as usize] {
        let mut reader = Reader::open(dir, 2).expect("opens");
        assert!(reader.report().damages.is_empty(), "{:?}", reader.report());
        std::array::from_fn(|shard| {
            let found = reader.log(&name(shard as u32));
            let (base, tail, records) = match found {
                None => (0, 0, Vec::new()),
                Some(log) => {
                    assert_eq!(log.damage, None);
                    let records = reader.records(log.id).map(|record| record.expect("reads"));
                    (log.base, log.tail, records.collect())
                }
            };
            assert_eq!(records.len() as u64, tail - base, "every record is there");
            let known = &self.logs[shard];
            let is = |state: &Log| {
                (state.base, state.tail()) == (base, tail)
                    && records
                        .iter()
                        .zip(&state.salts)
                        .all(|((offset, bytes), salt)| {
                            *bytes == payload(shard as u32, *offset, *salt)
                        })
            };
            let mut state = known.acked.clone();
            let mut rest = known.pending.iter();
            while !is(&state) {
                let Some(op) = rest.next() else {
                    panic!(
                        "shard {shard}: {base}..{tail} is no state from {}..{} on by {:?}",
                        known.acked.base,
                        known.acked.tail(),
                        known.pending
                    )
                };
                state.apply(*op);
            }
            Known {
                acked: state,
                pending: VecDeque::new(),
            }
        })
    }
}

fn start_writer(dir: &Path, seed: u64) -> (Child, BufReader<std::process::ChildStdout>) {
    let mut child = Command::new(std::env::current_exe().expect("this test"))
        .args([
            "--exact",
            "killed::writer_process",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(DIR, dir)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the writer starts");
    let said = BufReader::new(child.stdout.take().expect("piped"));
    (child, said)
}

/// Runs a writer and kills it: in every fourth round while it starts up, otherwise after a random number of output
/// lines.
fn run_and_kill(book: &mut Book, dir: &Path, round: u64) {
    let (mut child, mut said) = start_writer(dir, round);
    let lines = mixed(round) % 3000;
    let mut line = String::new();
    let early = round % 4 == 3;
    if early {
        std::thread::sleep(Duration::from_millis(lines % 60));
    } else {
        for _ in 0..lines {
            line.clear();
            if said.read_line(&mut line).expect("reads") == 0 {
                panic!("the writer ended by itself: {:?}", child.wait());
            }
            book.on_line(&line);
        }
    }
    child.kill().expect("a child of ours");
    child.wait().expect("a child of ours");
    loop {
        line.clear();
        if said.read_line(&mut line).expect("reads") == 0 {
            break;
        }
        // Ignore a line that the kill cut short: the operation it announces was not submitted.
        if line.ends_with('\n') {
            book.on_line(&line);
        }
    }
    let files = std::fs::read_dir(dir.join("core-log/0"))
        .into_iter()
        .flatten();
    let has_trailer = |file: std::fs::DirEntry| {
        file.path().extension() == Some("fxl".as_ref())
            && file.metadata().expect("exists").len() > SEGMENT_BYTES
    };
    book.kills_with_reuse += u64::from(files.flatten().any(has_trailer));
    book.unanswered += book
        .logs
        .iter()
        .map(|log| log.pending.len() as u64)
        .sum::<u64>();
}

fn rounds(variable: &str, of_the_suite: u64) -> u64 {
    let set = std::env::var(variable).ok();
    set.map_or(of_the_suite, |text| text.parse().expect("a number"))
}

fn report(what: &str, rounds: u64, book: &Book) {
    println!(
        "{what}: {rounds} kills ({} after the start, {} with reused segments), {} records and {} events acknowledged, {} unanswered operations, {} segments rewritten",
        book.starts,
        book.kills_with_reuse,
        book.acked_records,
        book.events,
        book.unanswered,
        book.rewritten
    );
    assert!(book.acked_records > 0 && book.unanswered > 0);
    assert!(rounds < 8 || book.rewritten > 0, "segments are rewritten");
    assert!(rounds < 50 || book.kills_with_reuse > 0, "files are reused");
}

#[test]
fn a_killed_writer_loses_nothing_it_saw_acknowledged() {
    let dir = disk_dir();
    let rounds = rounds("FELIX_STORAGE_KILLS", 8);
    let mut book = Book::default();
    drop(storage_uring::recover(dir.path(), 1).expect("makes the directory"));
    for round in 0..rounds {
        run_and_kill(&mut book, dir.path(), round);
        book.logs = book.check(dir.path());
    }
    report("ext4 or what the build is on", rounds, &book);
}

fn power_cuts(kind: Kind, bytes: u64, sector: u32, rounds: u64) {
    let disk = LoopFs::make(kind, bytes, sector);
    let mut book = Book::default();
    let data = disk.at.join("data");
    drop(storage_uring::recover(&data, 1).expect("makes the directory"));
    for round in 0..rounds {
        run_and_kill(&mut book, &data, round + 1000);
        let left = disk.power_cut(kind, sector);
        book.check(&left.at.join("data"));
        // Recovery agrees with the offline `Reader`, and a second recovery finds no torn tail to cut.
        let first = recovered(&left.at.join("data"), 1);
        assert!(first.report().damages.is_empty(), "{:?}", first.report());
        let read = Reader::open(&left.at.join("data"), 1).expect("opens");
        assert_eq!(
            first.report().counts,
            read.report().counts,
            "with indexes and without"
        );
        drop(first);
        let second = recovered(&left.at.join("data"), 1);
        assert!(second.report().cuts.is_empty(), "{:?}", second.report());
        drop(second);
        book.check(&left.at.join("data"));
        book.logs = book.check(&data);
    }
    report(
        &format!("{kind:?}, sectors of {sector}, power cut"),
        rounds,
        &book,
    );
}

#[test_host::needs(mounts)]
#[test]
fn power_cuts_of_ext4() {
    power_cuts(
        Kind::Ext4,
        256 << 20,
        512,
        rounds("FELIX_STORAGE_POWER_CUTS", 2),
    );
}

#[test_host::needs(mounts)]
#[test]
fn power_cuts_of_ext4_with_large_sectors() {
    power_cuts(
        Kind::Ext4,
        256 << 20,
        4096,
        rounds("FELIX_STORAGE_POWER_CUTS", 1),
    );
}

#[test_host::needs(mounts, xfs)]
#[test]
fn power_cuts_of_xfs() {
    power_cuts(
        Kind::Xfs,
        320 << 20,
        512,
        rounds("FELIX_STORAGE_POWER_CUTS", 1),
    );
}
