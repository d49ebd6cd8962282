"""Runs the Python examples of docs/clients.md and docs/python.md, and the worker of docs/groups.md, in the situations
for which the pages give them.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import textwrap
import time
import uuid

import pytest
from brokers import CLIENT_PORT
from harness import (
    PATIENCE_S,
    ROOT,
    is_readable,
    next_line,
    publish_keyed,
    table,
    until,
)

EVENTS, WIDE = "stream/t1/default/events", "stream/t1/default/sharded"
SHARDS = 6
PREAMBLE = """\
import asyncio
import queue_example
from examples import *
EVENTS, WIDE, JOBS, CACHE = (("t1", "default", name) for name in ("events", "sharded", "jobs", "primary"))
def show(record):
    print(bytes(record.payload).decode())
def work(scope):
    queue_example.JOBS, queue_example.GROUP = scope, "g"
    queue_example.handle = lambda shard, job: show(job)
    queue_example.work()
if __name__ == "__main__":
"""


def python_blocks(page):
    return re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / "docs" / page).read_text())


@pytest.fixture(autouse=True)
def examples(cluster):
    first, *others = python_blocks("clients.md") + python_blocks("python.md")
    (cluster.work / "first_example.py").write_text(first)
    (cluster.work / "examples.py").write_text("\n".join(others))
    (cluster.work / "queue_example.py").write_text(python_blocks("groups.md")[0])


@contextlib.contextmanager
def program(cluster, body, stderr=None):
    """Runs `body` as a main program that has imported the examples."""
    path = cluster.work / f"program_{uuid.uuid4().hex}.py"
    path.write_text(PREAMBLE + textwrap.indent(textwrap.dedent(body), "    "))
    # A session of its own, so that the processes of a pool end with it.
    command = f'exec "{sys.executable}" -u {path.name}'
    process = cluster.start(command, stderr=stderr, bufsize=0, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def read_lines(process, count):
    return [next_line(process) for _ in range(count)]


def skip_to(process, text):
    """Reads up to a line that contains `text`."""
    deadline = time.monotonic() + PATIENCE_S
    while text not in (line := next_line(process)):
        assert time.monotonic() < deadline, f"the program still prints: {line}"


def publish(cluster, stream, first, count):
    """Publishes numbers, each of which is its own key, and returns them."""
    numbers = [str(number) for number in range(first, first + count)]
    cluster.run(publish_keyed(stream), "\n".join(numbers).encode())
    return numbers


def chain_redirects(cluster, stream):
    """Starts five brokers with a stream whose leader is one redirect too far from the first.

    Each broker's catalog names the next broker as the leader. To a client, that looks like a leader that changes
    again and again during one call.
    """
    cluster.prepare(5, "file")
    brokers = cluster.brokers
    for broker, leader in zip(brokers, [*brokers[1:], brokers[-1]], strict=True):
        broker.catalog = cluster.work / f"catalog-of-{broker.node}.toml"
        assignment = table("assignment", stream, kind="stream", leader=leader.node)
        cluster.write_catalog([table("stream", stream), assignment], broker.catalog)
    cluster.start_brokers()


def restart_at_new_address(cluster, tables):
    """Moves the clients' entry broker to another client port, as the replacement of its container would."""
    broker = cluster.brokers[0]
    broker.stop()
    broker.client = f"{broker.ip}:{CLIENT_PORT + 10}"
    cluster.write_catalog(tables)
    broker.start()
    broker.wait_until("ready")
    # Commands get the new address. Programs that are running keep the old one among their three.
    cluster.env |= cluster.client_variables()


@pytest.mark.parametrize("nodes", [1, 3])
def test_first_publish_and_subscribe(cluster, nodes):
    cluster.up(nodes)
    assert b"hello" in cluster.run(f'FELIX_CLUSTER=up.json "{sys.executable}" first_example.py')


def test_processes(cluster):
    """The parent has connected before it starts its children."""
    cluster.up(3, shards=SHARDS)
    body = """
        publish_one(EVENTS, b"0")
        publish_from_processes(EVENTS, [b"1", b"2", b"3"])
    """
    with program(cluster, body) as parent:
        assert parent.wait(PATIENCE_S) == 0
    assert sorted(cluster.run(f"felix-uring consume {EVENTS}").split()) == [b"0", b"1", b"2", b"3"]


def test_timeouts(cluster):
    """Events that arrive after a read has timed out are delivered, and the reader can be stopped."""
    cluster.up(3, shards=SHARDS)
    body = """
        async def main():
            stop = asyncio.Event()
            asyncio.get_running_loop().add_reader(0, stop.set)
            await read_until(stop, EVENTS, show)

        asyncio.run(main())
        os._exit(0)
    """
    with program(cluster, body) as reader:
        for first in (0, 100):
            assert publish(cluster, EVENTS, first, 100) == read_lines(reader, 100)
            # Longer than the example's timeout.
            assert not is_readable(reader.stdout, 1), "the reader has ended, or repeats events"
        reader.stdin.close()
        assert reader.wait(PATIENCE_S) == 0


