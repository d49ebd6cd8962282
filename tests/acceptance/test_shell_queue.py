"""Runs `consume --group` on streams with queue settings."""

import pytest
from harness import PATIENCE_S, publish_keyed, until

ORDERED = "--group-order shard"


def start(cluster):
    cluster.up(1, "etcd")


pytestmark = pytest.mark.shares_cluster(set_up=start)


def create(cluster, name, flags, count):
    """Returns the stream, which holds the numbers from 1 to `count`."""
    stream = f"stream/t1/default/{name}"
    cluster.run(f"felix-uring cluster create {stream} {flags} --yes --wait")
    cluster.run(f"seq {count} | {publish_keyed(stream)}")
    return stream


def test_printing(cluster):
    """A member goes on after its own batch, and gives the rest of one back without a warning."""
    stream = create(cluster, "printing", ORDERED, 3000)
    consume = f"felix-uring consume {stream} --group g"
    printed = cluster.run(f"{consume} 2> errors | head -n 500; {consume} 2>> errors")
    assert printed.split() == [b"%d" % number for number in range(1, 3001)]
    assert not (errors := (cluster.work / "errors").read_text()), errors


def test_several_members(cluster):
    """No two jobs of a shard overlap, every tenth fails once, and no member leaves before all are done."""
    stream = create(cluster, "members", f"--shards 3 {ORDERED} --group-retry-delays 50ms", 90)
    job = """
        mkdir running-$FELIX_RECORD_SHARD || touch overlap
        sleep 0.02
        rmdir running-$FELIX_RECORD_SHARD
        [ $((FELIX_RECORD_OFFSET % 10)) != 3 ] || [ $FELIX_RECORD_ATTEMPT = 2 ] || exit 1
        echo $FELIX_RECORD_OFFSET >> done-$FELIX_RECORD_SHARD
    """
    command = f"felix-uring consume {stream} --group g --exec '{job}' || true; cat done-* | wc -l"
    members = [cluster.start(command) for _ in range(4)]
    done_at_exits = [int(member.communicate(timeout=PATIENCE_S)[0]) for member in members]
    assert done_at_exits == [90] * 4, done_at_exits
    assert not (cluster.work / "overlap").exists()
    for shard in range(3):
        offsets = [int(line) for line in (cluster.work / f"done-{shard}").read_text().split()]
        assert offsets == sorted(set(offsets)), offsets


@pytest.mark.takes(10)
def test_open_breaker(cluster):
    """The circuit breaker tries no record behind a failed one."""
    stream = create(cluster, "breaker", f"--shards 4 {ORDERED} --group-max-attempts 1000", 40)
    job = "echo $FELIX_RECORD_SHARD $FELIX_RECORD_OFFSET >> tried; [ -e fixed ]"
    member = cluster.start(f"exec felix-uring consume {stream} --group g --follow --exec '{job}'")
    while b"slows down" not in (line := member.stderr.readline()):
        assert line, "the member has ended"
    tried = cluster.work / "tried"
    until(lambda: len(set(tried.read_text().splitlines())) >= 4, "every shard is tried")
    assert sorted(set(tried.read_text().splitlines())) == [f"{shard} 0" for shard in range(4)]
    (cluster.work / "fixed").touch()
    until(lambda: cluster.group_total(stream, "g", "lag") == 0, "every job is done")
    assert cluster.group_total(stream, "g", "dead_letters") == 0


def test_delays(cluster):
    """A member uses the delays that the stream has got since it started, and does not wait for a dead letter."""
    stream = create(cluster, "delays", "--group-max-attempts 3", 1)
    change = f"felix-uring cluster set {stream} --group-retry-delays 0s,3s,1h --yes --wait >&2"
    job = f"[ $FELIX_RECORD_ATTEMPT != 1 ] || {change}; date +%s.%N; false"
    times = cluster.run(f"felix-uring consume {stream} --group g --exec '{job}'", status=1).split()
    # The default delay would be 1 s.
    assert len(times) == 3 and float(times[2]) - float(times[1]) >= 3, times
