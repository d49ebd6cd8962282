"""Rolls a cluster of three brokers from the last release to this build and back, with each kind of catalog.

Meanwhile clients publish, put, count and work through a queue. After each roll, everything that was acknowledged must
be there.
"""

import itertools
import json
import sys
import threading
import time
from collections import Counter

import felix
import pytest
from harness import PATIENCE_S, SCOPE, flags_of, patiently, table, until

BROKERS = SHARDS = 3
EVENTS, JOBS, CACHE = ((*SCOPE, name) for name in ("events", "jobs", "values"))
GROUP = "billing"
# Enough keys that each shard gets some.
KEYS = 12
# Each client must get this many answers between two restarts.
STEPS = 3 * KEYS
PAUSE_S = 0.03
QUEUE = {
    "keep_for": [GROUP],
    "group_order": "shard",
    "group_visibility_timeout": "5s",
    "group_max_attempts": 100,
    "retention_age": "1s",
}


def start_on_etcd(cluster):
    cluster.serve(BROKERS, fails_over=True, retention_grace_s=0)
    cluster.create("stream", EVENTS[2], SHARDS)
    cluster.create("stream", JOBS[2], SHARDS)
    cluster.create("cache", CACHE[2], SHARDS)
    cluster.manage("set", f"stream/{'/'.join(JOBS)}", *flags_of(QUEUE | {"keep_for": GROUP}))


def start_with_file(cluster):
    """The file names no consistency, so each release applies its own default."""
    shape = {"shards": SHARDS, "replicas": BROKERS}
    tables = [
        table("stream", EVENTS[2], **shape),
        table("stream", JOBS[2], **shape, **QUEUE),
        table("cache", CACHE[2], **shape),
    ]
    cluster.serve(BROKERS, "file", tables=tables, retention_grace_s=0)


class Client(threading.Thread):
    """Repeats `step`, and counts those that were acknowledged. After an error it connects to the next broker."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster = cluster
        self.steps = 0
        self.errors = Counter()
        # Held during a step, so that whoever else holds it sees no request in flight.
        self.turn = threading.Lock()
        self.is_ending = False

    def run(self):
        numbers = itertools.count()
        for entry in itertools.cycle(range(BROKERS)):
            try:
                with self.cluster.connect(entry) as client:
                    while not self.is_ending:
                        with self.turn:
                            self.step(client, next(numbers))
                        self.steps += 1
                        time.sleep(PAUSE_S)
            except felix.FelixError as error:
                self.errors[str(error)[:100]] += 1
                time.sleep(0.2)
            if self.is_ending:
                return

    def wait_until(self, holds, what):
        def holds_while_running():
            assert self.is_alive(), f"{type(self).__name__} has failed"
            return holds()

        try:
            until(holds_while_running, f"{type(self).__name__}: {what}")
        except AssertionError:
            print(*self.errors.most_common(5), sep="\n", file=sys.stderr)
            raise

    def wait_for_progress(self):
        goal = self.steps + STEPS
        self.wait_until(lambda: self.steps >= goal, "more acknowledgements")


class Publisher(Client):
    def __init__(self, cluster, stream):
        super().__init__(cluster)
        self.stream = stream
        self.offsets = {}

    def step(self, client, number):
        self.offsets[number] = client.publish(*self.stream, b"%d" % number, key=b"%d" % (number % KEYS))

    def check(self, _):
        acknowledged = dict(self.offsets)
        name = f"stream/{'/'.join(self.stream)}"
        lines = self.cluster.command("consume", name, "--json", f"--addr={self.cluster.brokers[0].client}").splitlines()
        stored = {(int(record["payload"]), record["offset"]) for record in map(json.loads, lines)}
        lost = acknowledged.items() - stored
        assert not lost, f"these records are not at their acknowledged offsets: {sorted(lost)}"


class Putter(Client):
    """Writes each key twice, so that an older value would show."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.possible = {}
        self.last_acknowledged = None

    def step(self, client, number):
        key = f"key-{number // 2}"
        value = b"%d" % number
        self.possible.setdefault(key, {None}).add(value)
        client.cache_put(*CACHE, key, value)
        # An earlier put whose outcome is unknown may still arrive.
        self.possible[key] -= {None, self.last_acknowledged}
        self.last_acknowledged = value

    def check(self, client):
        with self.turn:
            for key, values in self.possible.items():
                found = patiently(client.cache_get, *CACHE, key)
                assert found in values, f"{key} is {found}, and not one of {values}"


