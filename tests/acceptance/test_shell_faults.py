#!/usr/bin/env python3
"""The commands of docs/shell.md with slow and dying readers, wide streams, backlogs, long runs and lost records.

tests/acceptance/shell_faults.py DIRECTORY_OF_THE_PROGRAMS [PART...]
"""

import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import jwt
from local import PATIENCE_S, local, publish_keyed, until

EVENTS, WIDE = "stream/t1/default/events", "stream/t1/default/sharded"
CACHE = "cache/t1/default/primary"
# The first broker leads all shards, which are more than a connection has QUIC streams.
SHARDS, STREAMS = 256, 128
CLAIM_S = 5
LEEWAY_S = 60
# How long an idle worker waits for a shard before it checks again.
IDLE_WAIT_S = 10


def numbers(first, last):
    return b"".join(b"%d\n" % number for number in range(first, last + 1))


def total(c, column, stream=EVENTS):
    shards = json.loads(c.run(f"felix-uring group describe {stream} g --json"))["shards"]
    return sum(shard[column] for shard in shards)


def fill(c, count, stream=EVENTS):
    """Leaves the numbers up to `count` in the stream, and a new group g before them."""
    c.run(f"felix-uring group delete {stream} g --yes --force || true")
    c.run(f"felix-uring trim {stream} --all --yes; felix-uring group seek {stream} g --to latest --yes")
    c.run(publish_keyed(stream), numbers(1, count))


def wait_readable(file):
    assert select.select([file], [], [], PATIENCE_S)[0]


def stop(process):
    process.terminate()
    assert process.wait(PATIENCE_S) == -signal.SIGTERM


def dying_readers(c):
    fill(c, 500)
    consume = f"felix-uring consume {EVENTS} --group g"
    # More often than a record has attempts.
    for ours, theirs in os.pipe(), os.pipe(), [end.detach() for end in socket.socketpair()]:
        member = c.start(consume, stdout=theirs)
        os.close(theirs)
        wait_readable(ours)
        os.close(ours)
        assert member.wait(PATIENCE_S) == 0
    c.run(f"{consume} > /dev/full", status=1, says="No space")
    assert c.run(f"{consume} | head -n 100") == numbers(1, 100)
    assert c.run(f"{consume} --follow | head -n 400") == numbers(101, 500)
    assert total(c, "lag") == 0


def stalled_reader(c):
    fill(c, 500)
    member = c.start(f"exec felix-uring consume {EVENTS} --group g", bufsize=0)
    assert b"".join(member.stdout.readline() for _ in range(100)) == numbers(1, 100)
    time.sleep(CLAIM_S + 1)
    assert c.run(f"felix-uring consume {EVENTS} --group g") == numbers(102, 500)
    stop(member)
    assert c.run(f"felix-uring consume {EVENTS} --group g") == b"101\n"


def killed_into_a_file(c):
    count, consume = 200_000, f"felix-uring consume {EVENTS} --group g"
    fill(c, count)
    with tempfile.TemporaryFile() as file:
        member = c.start(f"exec {consume} --follow", stdout=file)
        while os.fstat(file.fileno()).st_size == 0:
            assert member.poll() is None
        member.kill()
        member.wait()
        file.seek(0)
        # The kill may have cut the last line short.
        written = file.read().split(b"\n")[:-1]
    assert total(c, "lag") >= count - len(written)
    while total(c, "lag") > 0:
        written += c.run(consume).split()
    assert set(written) == set(numbers(1, count).split())


def counts(c):
    fill(c, 100, WIDE)
    for count in 0, 1, 30:
        for flags in "", "--follow", "--group g", "--group g --follow":
            assert len(c.run(f"felix-uring consume {WIDE} {flags} --count {count}").split()) == count
    assert total(c, "lag", WIDE) == 38 and total(c, "in_flight", WIDE) == total(c, "owed", WIDE) == 0


