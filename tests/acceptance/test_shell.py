"""The commands of docs/shell.md: its examples, odd input, the published client, and a killed leader."""

import base64
import json
import os
import pty
import re
import time

import pytest
from harness import PATIENCE_S, ROOT, assert_same, memory_mib, publish_keyed

EVENTS, SHARDED = "stream/t1/default/events", "stream/t1/default/sharded"
LONGEST = 11 << 20


def start(cluster, fails_over=False):
    cluster.up(3, "etcd", shards=6, fails_over=fails_over)


shared = pytest.mark.shares_cluster(set_up=start)


def empty_events(cluster):
    cluster.run(f"felix-uring trim {EVENTS} --all --yes")


def records(cluster, arguments):
    return [json.loads(line) for line in cluster.run(f"felix-uring consume {arguments} --json").splitlines()]


@pytest.mark.needs("jq")
@pytest.mark.takes(80)
def test_examples(cluster):
    start(cluster)
    examples = re.findall(r"^\$ (.*)\n((?:[^$`].*\n)*)", (ROOT / "docs/shell.md").read_text(), re.MULTILINE)
    assert len(examples) > 10
    for command, expected in examples:
        printed = cluster.run(command).decode()
        assert printed == expected, (command, printed)


@shared
def test_odd_input(cluster):
    empty_events(cluster)
    odd = b"\xef\xbb\xbfa\r\n\n\x00\xff\x1b[2J\nlast"
    cluster.run(f"felix-uring publish {EVENTS}", odd)
    assert cluster.run(f"felix-uring consume {EVENTS}") == odd + b"\n"
    ours, theirs = pty.openpty()
    assert cluster.start(f"felix-uring consume {EVENTS}", stdout=theirs).wait(PATIENCE_S) == 0
    assert rb"\u0000\xff\u001b[2J" in os.read(ours, 1000)
    cluster.run(f"cat > odd; felix-uring publish {EVENTS} --file odd", odd)
    assert base64.b64decode(records(cluster, f"{EVENTS} --last 1")[0]["payload_base64"]) == odd
    long = b"x" * LONGEST + b"\n"
    report = cluster.run(f"felix-uring publish {EVENTS} --json", long + b"y" + long + b"z\n", 1, "line 2 is longer")
    assert json.loads(report) == {"published": 1, "unknown": [], "not_published": [], "stopped_at": 2}
    assert_same(cluster.run(f"felix-uring consume {EVENTS} --last 1"), long)
    assert cluster.run(f"felix-uring consume {EVENTS} --follow 2> errors | head -c 1; cat errors") == odd[:1]


@shared
def test_positions(cluster):
    empty_events(cluster)
    cluster.run(f"for it in a b c; do echo $it | felix-uring publish {EVENTS}; done")
    when = records(cluster, EVENTS)[1]["time"]
    assert cluster.run(f"felix-uring consume {EVENTS} --until {when}") == b"a\n"
    cluster.run(f"felix-uring group seek {EVENTS} g --to {when} --yes")
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == b"b\nc\n"
    cluster.run(f"felix-uring trim {EVENTS} --all", status=2, says="add --yes")
    cluster.run(f"felix-uring group seek {EVENTS} g --to earliest --yes")
    cluster.run(f"felix-uring trim {EVENTS} --before {when} --yes")
    assert cluster.run(f"felix-uring consume {EVENTS} --group g") == b"b\nc\n"
    assert cluster.run(f"felix-uring consume {EVENTS} --from 0", status=1, says="has deleted") == b""
    assert cluster.run(f"felix-uring consume {EVENTS} --from {when}") == b"b\nc\n"
    assert cluster.run(f"felix-uring consume {EVENTS} --last 1") == b"c\n"
    soon = time.strftime("%FT%TZ", time.gmtime(time.time() + 2))
    assert cluster.run(f"felix-uring consume {EVENTS} --follow --until {soon}") == b"b\nc\n"


@shared
def test_many_shards(cluster):
    wide = "stream/t1/default/wide"
    cluster.run(f"felix-uring cluster create {wide} --shards 100 --routing jump_hash --yes --wait")
    cluster.run(f"seq 2000 | {publish_keyed(wide)}")
    for flags in ("", "--group g"):
        assert sorted(map(int, cluster.run(f"felix-uring consume {wide} {flags}").split())) == list(range(1, 2001))
    cluster.run(f"felix-uring trim {wide} --shard 0 --all --yes")
    cluster.run(f"felix-uring consume {wide} --follow > /dev/full", status=1, says="No space")