class Adder(Client):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.sent = Counter()
        self.sums = Counter()

    def step(self, client, number):
        key = f"counter-{number % KEYS}"
        self.sent[key] += 1
        total = client.counter_add(*CACHE, key, 1)
        assert self.sums[key] < total <= self.sent[key], f"{key} went from {self.sums[key]} to {total}"
        self.sums[key] = total

    def check(self, client):
        with self.turn:
            for key, total in self.sums.items():
                found = patiently(client.counter_get, *CACHE, key) or 0
                assert total <= found <= self.sent[key], f"{key} is {found}, but {total} was acknowledged"


class Submitter(Publisher):
    def check(self, _):
        """Retention deletes finished jobs, so the worker checks these."""


class Worker(Client):
    def __init__(self, cluster, submitter):
        super().__init__(cluster)
        self.submitter = submitter
        self.done = {}
        self.acknowledged = set()

    def step(self, client, number):
        shard = number % SHARDS
        for job in client.group_poll(*JOBS, shard, GROUP, wait=0):
            assert (shard, job.offset) not in self.acknowledged, f"job {shard}/{job.offset} came again after its ack"
            self.done.setdefault(int(bytes(job.payload)), set()).add(job.offset)
            client.group_ack(*JOBS, shard, GROUP, job.offset)
            self.acknowledged.add((shard, job.offset))

    def check(self, _):
        jobs = dict(self.submitter.offsets).items()
        self.wait_until(lambda: all(offset in self.done.get(job, ()) for job, offset in jobs), "every job is done")


def wait_until_settled(cluster, clients):
    admins = [broker.admin for broker in cluster.brokers]
    cluster.command("status", *admins, "--check", "--wait", "--allow-lag-after=5s", f"--timeout={PATIENCE_S}s")
    for client in clients:
        client.wait_for_progress()


def roll(cluster, catalog, clients, programs):
    """Follows the steps with which docs/upgrading.md begins."""
    cluster.program = programs / "felix-uring"
    for broker in cluster.brokers:
        # With a file, the broker's shards wait until it is back.
        if catalog == "etcd":
            cluster.manage("drain", broker.node)
        broker.restart()
        wait_until_settled(cluster, clients)
        print(f"{time.strftime('%T')} {broker.node} runs {cluster.program}")
    with patiently(cluster.connect) as connection:
        for client in clients:
            client.check(connection)


@pytest.mark.parametrize("catalog", ["etcd", "file"])
@pytest.mark.takes(100)
def test_there_and_back(cluster, catalog, released, programs):
    cluster.program = released / "felix-uring"
    if catalog == "etcd":
        start_on_etcd(cluster)
    else:
        start_with_file(cluster)
    submitter = Submitter(cluster, JOBS)
    clients = [Publisher(cluster, EVENTS), Putter(cluster), Adder(cluster), submitter, Worker(cluster, submitter)]
    try:
        for client in clients:
            client.start()
        wait_until_settled(cluster, clients)
        roll(cluster, catalog, clients, programs)
        roll(cluster, catalog, clients, released)
    finally:
        for client in clients:
            client.is_ending = True
    for client in clients:
        client.join(PATIENCE_S)
    cluster.command("cluster", "verify", *cluster.brokers[0].peer_flags())
    print("acknowledged steps:", ", ".join(f"{type(client).__name__} {client.steps}" for client in clients))
