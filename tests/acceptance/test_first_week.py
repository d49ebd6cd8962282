#!/usr/bin/env python3
"""Runs the Python examples of docs/clients.md and docs/python.md, and the worker of docs/groups.md, in the situations
for which the pages give them.

tests/acceptance/first_week.py DIRECTORY_OF_THE_PROGRAMS [PART...]

It needs the published Python client, and etcd on the PATH. run.sh runs the first example of docs/clients.md.
"""

import contextlib
import os
import re
import select
import signal
import socket
import subprocess
import sys
import textwrap
import time
from pathlib import Path

from local import PATIENCE_S, ROOT, local, publish_keyed, until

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


@contextlib.contextmanager
def program(c, body, stderr=None):
    """Runs `body` as a main program that has imported the examples."""
    path = c.work / f"program_{len(c.children)}.py"
    path.write_text(PREAMBLE + textwrap.indent(textwrap.dedent(body), "    "))
    # A session of its own, so that the processes of a pool end with it.
    process = c.start(f'exec "{sys.executable}" -u {path.name}', stderr=stderr, bufsize=0, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def next_line(process):
    assert select.select([process.stdout], [], [], PATIENCE_S)[0], "the program hangs"
    line = process.stdout.readline().decode()
    assert line, "the program has ended"
    return line.strip()


def read_lines(process, count):
    return [next_line(process) for _ in range(count)]


def skip_to(process, text):
    """Reads up to a line that contains `text`."""
    deadline = time.monotonic() + PATIENCE_S
    while text not in (line := next_line(process)):
        assert time.monotonic() < deadline, f"the program still prints: {line}"


def publish(c, stream, first, count):
    """Publishes numbers, each of which is its own key, and returns them."""
    numbers = [str(number) for number in range(first, first + count)]
    c.run(publish_keyed(stream), "\n".join(numbers).encode())
    return numbers


def start_broker(c, node, command):
    broker = subprocess.Popen(command, env=c.env, stderr=subprocess.DEVNULL)
    c.children.append(broker)
    c.run(f"felix-uring status --ready --wait {node['admin']}")
    return broker


def take_over_brokers(c, edit=lambda index, command: command):
    """With a catalog file, `cluster up` ends when a broker does. Restarts them without it, and returns the first."""
    nodes = c.facts["nodes"]
    commands = [Path(f"/proc/{node['pid']}/cmdline").read_text().split("\0")[:-1] for node in nodes]
    c.process.terminate()
    assert c.process.wait(PATIENCE_S) == 0
    first, *_ = [start_broker(c, node, edit(index, commands[index])) for index, node in enumerate(nodes)]
    return first


def chain_redirects(c, stream):
    """Declares a stream whose leader is one redirect too far from the first broker, and returns that broker.

    Each broker's catalog names the next broker as the leader. To a client, that looks like a leader that changes
    again and again during one call.
    """
    catalog = Path(c.facts["dir"], "catalog.toml")
    ids = [node["node_id"] for node in c.facts["nodes"]]
    name = f'tenant = "t1"\nnamespace = "default"\nname = "{stream}"'

    def with_own_catalog(index, command):
        leader = ids[min(index + 1, len(ids) - 1)]
        own = catalog.with_name(f"catalog-{index}.toml")
        assignment = f'[[assignment]]\nkind = "stream"\n{name}\nleader = "{leader}"'
        own.write_text(f"{catalog.read_text()}\n[[stream]]\n{name}\n\n{assignment}\n")
        return [str(own) if word == str(catalog) else word for word in command]

    return take_over_brokers(c, with_own_catalog)


def restart_at_new_address(c, broker):
    """Moves the clients' entry broker to another client port, as the replacement of its container would."""
    node = c.facts["nodes"][0]
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
        broker.terminate()
        assert broker.wait(PATIENCE_S) == 0
    catalog = Path(c.facts["dir"], "catalog.toml")
    edited = catalog.with_suffix(".next")
    edited.write_text(catalog.read_text().replace(f'"{node["client"]}"', f'"{address}"'))
    edited.replace(catalog)
    start_broker(c, node, [address if word == node["client"] else word for word in broker.args])
    # Commands get the new address. Programs that are running keep the old one among their three.
    env = Path(c.facts["env"])
    env.write_text(env.read_text().replace(node["client"], address))


def processes(c):
    """The parent has connected before it starts its children."""
    body = """
        publish_one(EVENTS, b"0")
        publish_from_processes(EVENTS, [b"1", b"2", b"3"])
    """
    with program(c, body) as parent:
        assert parent.wait(PATIENCE_S) == 0
    assert sorted(c.run(f"felix-uring consume {EVENTS}").split()) == [b"0", b"1", b"2", b"3"]


def timeouts(c):
    """Events that arrive after a read has timed out are delivered, and the reader can be stopped."""
    body = """
        async def main():
            stop = asyncio.Event()
            asyncio.get_running_loop().add_reader(0, stop.set)
            await read_until(stop, EVENTS, show)

        asyncio.run(main())
        os._exit(0)
    """
    with program(c, body) as reader:
        for first in (0, 100):
            assert publish(c, EVENTS, first, 100) == read_lines(reader, 100)
            # Longer than the example's timeout.
            assert not select.select([reader.stdout], [], [], 1)[0], "the reader has ended, or repeats events"
        reader.stdin.close()
        assert reader.wait(PATIENCE_S) == 0


def interrupt(c):
    """Ctrl-C ends each loop while it waits on a quiet stream."""
    (record,) = publish(c, EVENTS, 0, 1)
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
        with program(c, body) as reader:
            assert next_line(reader) == record
            assert not select.select([reader.stdout], [], [], 0.5)[0], "the loop has ended by itself"
            reader.send_signal(signal.SIGINT)
            assert next_line(reader) == "interrupted"


def addresses(c):
    """A subscriber and a worker read all shards, and a watcher its keys, before and after a broker has moved."""
    watch = """
        for change in changes(CACHE, felix.CacheWatchFilter.prefix("jobs/")):
            print(change and change.key)
    """

    def has_no_lag():
        return c.run(f"felix-uring group describe {WIDE} g --json | jq '[.shards[].lag] | add'") == b"0\n"

    entry_broker = take_over_brokers(c)
    with (
        program(c, "for item in records(WIDE): show(item.event)") as subscriber,
        program(c, "work(WIDE)") as worker,
        program(c, watch) as watcher,
    ):

        def check_delivery(first):
            numbers = sorted(publish(c, WIDE, first, 60))
            assert sorted(read_lines(subscriber, 60)) == numbers
            assert sorted(read_lines(worker, 60)) == numbers
            # An acknowledged record is not delivered again after the restart.
            until(has_no_lag, "the worker's acknowledgements")
            c.run(f"felix-uring cache put cache/t1/default/primary jobs/{first} new")
            assert next_line(watcher) == f"jobs/{first}"

        check_delivery(0)
        restart_at_new_address(c, entry_broker)
        check_delivery(100)


def failover(c):
    """A broker dies while it leads shards that have delivered nothing, and no record is skipped."""
    with (
        program(c, "for item in records(WIDE): show(item.event)") as subscriber,
        program(c, "work(WIDE)") as worker,
    ):
        assert publish(c, WIDE, 0, 1) == read_lines(subscriber, 1) == read_lines(worker, 1)
        leaders = [c.replaceable_leader(f"{WIDE}/{shard}") for shard in range(SHARDS)]
        # This one leads at least two shards, of which at most one has had a record.
        os.kill(max(leaders, key=leaders.count)["pid"], signal.SIGKILL)
        numbers = publish(c, WIDE, 100, 60)
        assert sorted(read_lines(subscriber, 60)) == numbers
        # A worker may get a record twice.
        missing = set(numbers)
        while missing:
            missing.discard(next_line(worker))


def keys(c):
    """Keyed publishes go on when the client's entry broker dies, and each key's records keep their order."""
    body = """
        client = connect()
        for step in range(3):
            for key in range(20):
                publish_with_key(client, WIDE, b"%d" % key, b"%d %d" % (key, step))
            print("published")
            sys.stdin.readline()
    """
    with program(c, body) as publisher:
        assert next_line(publisher) == "published"
        for shard in range(SHARDS):
            c.replaceable_leader(f"{WIDE}/{shard}")
        os.kill(c.facts["nodes"][0]["pid"], signal.SIGKILL)
        publisher.stdin.close()
        assert read_lines(publisher, 2) == ["published"] * 2
    # A retry may store a record twice.
    stored = list(dict.fromkeys(c.run(f"felix-uring consume {WIDE}").decode().splitlines()))
    for key in range(20):
        assert [it for it in stored if it.startswith(f"{key} ")] == [f"{key} {step}" for step in range(3)], stored


def caches(c):
    """A value and a counter are written and read."""
    with program(c, "for order in 'ab': print(mark_paid(connect(), order))") as writer:
        assert read_lines(writer, 2) == ["(b'paid', 1)", "(b'paid', 2)"]


def redirects(c):
    """The loops outlast the errors to which the client gives no class, among them its limit of three redirects."""
    entry_broker = chain_redirects(c, "jobs")
    loops = ["for item in records(JOBS): show(item.event)", "work(JOBS)"]
    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(program(c, loop, stderr=subprocess.STDOUT)) for loop in loops]
        for reader in readers:
            # A traceback would name the error only once.
            skip_to(reader, "still being redirected")
            skip_to(reader, "still being redirected")
        entry_broker.terminate()
        assert entry_broker.wait(PATIENCE_S) == 0
        with c.client(node=-1) as client:
            client.publish("t1", "default", "jobs", b"the job")
        for reader in readers:
            skip_to(reader, "the job")


