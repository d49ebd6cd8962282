#!/usr/bin/env python3
"""Rolls a cluster of three brokers from one release to another and back, with each kind of catalog.

Meanwhile clients publish, put, count and work through a queue. After each roll, everything that was acknowledged must
be there. It needs the published Python client, and etcd on the PATH.
"""

import argparse
import itertools
import json
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import felix

sys.dont_write_bytecode = True
from restartable import INTERNAL_PORT, PATIENCE_S, SCOPE, Broker, Cluster, until

BROKERS = SHARDS = 3
EVENTS, JOBS, CACHE = ((*SCOPE, name) for name in ("events", "jobs", "values"))
GROUP = "billing"
# Enough keys that each shard gets some.
KEYS = 12
# Each client must get this many answers between two restarts.
STEPS = 3 * KEYS
PAUSE_S = 0.03
QUEUE = {"keep_for": [GROUP], "group_order": "shard", "group_visibility_timeout": "5s", "group_max_attempts": 100}


class OnEtcd(Cluster):
    def declare(self):
        self.up(BROKERS)
        self.create("stream", EVENTS[2], SHARDS)
        self.create("stream", JOBS[2], SHARDS)
        self.create("cache", CACHE[2], SHARDS)
        values = {key: value[0] if isinstance(value, list) else value for key, value in QUEUE.items()}
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in values.items()]
        self.manage("set", f"stream/{'/'.join(JOBS)}", "--retention-age=1s", *flags)

    def prepare_restart(self, broker):
        self.manage("drain", broker.node)


class WithFile(Cluster):
    """The file names no consistency, so each release applies its own default."""

    def declare(self):
        self.env["FELIX_CATALOG"] = "catalog.toml"
        self.brokers = [Broker(self, number) for number in range(1, BROKERS + 1)]
        self.run("certs", "--dir", "pki", "--signing-key", "k1", *(f"--node={broker.node}" for broker in self.brokers))
        self.token = self.run("token", "--tenant", "t1", "--key-file", "pki/k1.pem", "--ttl", "7d").strip()
        tables = [
            ("node", {"id": broker.node, "client": broker.client, "internal": f"{broker.ip}:{INTERNAL_PORT}"})
            for broker in self.brokers
        ]
        tables.append(("tenant", {"id": "t1", "jwks_file": "pki/k1.jwks.json"}))
        queue = QUEUE | {"retention_age": "1s"}
        for kind, (tenant, namespace, name), keys in (
            ("stream", EVENTS, {}),
            ("stream", JOBS, queue),
            ("cache", CACHE, {}),
        ):
            shape = {"shards": SHARDS, "replicas": BROKERS}
            tables.append((kind, {"tenant": tenant, "namespace": namespace, "name": name} | shape | keys))
        lines = ["generation = 1"]
        for title, keys in tables:
            lines += [f"[[{title}]]", *(f"{key} = {json.dumps(value)}" for key, value in keys.items())]
        (self.work / "catalog.toml").write_text("\n".join(lines) + "\n")
        for broker in self.brokers:
            broker.start()

    def prepare_restart(self, broker):
        """The broker's shards wait until it is back."""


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
        settings = self.cluster.settings()
        access = "--server-name=localhost", f"--ca={settings['ca_file']}", f"--token={settings['token']}"
        name = f"stream/{'/'.join(self.stream)}"
        lines = self.cluster.run("consume", name, "--json", f"--addr={settings['addrs'][0]}", *access).splitlines()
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
        key, value = f"key-{number // 2}", b"%d" % number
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


def patiently(call, *arguments):
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return call(*arguments)
        except felix.FelixError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def wait_until_settled(cluster, clients):
    admins = [broker.admin for broker in cluster.brokers]
    cluster.run("status", *admins, "--check", "--wait", "--allow-lag-after=5s", f"--timeout={PATIENCE_S}s")
    for client in clients:
        client.wait_for_progress()


def roll(cluster, clients, programs):
    """Follows the steps with which docs/upgrading.md begins."""
    cluster.program = Path(programs).resolve() / "felix-uring"
    for broker in cluster.brokers:
        cluster.prepare_restart(broker)
        broker.restart()
        wait_until_settled(cluster, clients)
        print(f"{time.strftime('%T')} {type(cluster).__name__}: {broker.node} runs {cluster.program}", flush=True)
    with patiently(cluster.connect) as connection:
        for client in clients:
            client.check(connection)


def there_and_back(cluster, options):
    cluster.declare()
    submitter = Submitter(cluster, JOBS)
    clients = [Publisher(cluster, EVENTS), Putter(cluster), Adder(cluster), submitter, Worker(cluster, submitter)]
    try:
        for client in clients:
            client.start()
        wait_until_settled(cluster, clients)
        roll(cluster, clients, options.new)
        roll(cluster, clients, options.old)
    finally:
        for client in clients:
            client.is_ending = True
    for client in clients:
        client.join(PATIENCE_S)
    pki = "pki/broker-1"
    identity = f"--internal-tls-cert={pki}/peer-cert.pem", f"--internal-tls-key={pki}/peer-key.pem"
    cluster.run("cluster", "verify", "--node-id=broker-1", "--internal-tls-ca=pki/ca.pem", *identity)
    return ", ".join(f"{type(client).__name__} {client.steps}" for client in clients)


CATALOGS = {"etcd": OnEtcd, "file": WithFile}


def scene(catalog, options):
    began = time.monotonic()
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        cluster = CATALOGS[catalog](options.old, work, "--retention-grace-s 0")
        try:
            steps = there_and_back(cluster, options)
        except Exception:  # noqa: BLE001
            for log in sorted(cluster.work.glob("broker-*.log")):
                lines = [line for line in log.read_text().splitlines() if "retention has deleted" not in line]
                print(f"{catalog}, {log.name}:", *lines[-15:], sep="\n  ", file=sys.stderr)
            print(f"FAILED: {catalog}\n{traceback.format_exc()}", file=sys.stderr)
            return False
        finally:
            for child in cluster.children:
                child.kill()
                child.wait()
    print(f"ok: {catalog} in {time.monotonic() - began:.0f} s; acknowledged steps: {steps}", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", help="the directory of the earlier release's felix-uring")
    parser.add_argument("new", help="the directory of this build's felix-uring")
    parser.add_argument("--catalog", choices=CATALOGS, action="append")
    options = parser.parse_args()
    with ThreadPoolExecutor() as pool:
        return not all(list(pool.map(lambda catalog: scene(catalog, options), options.catalog or CATALOGS)))


if __name__ == "__main__":
    sys.exit(main())