def commands(c):
    fill(c, 0)
    worker = f"felix-uring consume {EVENTS} --group g --exec"
    odd = b"$(touch ran); '\n\x00\xff" * 20_000
    c.run(f"cat > odd; felix-uring publish {EVENTS} --file odd", odd)
    c.run(f"{worker} ' '", status=2, says="needs a command")
    c.run(f"{worker} 'if'", status=2, says="not a valid command")
    # As often as a record has attempts.
    for _ in range(2):
        c.run(f"{worker} ./misspelt", status=2, says="is missing")
    assert c.run(f"{worker} cat") == odd and not (c.work / "ran").exists()
    fill(c, 2)
    printed = c.run(f"{worker} 'test $FELIX_RECORD_ATTEMPT = 2 && cat' --json", says="attempt 1")
    assert sorted(json.loads(line)["payload"] for line in printed.splitlines()) == ["1", "2"]
    fill(c, 3)
    assert c.run(f"{worker} 'grep -v 2'", status=1, says="failed for 1 of") == b"1\n3\n"
    assert total(c, "dead_letters") == 1


def long_job(c):
    fill(c, 3)
    job = "cat; until [ -e finish ] || [ ! -d $PWD ]; do sleep 0.1; done"
    worker = c.start(f"exec felix-uring consume {EVENTS} --group g --follow --exec '{job}'")
    assert worker.stdout.read(1) == b"1"
    worker.terminate()
    time.sleep(CLAIM_S + 1)
    assert c.run(f"felix-uring consume {EVENTS} --group g") == numbers(2, 3)
    (c.work / "finish").touch()
    assert worker.wait(PATIENCE_S) == -signal.SIGTERM and total(c, "in_flight") == total(c, "owed") == 0
    # The lag would also count the checkpoint that follows the trim in `fill`.
    assert c.run(f"felix-uring consume {EVENTS} --group g") == b""


def closed_output(c):
    fill(c, 60)
    c.run(f"felix-uring consume {EVENTS} --group g --exec 'echo >> runs; sleep 0.02; cat; echo' | head -n 2")
    assert total(c, "dead_letters") == 0 and len((c.work / "runs").read_bytes()) < 60


def shared_pipe(c):
    fill(c, 0, WIDE)
    lines = [b"%d,%s" % (number, bytes([97 + number % 26]) * 6000) for number in range(600)]
    c.run(f"felix-uring publish {WIDE} --key-delimiter ,", b"\n".join(lines))
    printed = c.run(f"(for _ in 1 2 3; do felix-uring consume {WIDE} --group g & done; wait) | cat")
    assert sorted(printed.splitlines()) == sorted(lines)


def hung_command(c):
    fill(c, 3)
    job = f'read -r job; test $job != 2 || sleep {PATIENCE_S}; echo $job'
    # `run` returns only when `sleep` has closed its output too.
    printed = c.run(f"felix-uring consume {EVENTS} --group g --exec-timeout 1s --exec '{job}'", status=1)
    assert printed == b"1\n3\n" and total(c, "dead_letters") == 1


def dead_worker(c):
    """A command with a process group of its own ends with its worker, even one that ignores SIGTERM."""
    for ending, trap in (signal.SIGHUP, "-"), (signal.SIGKILL, '""'):
        fill(c, 1)
        job = f"trap {trap} TERM; sleep 1; echo began; sleep {PATIENCE_S // 2}; echo outlived"
        consume = f"felix-uring consume {EVENTS} --group g --exec-timeout 1h --exec '{job}'"
        worker = c.start(f"exec env --default-signal=HUP {consume}", start_new_session=True, bufsize=0)
        assert worker.stdout.readline() == b"began\n"
        os.killpg(worker.pid, ending)
        assert worker.stdout.read() == b"" and worker.wait(PATIENCE_S) == -ending


def bad_run(c):
    """The records behind a run of bad ones get their turn before the bad ones are retried."""
    bad = 20
    fill(c, bad + 5)
    job = f"read -r job; echo $job; test $job -gt {bad}"
    runs = c.run(f"felix-uring consume {EVENTS} --group g --exec '{job}'", status=1, says="slows down").split()
    assert runs[: bad + 1] == numbers(1, bad + 1).split(), runs
    assert len(runs) == 2 * bad + 5, runs
    until(lambda: total(c, "dead_letters") == bad, "the bad records are dead letters")


