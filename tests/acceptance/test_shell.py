#!/usr/bin/env python3
"""The commands of docs/shell.md: its examples, odd input, the published client, and a killed leader.

tests/acceptance/shell.py DIRECTORY_OF_THE_PROGRAMS [LINES]
"""

import base64
import json
import os
import pty
import re
import signal
import sys
import time
from pathlib import Path

from local import PATIENCE_S, ROOT, local, publish_keyed

EVENTS, SHARDED = "stream/t1/default/events", "stream/t1/default/sharded"
LINES = int(sys.argv[2]) if sys.argv[2:] else 1_000_000
LONGEST = 11 << 20


def records(c, arguments):
    return [json.loads(line) for line in c.run(f"felix-uring consume {arguments} --json").splitlines()]


def manual(c):
    examples = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", (ROOT / "docs/shell.md").read_text(), re.MULTILINE)
    assert len(examples) > 10
    for command, expected in examples:
        printed = c.run(command).decode()
        assert printed == expected, (command, printed)


def odd_input(c):
    odd = b"\xef\xbb\xbfa\r\n\n\x00\xff\x1b[2J\nlast"
    c.run(f"felix-uring publish {EVENTS}", odd)
    assert c.run(f"felix-uring consume {EVENTS}") == odd + b"\n"
    ours, theirs = pty.openpty()
    assert c.start(f"felix-uring consume {EVENTS}", stdout=theirs).wait(PATIENCE_S) == 0
    assert rb"\u0000\xff\u001b[2J" in os.read(ours, 1000)
    c.run(f"cat > odd; felix-uring publish {EVENTS} --file odd", odd)
    assert base64.b64decode(records(c, f"{EVENTS} --last 1")[0]["payload_base64"]) == odd
    long = b"x" * LONGEST + b"\n"
    report = c.run(f"felix-uring publish {EVENTS} --json", long + b"y" + long + b"z\n", 1, "line 2 is longer")
    assert json.loads(report) == {"published": 1, "unknown": [], "not_published": [], "stopped_at": 2}
    assert c.run(f"felix-uring consume {EVENTS} --last 1") == long
    assert c.run(f"felix-uring consume {EVENTS} --follow 2> errors | head -c 1; cat errors") == odd[:1]


def positions(c):
    c.run(f"for it in a b c; do echo $it | felix-uring publish {EVENTS}; done")
    when = records(c, EVENTS)[1]["time"]
    assert c.run(f"felix-uring consume {EVENTS} --until {when}") == b"a\n"
    c.run(f"felix-uring group seek {EVENTS} g --to {when} --yes")
    assert c.run(f"felix-uring consume {EVENTS} --group g") == b"b\nc\n"
    c.run(f"felix-uring trim {EVENTS} --all", status=2, says="add --yes")
    c.run(f"felix-uring group seek {EVENTS} g --to earliest --yes")
    c.run(f"felix-uring trim {EVENTS} --before {when} --yes")
    assert c.run(f"felix-uring consume {EVENTS} --group g") == b"b\nc\n"
    assert c.run(f"felix-uring consume {EVENTS} --from 0", status=1, says="has deleted") == b""
    assert c.run(f"felix-uring consume {EVENTS} --from {when}") == b"b\nc\n"
    assert c.run(f"felix-uring consume {EVENTS} --last 1") == b"c\n"
    soon = time.strftime("%FT%TZ", time.gmtime(time.time() + 2))
    assert c.run(f"felix-uring consume {EVENTS} --follow --until {soon}") == b"b\nc\n"


def many_shards(c):
    wide = "stream/t1/default/wide"
    c.run(f"felix-uring cluster create {wide} --shards 100 --routing jump_hash --yes --wait")
    c.run(f"seq 2000 | {publish_keyed(wide)}")
    for flags in ("", "--group g"):
        assert sorted(map(int, c.run(f"felix-uring consume {wide} {flags}").split())) == list(range(1, 2001))
    c.run(f"felix-uring trim {wide} --shard 0 --all --yes")
    c.run(f"felix-uring consume {wide} --follow > /dev/full", status=1, says="No space")


