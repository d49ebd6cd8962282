"""The commands of docs/shell.md with slow and dying readers, wide streams, backlogs, long runs and lost records."""

import json
import os
import re
import signal
import socket
import tempfile
import time
from pathlib import Path

import pytest
from harness import (
    PATIENCE_S,
    assert_same,
    children_of,
    is_readable,
    publish_keyed,
    require,
    table,
    until,
)
from hosts import unshare

EVENTS, WIDE = "stream/t1/default/events", "stream/t1/default/sharded"
CACHE = "cache/t1/default/primary"
# The first broker leads all shards, which are more than a connection has QUIC streams.
SHARDS, STREAMS = 256, 128
CLAIM_S = 5
LEEWAY_S = 60
# How long an idle worker waits for a shard before it checks again.
IDLE_WAIT_S = 10


@pytest.fixture(autouse=True)
def two_brokers(cluster):
    """Each test has new brokers, because a trim adds checkpoints to the lag for seconds afterwards."""
    tables = []
    for kind, name, shards in ("stream", "events", 1), ("stream", "sharded", SHARDS), ("cache", "primary", 1):
        tables.append(table(kind, name, shards=shards))
        tables += [table("assignment", name, kind=kind, shard=shard, leader="node-1") for shard in range(shards)]
    groups = {"group_max_attempts": 2, "group_visibility_timeout_ms": CLAIM_S * 1000}
    cluster.serve(2, "file", tables=tables, client_streams=STREAMS, **groups)


def numbers(first, last):
    return b"".join(b"%d\n" % number for number in range(first, last + 1))


def total(cluster, column, stream=EVENTS):
    return cluster.group_total(stream, "g", column)


def fill(cluster, count, stream=EVENTS):
    """Leaves the numbers up to `count` in the stream, and a new group g before them."""
    cluster.run(f"felix-uring group delete {stream} g --yes --force || true")
    cluster.run(f"felix-uring trim {stream} --all --yes; felix-uring group seek {stream} g --to latest --yes")
    cluster.run(publish_keyed(stream), numbers(1, count))


def stop(process):
    process.terminate()
    assert process.wait(PATIENCE_S) == -signal.SIGTERM


def test_dying_readers(cluster):
    fill(cluster, 500)
    consume = f"felix-uring consume {EVENTS} --group g"
    # More often than a record has attempts.
    for ours, theirs in os.pipe(), os.pipe(), [end.detach() for end in socket.socketpair()]:
        member = cluster.start(consume, stdout=theirs)
        os.close(theirs)
        assert is_readable(ours)
        os.close(ours)
        assert member.wait(PATIENCE_S) == 0
    cluster.run(f"{consume} > /dev/full", status=1, says="No space")
    assert cluster.run(f"{consume} | head -n 100") == numbers(1, 100)
    assert cluster.run(f"{consume} --follow | head -n 400") == numbers(101, 500)
    assert total(cluster, "lag") == 0


def test_stalled_reader(cluster):
    fill(cluster, 500)
    member = cluster.start(f"exec felix-uring consume {EVENTS} --group g", bufsize=0)
    assert b"".join(member.stdout.readline() for _ in range(100)) == numbers(1, 100)
    time.sleep(CLAIM_S + 1)
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == numbers(102, 500)
    stop(member)
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == b"101\n"


@pytest.mark.takes(15)
def test_killed_into_a_file(cluster):
    count = 200_000
    consume = f"felix-uring consume {EVENTS} --group g"
    fill(cluster, count)
    with tempfile.TemporaryFile() as file:
        member = cluster.start(f"exec {consume} --follow", stdout=file)
        while os.fstat(file.fileno()).st_size == 0:
            assert member.poll() is None
            time.sleep(0.001)
        member.kill()
        member.wait()
        file.seek(0)
        # The kill may have cut the last line short.
        written = file.read().split(b"\n")[:-1]
    assert total(cluster, "lag") >= count - len(written)
    while total(cluster, "lag") > 0:
        written += cluster.run(consume).split()
    assert_same(set(written), set(numbers(1, count).split()))