def redriven_lag(c):
    def listed():
        [group] = json.loads(c.run(f"felix-uring group list {EVENTS} --json"))["groups"]
        return group

    def reported():
        answer = admin(c.facts["nodes"][0], "/lag")
        # While the broker collects the rows, its answer is plain text.
        rows = json.loads(answer)["groups"] if answer.startswith(b"{") else []
        return [row["lag_records"] for row in rows if "/events" in row["shard"]]

    # More than the checkpoints that a trim can add to the lag.
    count = 10
    fill(c, count)
    c.run(f"felix-uring consume {EVENTS} --group g --failure-pause 0s --exec false", status=1)
    until(lambda: listed()["dead_letters"] == count, "all are dead letters")
    c.run(f"felix-uring group redrive {EVENTS} g --all --yes")
    assert total(c, "lag") >= count
    # The group is then no longer in memory.
    restart(c, lambda _: None)
    assert listed()["lag"] >= count and listed()["dead_letters"] == 0
    until(lambda: min(reported(), default=0) >= count, "the broker counts the redriven records")
    plan = json.loads(c.run(f"felix-uring trim {EVENTS} --all --dry-run --json"))
    assert any(f"{count} redriven records" in line for line in plan["warnings"]), plan
    assert c.run(f"felix-uring consume {EVENTS} --group g") == numbers(1, count)
    assert listed()["lag"] < count


def dead_letters(c):
    def group(command, flags="", **expected):
        return c.run(f"felix-uring group {command} {WIDE} g {flags}", **expected)

    def listed():
        return [json.loads(line) for line in group("dead-letters", "--json").splitlines()]

    fill(c, 0)
    fill(c, 20, WIDE)
    c.run(f"felix-uring consume {WIDE} --group g --failure-pause 0s --exec 'grep -qv 1.'", status=1)
    letters = listed()
    assert sorted(int(letter["payload"]) for letter in letters) == list(range(10, 20))
    assert json.loads(c.run(f"felix-uring group list {WIDE} --json"))["groups"][0]["dead_letters"] == 10
    gauge = re.compile(rb"^felix_group_dead_letter_records\S* (\d+)", re.MULTILINE)
    until(lambda: sum(map(int, gauge.findall(admin(c.facts["nodes"][0], "/metrics")))) == 10, "the gauge")

    discarded, redriven, *rest = letters
    group("discard", "--offset {offset} --yes".format_map(discarded), status=2, says="needs --shard")
    group("discard", "--shard {shard} --offset {offset} --yes".format_map(discarded))
    group("redrive", "--shard {shard} --offset {offset} --yes".format_map(discarded), status=1, says="no dead letter")
    group("redrive", "--shard {shard} --offset {offset} --yes".format_map(redriven))
    group("discard", "--all --dry-run")
    assert listed() == rest
    group("redrive", "--all --yes")
    again = c.run(f"felix-uring consume {WIDE} --group g").decode().split()
    assert sorted(again) == sorted(letter["payload"] for letter in [redriven, *rest]) and not listed()
    c.run(f"felix-uring group dead-letters {WIDE} misspelt", status=1, says="has no group")

    fill(c, 3)
    c.run(f"felix-uring consume {EVENTS} --group g --failure-pause 0s --exec false", status=1)
    second = json.loads(c.run(f"felix-uring group dead-letters {EVENTS} g --json").splitlines()[1])["offset"]
    c.run(f"felix-uring trim {EVENTS} --before {second} --yes")
    c.run(f"felix-uring group redrive {EVENTS} g --all --yes", status=1, says="2 of 3 dead letters are done")
    assert b"(trimmed)" in c.run(f"felix-uring group dead-letters {EVENTS} g")


def first_process(c):
    """As in a container without an init."""
    fill(c, 3)
    isolate = f"unshare --pid --kill-child --mount-proc {'--map-root-user' if os.getuid() else ''}"
    worker = c.start(f"exec {isolate} felix-uring consume {EVENTS} --group g --follow --exec '(sleep 0.1 &); cat'")
    assert worker.stdout.read(3) == b"123"

    def children(pid):
        return [child for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()]

    [first] = children(worker.pid)
    until(lambda: not children(first), "the orphans are reaped")
    os.kill(int(first), signal.SIGTERM)
    assert worker.wait(PATIENCE_S) == 128 + signal.SIGTERM