def test_interrupt(cluster):
    """Ctrl-C ends each loop while it waits on a quiet stream."""
    cluster.up(3, shards=SHARDS)
    (record,) = publish(cluster, EVENTS, 0, 1)
    for loop in ("for item in records(EVENTS): show(item.event)", "work(EVENTS)"):
        # A shell's background job inherits SIGINT as ignored.
        body = f"""
            import signal
            signal.signal(signal.SIGINT, signal.default_int_handler)
            try:
                {loop}
            except KeyboardInterrupt:
                print("interrupted")
        """
        with program(cluster, body) as reader:
            assert next_line(reader) == record
            assert not is_readable(reader.stdout, 0.5), "the loop has ended by itself"
            reader.send_signal(signal.SIGINT)
            assert next_line(reader) == "interrupted"


@pytest.mark.takes(20)
def test_addresses(cluster):
    """A subscriber and a worker read all shards, and a watcher its keys, before and after a broker has moved."""
    watch = """
        for change in changes(CACHE, felix.CacheWatchFilter.prefix("jobs/")):
            print(change and change.key)
    """

    tables = [table("stream", "sharded", shards=SHARDS), table("cache", "primary")]
    cluster.serve(3, "file", tables=tables)
    with (
        program(cluster, "for item in records(WIDE): show(item.event)") as subscriber,
        program(cluster, "work(WIDE)") as worker,
        program(cluster, watch) as watcher,
    ):

        def check_delivery(first):
            numbers = sorted(publish(cluster, WIDE, first, 60))
            assert sorted(read_lines(subscriber, 60)) == numbers
            assert sorted(read_lines(worker, 60)) == numbers
            # An acknowledged record is not delivered again after the restart.
            until(lambda: cluster.group_total(WIDE, "g", "lag") == 0, "the worker's acknowledgements")
            cluster.run(f"felix-uring cache put cache/t1/default/primary jobs/{first} new")
            assert next_line(watcher) == f"jobs/{first}"

        check_delivery(0)
        restart_at_new_address(cluster, tables)
        check_delivery(100)


@pytest.mark.takes(15)
def test_failover(cluster):
    """A broker dies while it leads shards that have delivered nothing, and no record is skipped."""
    cluster.up(3, "etcd", shards=SHARDS, fails_over=True)
    with (
        program(cluster, "for item in records(WIDE): show(item.event)") as subscriber,
        program(cluster, "work(WIDE)") as worker,
    ):
        assert publish(cluster, WIDE, 0, 1) == read_lines(subscriber, 1) == read_lines(worker, 1)
        leaders = [cluster.replaceable_leader(f"{WIDE}/{shard}") for shard in range(SHARDS)]
        # This one leads at least two shards, of which at most one has had a record.
        max(leaders, key=leaders.count).kill()
        numbers = publish(cluster, WIDE, 100, 60)
        assert sorted(read_lines(subscriber, 60)) == numbers
        # A worker may get a record twice.
        missing = set(numbers)
        while missing:
            missing.discard(next_line(worker))


@pytest.mark.takes(15)
def test_keys(cluster):
    """Keyed publishes go on when the client's entry broker dies, and each key's records keep their order."""
    cluster.up(3, "etcd", shards=SHARDS, fails_over=True)
    body = """
        client = connect()
        for step in range(3):
            for key in range(20):
                publish_with_key(client, WIDE, b"%d" % key, b"%d %d" % (key, step))
            print("published")
            sys.stdin.readline()
    """
    with program(cluster, body) as publisher:
        assert next_line(publisher) == "published"
        for shard in range(SHARDS):
            cluster.replaceable_leader(f"{WIDE}/{shard}")
        cluster.brokers[0].kill()
        publisher.stdin.close()
        assert read_lines(publisher, 2) == ["published"] * 2
    # A retry may store a record twice.
    stored = list(dict.fromkeys(cluster.run(f"felix-uring consume {WIDE}").decode().splitlines()))
    for key in range(20):
        assert [it for it in stored if it.startswith(f"{key} ")] == [f"{key} {step}" for step in range(3)], stored


def test_caches(cluster):
    """A value and a counter are written and read."""
    cluster.up(3, shards=SHARDS)
    with program(cluster, "for order in 'ab': print(mark_paid(connect(), order))") as writer:
        assert read_lines(writer, 2) == ["(b'paid', 1)", "(b'paid', 2)"]


@pytest.mark.takes(10)
def test_redirects(cluster):
    """The loops outlast the errors to which the client gives no class, among them its limit of three redirects."""
    chain_redirects(cluster, "jobs")
    loops = ["for item in records(JOBS): show(item.event)", "work(JOBS)"]
    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(program(cluster, loop, stderr=subprocess.STDOUT)) for loop in loops]
        for reader in readers:
            # A traceback would name the error only once.
            skip_to(reader, "still being redirected")
            skip_to(reader, "still being redirected")
        cluster.brokers[0].stop()
        with cluster.brokers[-1].connect() as client:
            client.publish("t1", "default", "jobs", b"the job")
        for reader in readers:
            skip_to(reader, "the job")


def test_refusals(cluster):
    """An error that no retry can cure ends each loop."""
    cluster.up(3, shards=SHARDS)
    for loop in (
        "next(records(EVENTS))",
        "work(EVENTS)",
        "next(changes(CACHE, felix.CacheWatchFilter.key('k')))",
        "publish_with_key(connect(), EVENTS, b'k', b'v')",
    ):
        body = f"os.environ['FELIX_AUTH_TOKEN'] = 'not.a.token'; {loop}"
        with program(cluster, body, stderr=subprocess.PIPE) as reader:
            _, errors = reader.communicate(timeout=PATIENCE_S)
            assert reader.returncode == 1 and b"AuthError" in errors, errors