def test_counts(cluster):
    fill(cluster, 100, WIDE)
    for count in 0, 1, 30:
        for flags in "", "--follow", "--group g", "--group g --follow":
            assert len(cluster.run(f"felix-uring consume {WIDE} {flags} --count {count}").split()) == count
    assert total(cluster, "lag", WIDE) == 38 and total(cluster, "in_flight", WIDE) == total(cluster, "owed", WIDE) == 0


def test_commands(cluster):
    fill(cluster, 0)
    worker = f"felix-uring consume {EVENTS} --group g --exec"
    odd = b"$(touch ran); '\n\x00\xff" * 20_000
    cluster.run(f"cat > odd; felix-uring publish {EVENTS} --file odd", odd)
    cluster.run(f"{worker} ' '", status=2, says="needs a command")
    cluster.run(f"{worker} 'if'", status=2, says="not a valid command")
    # As often as a record has attempts.
    for _ in range(2):
        cluster.run(f"{worker} ./misspelt", status=2, says="is missing")
    assert cluster.run(f"{worker} cat") == odd and not (cluster.work / "ran").exists()
    fill(cluster, 2)
    printed = cluster.run(f"{worker} 'test $FELIX_RECORD_ATTEMPT = 2 && cat' --json", says="attempt 1")
    assert sorted(json.loads(line)["payload"] for line in printed.splitlines()) == ["1", "2"]
    fill(cluster, 3)
    assert cluster.run(f"{worker} 'grep -v 2'", status=1, says="failed for 1 of") == b"1\n3\n"
    assert total(cluster, "dead_letters") == 1


def test_long_job(cluster):
    fill(cluster, 3)
    job = "cat; until [ -e finish ] || [ ! -d $PWD ]; do sleep 0.1; done"
    worker = cluster.start(f"exec felix-uring consume {EVENTS} --group g --follow --exec '{job}'")
    assert worker.stdout.read(1) == b"1"
    worker.terminate()
    time.sleep(CLAIM_S + 1)
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == numbers(2, 3)
    (cluster.work / "finish").touch()
    assert worker.wait(PATIENCE_S) == -signal.SIGTERM and total(cluster, "in_flight") == total(cluster, "owed") == 0
    # The lag would also count the checkpoint that follows the trim in `fill`.
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == b""


def test_closed_output(cluster):
    fill(cluster, 60)
    cluster.run(f"felix-uring consume {EVENTS} --group g --exec 'echo >> runs; sleep 0.02; cat; echo' | head -n 2")
    assert total(cluster, "dead_letters") == 0 and len((cluster.work / "runs").read_bytes()) < 60


def test_shared_pipe(cluster):
    fill(cluster, 0, WIDE)
    lines = [b"%d,%s" % (number, bytes([97 + number % 26]) * 6000) for number in range(600)]
    cluster.run(f"felix-uring publish {WIDE} --key-delimiter ,", b"\n".join(lines))
    printed = cluster.run(f"(for _ in 1 2 3; do felix-uring consume {WIDE} --group g & done; wait) | cat")
    assert_same(sorted(printed.splitlines()), sorted(lines))


def test_hung_command(cluster):
    fill(cluster, 3)
    job = f"read -r job; test $job != 2 || sleep {PATIENCE_S}; echo $job"
    # `run` returns only when `sleep` has closed its output too.
    printed = cluster.run(f"felix-uring consume {EVENTS} --group g --exec-timeout 1s --exec '{job}'", status=1)
    assert printed == b"1\n3\n" and total(cluster, "dead_letters") == 1