def idle_workers(c):
    def requests():
        counts = re.findall(rb"^felix_group_requests_total\S* (\d+)", admin(c.facts["nodes"][0], "/metrics"), re.MULTILINE)
        return sum(map(int, counts))

    # Soon after the second trim, the shards append a copy of the first publisher's state, which wakes the worker.
    fill(c, 2000, WIDE)
    fill(c, 1, WIDE)
    end = total(c, "end", WIDE)
    before = requests()
    began = time.monotonic()
    worker = c.start(f"exec felix-uring consume {WIDE} --group g --follow", bufsize=0)
    assert worker.stdout.readline() == b"1\n"
    time.sleep(4)
    c.run(f"echo 2 | felix-uring publish {WIDE}")
    assert worker.stdout.readline() == b"2\n"
    made = requests() - before
    expired_waits = SHARDS * int((time.monotonic() - began) / IDLE_WAIT_S)
    appended = total(c, "end", WIDE) - end
    # The worker checks each shard at its start, and again only after an append or an expired wait. A check is a describe,
    # perhaps a poll, and a wait. The two records take a few more requests.
    checks = SHARDS + appended + expired_waits
    assert made <= 3 * checks + 20, (made, appended, expired_waits)
    stop(worker)


def many_groups(c):
    """More than the 4,096 that a core keeps in memory."""
    fill(c, 1, WIDE)
    for run in range(4096 // SHARDS + 2):
        assert c.run(f"felix-uring consume {WIDE} --group run-{run} --timeout 20s") == b"1\n"
    assert c.run(f"felix-uring consume {WIDE} --group run-0 --timeout 20s") == b""


def interrupted_job(c):
    fill(c, 1)
    consume = f"exec felix-uring consume {EVENTS} --group g --exec"
    worker = c.start(f"{consume} 'echo; exec sleep {PATIENCE_S}'", start_new_session=True)
    worker.stdout.readline()
    os.killpg(worker.pid, signal.SIGTERM)
    assert worker.wait(PATIENCE_S) == -signal.SIGTERM
    assert c.run(f"{consume} 'echo $FELIX_RECORD_ATTEMPT'") == b"1\n"


def trimmed_group(c):
    fill(c, 3)
    c.run(f"felix-uring trim {EVENTS} --all --yes; echo 4 | felix-uring publish {EVENTS}")
    assert c.run(f"felix-uring consume {EVENTS} --group g", says="were trimmed") == b"4\n"


def wide_group(c):
    fill(c, 1000, WIDE)
    member = c.start(f"exec felix-uring consume {WIDE} --group g --follow")
    c.run(publish_keyed(WIDE), numbers(1001, 2000))
    assert sorted(int(member.stdout.readline()) for _ in range(2000)) == list(range(1, 2001))
    stop(member)


def unread_shards(c):
    fill(c, 1000, WIDE)
    c.run(f"felix-uring group delete {WIDE} g --yes; felix-uring consume {WIDE} --group g --shard 0")
    # The lag can still grow: a few seconds after a trim, each shard appends a checkpoint, which takes an offset.
    least = total(c, "lag", WIDE)
    [group] = json.loads(c.run(f"felix-uring group list {WIDE} --json"))["groups"]
    assert (group["group"], group["shards"]) == ("g", 1), group
    assert 0 < least <= group["lag"] <= total(c, "lag", WIDE), (least, group)


def backlog(c):
    fill(c, 0, WIDE)
    lines = [b"%d,%s\n" % (number % 24, b"x" * 1_000_000) for number in range(48)]
    c.run(f"felix-uring publish {WIDE} --key-delimiter ,", b"".join(lines))
    reader = c.start(f"exec felix-uring consume {WIDE} --follow --until latest")
    for line in reader.stdout:
        lines.remove(line)
        time.sleep(0.05)
    assert reader.wait(PATIENCE_S) == 0 and not lines


def copies(c):
    fill(c, 1000, WIDE)
    for odd in b"", b"\xff\x00\n", "\n\x7f\u2028\U000e0001\U0001f600\\".encode(), b"\x01" * (2 << 20):
        c.run(f"cat > odd; felix-uring publish {WIDE} --file odd", odd)
    dump = c.run(f"felix-uring consume {WIDE} --json")
    fill(c, 0, WIDE)
    c.run(f"felix-uring publish {WIDE} --from-json", dump)
    place = re.compile(rb'"offset":\d+,"time":"[^"]*"')
    assert place.sub(b"", c.run(f"felix-uring consume {WIDE} --json")) == place.sub(b"", dump)
    good = b'{"shard":7,"payload":"a"}\n'
    for bad in b"text", b"{}", b'{"payload_base64":"*"}':
        report = c.run(f"felix-uring publish {EVENTS} --from-json --json", good + bad + b"\n" + good, 1, "line 2 is not")
        assert json.loads(report)["published"] == 1


def wrong_clock(c):
    fill(c, 3)
    # `faketime` fails if a killed process with the same pid has left its shared memory behind; its library does not.
    library = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))
    ahead = f"LD_PRELOAD={library} FAKETIME=+2h FAKETIME_DONT_FAKE_MONOTONIC=1"
    assert c.run(f"{ahead} felix-uring consume {EVENTS} --until 1h") == b""
    assert c.run(f"{ahead} felix-uring consume {EVENTS} --until 0s") == numbers(1, 3)