@shared
def test_mistakes(cluster):
    empty_events(cluster)
    cluster.run(f"felix-uring group seek {EVENTS} g --to latest --yes; felix-uring group delete {EVENTS} g --yes")
    cluster.run(f"felix-uring group describe {EVENTS} misspelt", status=1, says="has no group")
    assert json.loads(cluster.run(f"felix-uring group list {EVENTS} --json")) == {"groups": []}
    cluster.run(f"felix-uring consume {EVENTS}x", status=2, says="there is no")
    cluster.run(f"felix-uring trim {SHARDED} --before 1 --yes", status=2, says="--shard")
    cluster.run(f"felix-uring trim {EVENTS} --before 20260304 --yes", status=2, says="ends at offset")
    cluster.run(f"felix-uring consume {EVENTS} --server-name other", status=4, says="--server-name")
    cluster.run("felix-uring cache get cache/t1/default/primary greeting", status=1, says="has no key")
    reader = f'felix-uring token --tenant t1 --key-file "{cluster.signing_key}" --perm "stream.subscribe:*"'
    cluster.run(f"felix-uring publish {EVENTS} --token $({reader})", b"a\nb\n", 4, "are not published: 1-2")


@shared
def test_published_client(cluster):
    empty_events(cluster)
    keys = [f"k{number}" for number in range(30)]
    cluster.run(f"felix-uring publish {SHARDED} --key-delimiter ,", "".join(f"{key},shell\n" for key in keys).encode())
    cluster.run(f"seq 1000 | felix-uring publish {EVENTS}")
    with cluster.brokers[0].connect() as client:
        for key in keys:
            client.publish("t1", "default", "sharded", f"{key},python".encode(), key=key.encode())
        with client.subscribe("t1", "default", "events", start="earliest") as events:
            assert [int(events.next_event(timeout=PATIENCE_S).payload) for _ in range(1000)] == list(range(1, 1001))
    shards = {it["payload"]: it["shard"] for it in records(cluster, SHARDED)}
    assert all(shards[f"{key},shell"] == shards[f"{key},python"] for key in keys) and len(set(shards.values())) > 3


@pytest.mark.takes(20)
def test_killed_leader(cluster, sizes):
    start(cluster, fails_over=True)
    lines = b"".join(b"%099d\n" % number for number in range(sizes.get("lines", 1_000_000)))
    leader = cluster.replaceable_leader(f"{EVENTS}/0")
    follower = cluster.start(f"exec felix-uring consume {EVENTS} --follow")
    publisher = cluster.start(f"exec felix-uring publish {EVENTS}")
    publisher.stdin.write(lines[: len(lines) // 2])
    seen = follower.stdout.read(100)
    leader.kill()
    publisher.stdin.write(lines[len(lines) // 2 :])
    publisher.stdin.flush()
    assert_same(seen + follower.stdout.read(len(lines) - 100), lines)
    peaks = [int(memory_mib(process.pid, "VmHWM")) for process in (publisher, follower)]
    print(publisher.communicate(timeout=PATIENCE_S)[0].decode().strip(), "MiB:", peaks)
    assert publisher.returncode == 0 and max(peaks) <= 64
    follower.terminate()
    assert_same(cluster.run(f"felix-uring consume {EVENTS}"), lines)


def test_lost_cluster(cluster):
    start(cluster, fails_over=True)
    publisher = cluster.start(f"exec felix-uring publish {EVENTS} --timeout 5s --json")
    follower = cluster.start(f"exec felix-uring consume {EVENTS} --follow")
    os.write(publisher.stdin.fileno(), b"stored\n")
    assert follower.stdout.readline() == b"stored\n"
    for broker in cluster.brokers:
        broker.kill()
    report = json.loads(publisher.communicate(b"a\nb\n", timeout=PATIENCE_S)[0])
    assert publisher.returncode == 3 and report["published"] <= 1, report
    assert (report["unknown"] + report["not_published"])[-1][1] == 3, report
    assert all(first > 1 for first, _ in report["not_published"]), report