def test_dead_worker(cluster):
    """A command with a process group of its own ends with its worker, even one that ignores SIGTERM."""
    for ending, trap in (signal.SIGHUP, "-"), (signal.SIGKILL, '""'):
        fill(cluster, 1)
        job = f"trap {trap} TERM; sleep 1; echo began; sleep {PATIENCE_S // 2}; echo outlived"
        consume = f"felix-uring consume {EVENTS} --group g --exec-timeout 1h --exec '{job}'"
        worker = cluster.start(f"exec env --default-signal=HUP {consume}", start_new_session=True, bufsize=0)
        assert worker.stdout.readline() == b"began\n"
        os.killpg(worker.pid, ending)
        assert worker.stdout.read() == b"" and worker.wait(PATIENCE_S) == -ending


@pytest.mark.takes(10)
def test_bad_run(cluster):
    """The records behind a run of bad ones get their turn before the bad ones are retried."""
    bad = 20
    fill(cluster, bad + 5)
    job = f"read -r job; echo $job; test $job -gt {bad}"
    runs = cluster.run(f"felix-uring consume {EVENTS} --group g --exec '{job}'", status=1, says="slows down").split()
    assert runs[: bad + 1] == numbers(1, bad + 1).split(), runs
    assert len(runs) == 2 * bad + 5, runs
    until(lambda: total(cluster, "dead_letters") == bad, "the bad records are dead letters")


def test_redriven_lag(cluster):
    def listed():
        [group] = json.loads(cluster.run(f"felix-uring group list {EVENTS} --json"))["groups"]
        return group

    def reported():
        answer = cluster.brokers[0].get("/lag")
        # While the broker collects the rows, its answer is plain text.
        rows = json.loads(answer)["groups"] if answer.startswith("{") else []
        return [row["lag_records"] for row in rows if "/events" in row["shard"]]

    # More than the checkpoints that a trim can add to the lag.
    count = 10
    fill(cluster, count)
    cluster.run(f"felix-uring consume {EVENTS} --group g --failure-pause 0s --exec false", status=1)
    until(lambda: listed()["dead_letters"] == count, "all are dead letters")
    cluster.run(f"felix-uring group redrive {EVENTS} g --all --yes")
    assert total(cluster, "lag") >= count
    # The group is then no longer in memory.
    restart(cluster, lambda _: None)
    assert listed()["lag"] >= count and listed()["dead_letters"] == 0
    until(lambda: min(reported(), default=0) >= count, "the broker counts the redriven records")
    plan = json.loads(cluster.run(f"felix-uring trim {EVENTS} --all --dry-run --json"))
    assert any(f"{count} redriven records" in line for line in plan["warnings"]), plan
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == numbers(1, count)
    assert listed()["lag"] < count


def test_dead_letters(cluster):
    def group(command, flags="", **expected):
        return cluster.run(f"felix-uring group {command} {WIDE} g {flags}", **expected)

    def listed():
        return [json.loads(line) for line in group("dead-letters", "--json").splitlines()]

    fill(cluster, 0)
    fill(cluster, 20, WIDE)
    cluster.run(f"felix-uring consume {WIDE} --group g --failure-pause 0s --exec 'grep -qv 1.'", status=1)
    letters = listed()
    assert sorted(int(letter["payload"]) for letter in letters) == list(range(10, 20))
    assert json.loads(cluster.run(f"felix-uring group list {WIDE} --json"))["groups"][0]["dead_letters"] == 10
    until(lambda: cluster.brokers[0].metrics()["group_dead_letter_records"] == 10, "the gauge")

    discarded, redriven, *rest = letters
    group("discard", "--offset {offset} --yes".format_map(discarded), status=2, says="needs --shard")
    group("discard", "--shard {shard} --offset {offset} --yes".format_map(discarded))
    group("redrive", "--shard {shard} --offset {offset} --yes".format_map(discarded), status=1, says="no dead letter")
    group("redrive", "--shard {shard} --offset {offset} --yes".format_map(redriven))
    group("discard", "--all --dry-run")
    assert listed() == rest
    group("redrive", "--all --yes")
    again = cluster.run(f"felix-uring consume {WIDE} --group g").decode().split()
    assert sorted(again) == sorted(letter["payload"] for letter in [redriven, *rest]) and not listed()
    cluster.run(f"felix-uring group dead-letters {WIDE} misspelt", status=1, says="has no group")

    fill(cluster, 3)
    cluster.run(f"felix-uring consume {EVENTS} --group g --failure-pause 0s --exec false", status=1)
    second = json.loads(cluster.run(f"felix-uring group dead-letters {EVENTS} g --json").splitlines()[1])["offset"]
    cluster.run(f"felix-uring trim {EVENTS} --before {second} --yes")
    cluster.run(f"felix-uring group redrive {EVENTS} g --all --yes", status=1, says="2 of 3 dead letters are done")
    assert b"(trimmed)" in cluster.run(f"felix-uring group dead-letters {EVENTS} g")