def write_token(c, life_s):
    now = int(time.time())
    claims = {"iss": "felix-auth", "aud": "felix-broker", "tid": "t1", "sub": "shell", "iat": now - 2 * LEEWAY_S}
    claims |= {"exp": now - LEEWAY_S + life_s, "perms": ["stream.publish:*", "stream.subscribe:*"]}
    (c.work / "token").write_text(jwt.encode(claims, Path(c.facts["signing_key"]).read_text(), "EdDSA") + "\n")


def token_file(c):
    fill(c, 0)
    life_s = 8
    write_token(c, life_s)
    publisher, *readers = (
        c.start(f"exec felix-uring {command} {EVENTS} --token-file token", bufsize=0)
        for command in ("publish", "consume --follow", "consume --follow --group g")
    )

    def relay(line):
        publisher.stdin.write(line)
        assert [reader.stdout.readline() for reader in readers] == [line, line]

    relay(b"first token\n")
    (c.work / "token").write_text("")
    time.sleep(life_s + 2)
    write_token(c, 3600)
    relay(b"second token\n")
    publisher.communicate(timeout=PATIENCE_S)
    assert publisher.returncode == 0
    for reader in readers:
        stop(reader)
    c.run(f"felix-uring consume {EVENTS} --token-file absent", status=2, says="absent")


def admin(node, path):
    try:
        return urllib.request.urlopen(f"http://{node['admin']}{path}", timeout=PATIENCE_S).read()
    except OSError:
        return b""


def forgotten_publisher(c):
    def for_each_shard(payload):
        return b"".join(b'{"shard":%d,"payload":"%s"}\n' % (shard, payload) for shard in range(SHARDS))

    fill(c, 0, WIDE)
    quiet = c.start(f"exec felix-uring publish {WIDE} --from-json", bufsize=0)
    quiet.stdin.write(for_each_shard(b"quiet"))
    c.run(f"felix-uring consume {WIDE} --follow --count {SHARDS}")
    node = c.facts["nodes"][0]
    while not re.search(rb"^felix_producers_forgotten_total\S* [1-9]", admin(node, "/metrics"), re.MULTILINE):
        c.run(f"felix-uring publish {WIDE} --from-json", for_each_shard(b"other"))
    errors = quiet.communicate(for_each_shard(b"quiet"), timeout=PATIENCE_S)[1]
    assert quiet.returncode == 0 and not errors, errors
    assert c.run(f"felix-uring consume {WIDE}").count(b"quiet") == 2 * SHARDS


def start_broker(c, node):
    node["process"] = subprocess.Popen(node["command"], cwd=c.work, env=c.env, stderr=subprocess.DEVNULL)
    c.children.append(node["process"])


def wait_ready(c):
    until(lambda: all(admin(node, "/ready") for node in c.facts["nodes"]), "the brokers are ready")


def path_of(c, node, flag):
    return c.work / node["command"][node["command"].index(flag) + 1]