def mistakes(c):
    c.run(f"felix-uring group delete {EVENTS} g --yes")
    c.run(f"felix-uring group describe {EVENTS} misspelt", status=1, says="has no group")
    assert json.loads(c.run(f"felix-uring group list {EVENTS} --json")) == {"groups": []}
    c.run(f"felix-uring consume {EVENTS}x", status=2, says="there is no")
    c.run(f"felix-uring trim {SHARDED} --before 1 --yes", status=2, says="--shard")
    c.run(f"felix-uring trim {EVENTS} --before 20260304 --yes", status=2, says="ends at offset")
    c.run(f"felix-uring consume {EVENTS} --server-name other", status=4, says="--server-name")
    c.run("felix-uring cache get cache/t1/default/primary greeting", status=1, says="has no key")
    reader = f'felix-uring token --tenant t1 --key-file "{c.facts["signing_key"]}" --perm "stream.subscribe:*"'
    c.run(f"felix-uring publish {EVENTS} --token $({reader})", b"a\nb\n", 4, "are not published: 1-2")


def published_client(c):
    keys = [f"k{number}" for number in range(30)]
    c.run(f"felix-uring publish {SHARDED} --key-delimiter ,", "".join(f"{key},shell\n" for key in keys).encode())
    c.run(f"seq 1000 | felix-uring publish {EVENTS}")
    with c.client() as client:
        for key in keys:
            client.publish("t1", "default", "sharded", f"{key},python".encode(), key=key.encode())
        with client.subscribe("t1", "default", "events", start="earliest") as events:
            assert [int(events.next_event(timeout=PATIENCE_S).payload) for _ in range(1000)] == list(range(1, 1001))
    shards = {it["payload"]: it["shard"] for it in records(c, SHARDED)}
    assert all(shards[f"{key},shell"] == shards[f"{key},python"] for key in keys) and len(set(shards.values())) > 3


def peak_mib(process):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) >> 10


def killed_leader(c):
    lines = b"".join(b"%099d\n" % number for number in range(LINES))
    leader = c.replaceable_leader(f"{EVENTS}/0")
    follower = c.start(f"exec felix-uring consume {EVENTS} --follow")
    publisher = c.start(f"exec felix-uring publish {EVENTS}")
    publisher.stdin.write(lines[: len(lines) // 2])
    seen = follower.stdout.read(100)
    os.kill(leader["pid"], signal.SIGKILL)
    c.facts["nodes"].remove(leader)
    publisher.stdin.write(lines[len(lines) // 2 :])
    publisher.stdin.flush()
    assert seen + follower.stdout.read(len(lines) - 100) == lines
    peaks = peak_mib(publisher), peak_mib(follower)
    print(publisher.communicate(timeout=PATIENCE_S)[0].decode().strip(), "MiB:", peaks)
    assert publisher.returncode == 0 and max(peaks) <= 64
    follower.terminate()
    assert c.run(f"felix-uring consume {EVENTS}") == lines


def lost_cluster(c):
    publisher = c.start(f"exec felix-uring publish {EVENTS} --timeout 5s --json")
    follower = c.start(f"exec felix-uring consume {EVENTS} --follow")
    os.write(publisher.stdin.fileno(), b"stored\n")
    assert follower.stdout.readline() == b"stored\n"
    for node in c.facts["nodes"]:
        os.kill(node["pid"], signal.SIGKILL)
    report = json.loads(publisher.communicate(b"a\nb\n", timeout=PATIENCE_S)[0])
    assert publisher.returncode == 3 and report["published"] <= 1, report
    assert (report["unknown"] + report["not_published"])[-1][1] == 3, report
    assert all(first > 1 for first, _ in report["not_published"]), report


if __name__ == "__main__":
    signal.signal(signal.SIGALRM, lambda *_: sys.exit("timed out"))
    with local(sys.argv[1]) as cluster:
        cluster.up("--nodes 3 --shards 6 --catalog etcd")
        parts = manual, odd_input, positions, many_shards, mistakes, published_client, killed_leader, lost_cluster
        for part in parts:
            signal.alarm(2 * PATIENCE_S)
            cluster.run(f"felix-uring trim {EVENTS} --all --yes")
            part(cluster)
            print("ok:", part.__name__, flush=True)