def test_first_process(cluster):
    """As in a container without an init."""
    fill(cluster, 3)
    isolate = " ".join(unshare("--pid", "--kill-child", "--mount-proc"))
    consume = f"felix-uring consume {EVENTS} --group g --follow --exec '(sleep 0.1 &); cat'"
    worker = cluster.start(f"exec {isolate} {consume}")
    assert worker.stdout.read(3) == b"123"
    [first] = children_of(worker.pid)
    until(lambda: not children_of(first), "the orphans are reaped")
    os.kill(first, signal.SIGTERM)
    assert worker.wait(PATIENCE_S) == 128 + signal.SIGTERM


def test_idle_workers(cluster):
    def requests():
        return cluster.brokers[0].metrics()["group_requests_total"]

    # Soon after the second trim, the shards append a copy of the first publisher's state, which wakes the worker.
    fill(cluster, 2000, WIDE)
    fill(cluster, 1, WIDE)
    end = total(cluster, "end", WIDE)
    before = requests()
    began = time.monotonic()
    worker = cluster.start(f"exec felix-uring consume {WIDE} --group g --follow", bufsize=0)
    assert worker.stdout.readline() == b"1\n"
    time.sleep(4)
    cluster.run(f"echo 2 | felix-uring publish {WIDE}")
    assert worker.stdout.readline() == b"2\n"
    made = requests() - before
    expired_waits = SHARDS * int((time.monotonic() - began) / IDLE_WAIT_S)
    appended = total(cluster, "end", WIDE) - end
    # The worker checks each shard at its start, and again only after an append or an expired wait. A check is a
    # describe, perhaps a poll, and a wait. The two records take a few more requests.
    checks = SHARDS + appended + expired_waits
    assert made <= 3 * checks + 20, (made, appended, expired_waits)
    stop(worker)