def take_over_brokers(c):
    """Starts the brokers afresh with fixed leaders, and without `cluster up`, which stops all if one ends."""
    for node in c.facts["nodes"]:
        node["command"] = Path(f"/proc/{node['pid']}/cmdline").read_text().split("\0")[:-1]
    c.process.terminate()
    c.process.wait(PATIENCE_S)
    with open(path_of(c, c.facts["nodes"][0], "--catalog"), "a") as catalog:
        for name, shard in [(EVENTS, 0), (CACHE, 0), *((WIDE, shard) for shard in range(SHARDS))]:
            fields = dict(zip(["kind", "tenant", "namespace", "name"], name.split("/")), shard=shard, leader="node-1")
            print("\n[[assignment]]", *(f"{key} = {value!r}" for key, value in fields.items()), sep="\n", file=catalog)
    for node in c.facts["nodes"]:
        shutil.rmtree(path_of(c, node, "--data-dir"))
        start_broker(c, node)
    wait_ready(c)


def restart(c, meanwhile):
    """Stops the first broker, and calls `meanwhile` with its data directory."""
    node = c.facts["nodes"][0]
    node["process"].terminate()
    node["process"].wait(PATIENCE_S)
    meanwhile(path_of(c, node, "--data-dir"))
    start_broker(c, node)
    wait_ready(c)


def lost_records(c):
    """An older copy of its data makes the broker what a new leader with a shorter log is."""
    fill(c, 1)
    early, late = (c.start(f"exec felix-uring consume {EVENTS} --follow") for _ in range(2))
    assert early.stdout.readline() == late.stdout.readline() == b"1\n"
    restart(c, lambda data: c.run(f'cp -a "{data}" older'))
    publisher = c.start(f"exec felix-uring publish {EVENTS}", bufsize=0)
    publisher.stdin.write(numbers(2, 3))
    assert early.stdout.read(4) == late.stdout.read(4) == numbers(2, 3)
    # One reader finds the log shorter, and the other finds it refilled.
    late.send_signal(signal.SIGSTOP)
    try:
        restart(c, lambda data: c.run(f'rm -r "{data}"; mv older "{data}"'))
        wait_readable(early.stderr)
        c.run(f"felix-uring publish {EVENTS}", numbers(4, 9))
    finally:
        late.send_signal(signal.SIGCONT)
    for reader in late, early:
        assert all(int(reader.stdout.readline()) == number for number in range(4, 10))
        assert b"has lost its last records" in reader.stderr.readline()
        stop(reader)
    errors = publisher.communicate(b"more\n", timeout=PATIENCE_S)[1]
    assert publisher.returncode == 1 and b"a failover can lose them" in errors, errors


def outage(c):
    def ask(_):
        # Which broker is asked last, the stopped or the living one, depends on the timeout.
        requests = f"cache get {CACHE} key", f"group describe {EVENTS} g"
        asking = [c.start(f"felix-uring {request} --timeout {limit}s") for request in requests for limit in (1, 4, 7)]
        assert [process.wait(PATIENCE_S) for process in asking] == [3] * len(asking)

    restart(c, ask)


PARTS = [dying_readers, stalled_reader, counts, commands, long_job, trimmed_group, wide_group, unread_shards, token_file]
PARTS += [interrupted_job, wrong_clock, lost_records, outage, backlog, copies, forgotten_publisher]
PARTS += [closed_output, shared_pipe, hung_command, dead_letters, first_process, idle_workers, many_groups]
PARTS += [dead_worker, bad_run, redriven_lag, killed_into_a_file]

if __name__ == "__main__":
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("timed out"))
    with local(sys.argv[1]) as cluster:
        cluster.up(
            f"--nodes 2 --shards {SHARDS} -- --client-streams {STREAMS} --group-max-attempts 2 "
            f"--group-visibility-timeout-ms {CLAIM_S * 1000} --segment-bytes 12MiB --prewritten-segments 1"
        )
        take_over_brokers(cluster)
        for part in [globals()[name] for name in sys.argv[2:]] or PARTS:
            signal.alarm(2 * PATIENCE_S)
            part(cluster)
            print("ok:", part.__name__, flush=True)