def refusals(c):
    """An error that no retry can cure ends each loop."""
    for loop in (
        "next(records(EVENTS))",
        "work(EVENTS)",
        "next(changes(CACHE, felix.CacheWatchFilter.key('k')))",
        "publish_with_key(connect(), EVENTS, b'k', b'v')",
    ):
        with program(c, f"os.environ['FELIX_AUTH_TOKEN'] = 'not.a.token'; {loop}", stderr=subprocess.PIPE) as reader:
            _, errors = reader.communicate(timeout=PATIENCE_S)
            assert reader.returncode == 1 and b"AuthError" in errors, errors


PARTS = {
    part.__name__: part
    for part in (processes, timeouts, interrupt, addresses, failover, keys, caches, redirects, refusals)
}


def main(programs, *parts):
    _, *examples = python_blocks("clients.md") + python_blocks("python.md")
    for name in parts or PARTS:
        with local(programs) as c:
            (c.work / "examples.py").write_text("\n".join(examples))
            (c.work / "queue_example.py").write_text(python_blocks("groups.md")[0])
            nodes = 5 if name == "redirects" else 3
            catalog = "etcd" if name in ("failover", "keys") else "file"
            c.up(f"--nodes {nodes} --shards {SHARDS} --catalog {catalog}")
            PARTS[name](c)
        print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