def test_many_groups(cluster):
    """More than the 4,096 that a core keeps in memory."""
    fill(cluster, 1, WIDE)
    for run in range(4096 // SHARDS + 2):
        assert cluster.run(f"felix-uring consume {WIDE} --group run-{run} --timeout 20s") == b"1\n"
    assert cluster.run(f"felix-uring consume {WIDE} --group run-0 --timeout 20s") == b""


def test_interrupted_job(cluster):
    fill(cluster, 1)
    consume = f"exec felix-uring consume {EVENTS} --group g --exec"
    worker = cluster.start(f"{consume} 'echo; exec sleep {PATIENCE_S}'", start_new_session=True)
    worker.stdout.readline()
    os.killpg(worker.pid, signal.SIGTERM)
    assert worker.wait(PATIENCE_S) == -signal.SIGTERM
    assert cluster.run(f"{consume} 'echo $FELIX_RECORD_ATTEMPT'") == b"1\n"


def test_trimmed_group(cluster):
    fill(cluster, 3)
    cluster.run(f"felix-uring trim {EVENTS} --all --yes; echo 4 | felix-uring publish {EVENTS}")
    assert cluster.run(f"felix-uring consume {EVENTS} --group g", says="were trimmed") == b"4\n"


def test_wide_group(cluster):
    fill(cluster, 1000, WIDE)
    member = cluster.start(f"exec felix-uring consume {WIDE} --group g --follow")
    cluster.run(publish_keyed(WIDE), numbers(1001, 2000))
    assert sorted(int(member.stdout.readline()) for _ in range(2000)) == list(range(1, 2001))
    stop(member)


def test_unread_shards(cluster):
    fill(cluster, 1000, WIDE)
    cluster.run(f"felix-uring group delete {WIDE} g --yes; felix-uring consume {WIDE} --group g --shard 0")
    # The lag can still grow: a few seconds after a trim, each shard appends a checkpoint, which takes an offset.
    least = total(cluster, "lag", WIDE)
    [group] = json.loads(cluster.run(f"felix-uring group list {WIDE} --json"))["groups"]
    assert (group["group"], group["shards"]) == ("g", 1), group
    assert 0 < least <= group["lag"] <= total(cluster, "lag", WIDE), (least, group)


def test_backlog(cluster):
    fill(cluster, 0, WIDE)
    lines = [b"%d,%s\n" % (number % 24, b"x" * 1_000_000) for number in range(48)]
    cluster.run(f"felix-uring publish {WIDE} --key-delimiter ,", b"".join(lines))
    reader = cluster.start(f"exec felix-uring consume {WIDE} --follow --until latest")
    for line in reader.stdout:
        lines.remove(line)
        time.sleep(0.05)
    assert reader.wait(PATIENCE_S) == 0 and not lines


def test_copies(cluster):
    fill(cluster, 1000, WIDE)
    for odd in b"", b"\xff\x00\n", "\n\x7f\u2028\U000e0001\U0001f600\\".encode(), b"\x01" * (2 << 20):
        cluster.run(f"cat > odd; felix-uring publish {WIDE} --file odd", odd)
    dump = cluster.run(f"felix-uring consume {WIDE} --json")
    fill(cluster, 0, WIDE)
    cluster.run(f"felix-uring publish {WIDE} --from-json", dump)
    place = re.compile(rb'"offset":\d+,"time":"[^"]*"')
    assert_same(place.sub(b"", cluster.run(f"felix-uring consume {WIDE} --json")), place.sub(b"", dump))
    good = b'{"shard":7,"payload":"a"}\n'
    for bad in b"text", b"{}", b'{"payload_base64":"*"}':
        report = cluster.run(
            f"felix-uring publish {EVENTS} --from-json --json", good + bad + b"\n" + good, 1, "line 2 is not"
        )
        assert json.loads(report)["published"] == 1


def test_wrong_clock(cluster):
    fill(cluster, 3)
    # `faketime` fails if a killed process with the same pid has left its shared memory behind; its library does not.
    library = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    require(library, "there is no libfaketime: run `apt-get install faketime`")
    ahead = f"LD_PRELOAD={library} FAKETIME=+2h FAKETIME_DONT_FAKE_MONOTONIC=1"
    assert cluster.run(f"{ahead} felix-uring consume {EVENTS} --until 1h") == b""
    assert cluster.run(f"{ahead} felix-uring consume {EVENTS} --until 0s") == numbers(1, 3)


def write_token(cluster, life_s):
    now = int(time.time())
    claims = {"iss": "felix-auth", "aud": "felix-broker", "tid": "t1", "sub": "shell", "iat": now - 2 * LEEWAY_S}
    claims |= {"exp": now - LEEWAY_S + life_s, "perms": ["stream.publish:*", "stream.subscribe:*"]}
    (cluster.work / "token").write_text(cluster.sign(claims) + "\n")


@pytest.mark.takes(10)
def test_token_file(cluster):
    fill(cluster, 0)
    life_s = 8
    write_token(cluster, life_s)
    publisher, *readers = (
        cluster.start(f"exec felix-uring {command} {EVENTS} --token-file token", bufsize=0)
        for command in ("publish", "consume --follow", "consume --follow --group g")
    )

    def relay(line):
        publisher.stdin.write(line)
        assert [reader.stdout.readline() for reader in readers] == [line, line]

    relay(b"first token\n")
    (cluster.work / "token").write_text("")
    time.sleep(life_s + 2)
    write_token(cluster, 3600)
    relay(b"second token\n")
    publisher.communicate(timeout=PATIENCE_S)
    assert publisher.returncode == 0
    for reader in readers:
        stop(reader)
    cluster.run(f"felix-uring consume {EVENTS} --token-file absent", status=2, says="absent")


@pytest.mark.takes(40)
def test_forgotten_publisher(cluster):
    def for_each_shard(payload):
        return b"".join(b'{"shard":%d,"payload":"%s"}\n' % (shard, payload) for shard in range(SHARDS))

    fill(cluster, 0, WIDE)
    quiet = cluster.start(f"exec felix-uring publish {WIDE} --from-json", bufsize=0)
    quiet.stdin.write(for_each_shard(b"quiet"))
    cluster.run(f"felix-uring consume {WIDE} --follow --count {SHARDS}")
    while not cluster.brokers[0].metrics()["producers_forgotten_total"]:
        cluster.run(f"felix-uring publish {WIDE} --from-json", for_each_shard(b"other"))
    errors = quiet.communicate(for_each_shard(b"quiet"), timeout=PATIENCE_S)[1]
    assert quiet.returncode == 0 and not errors, errors
    assert cluster.run(f"felix-uring consume {WIDE}").count(b"quiet") == 2 * SHARDS


def restart(cluster, meanwhile):
    """Stops the first broker, and calls `meanwhile` with its data directory."""
    broker = cluster.brokers[0]
    broker.stop()
    meanwhile(broker.data_dir)
    broker.start()
    until(lambda: all(broker.get("/ready") for broker in cluster.brokers), "the brokers are ready")


def test_lost_records(cluster):
    """An older copy of its data makes the broker what a new leader with a shorter log is."""
    fill(cluster, 1)
    early, late = (cluster.start(f"exec felix-uring consume {EVENTS} --follow") for _ in range(2))
    assert early.stdout.readline() == late.stdout.readline() == b"1\n"
    restart(cluster, lambda data: cluster.run(f'cp -a "{data}" older'))
    publisher = cluster.start(f"exec felix-uring publish {EVENTS}", bufsize=0)
    publisher.stdin.write(numbers(2, 3))
    assert early.stdout.read(4) == late.stdout.read(4) == numbers(2, 3)
    # One reader finds the log shorter, and the other finds it refilled.
    late.send_signal(signal.SIGSTOP)
    try:
        restart(cluster, lambda data: cluster.run(f'rm -r "{data}"; mv older "{data}"'))
        assert is_readable(early.stderr)
        cluster.run(f"felix-uring publish {EVENTS}", numbers(4, 9))
    finally:
        late.send_signal(signal.SIGCONT)
    for reader in late, early:
        assert all(int(reader.stdout.readline()) == number for number in range(4, 10))
        assert b"has lost its last records" in reader.stderr.readline()
        stop(reader)
    errors = publisher.communicate(b"more\n", timeout=PATIENCE_S)[1]
    assert publisher.returncode == 1 and b"a failover can lose them" in errors, errors


def test_outage(cluster):
    def ask(_):
        # Which broker is asked last, the stopped or the living one, depends on the timeout.
        requests = f"cache get {CACHE} key", f"group describe {EVENTS} g"
        asking = [
            cluster.start(f"felix-uring {request} --timeout {limit}s") for request in requests for limit in (1, 4, 7)
        ]
        assert [process.wait(PATIENCE_S) for process in asking] == [3] * len(asking)

    restart(cluster, ask)
