#!/usr/bin/env python3
"""Four brokers on etcd under one fault after another: kills, moves, full disks, lost disks and damaged records.

    tests/acceptance/chaos.py FELIX-URING [--seconds N] [--seed N] [--logs DIR]

Nobody repairs anything: a fault is only undone. In each round, during the fault and after it, both checks, the gauge
that the alerts use and what a client finds must agree. At the end every acknowledged record is read back, and no disk
may hold over 1.5 times its replicas' bytes beside its prewritten segments. It runs in namespaces of its own.
"""

import argparse
import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter
from pathlib import Path

import felix

SCOPE = ("t1", "default")
SHARDS = 4
MIB = 1 << 20
SEGMENT = 12 * MIB
# The one being written, two that the core has ready, and a spare.
PREWRITTEN = 4 * SEGMENT
CATALOG = "etcd://127.0.0.1:2379/chaos"
PATIENCE_S = 120


def say(*words):
    print(time.strftime("%T"), *words, flush=True)


def until(what, test, seconds=PATIENCE_S):
    deadline, last = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if last := test():
                return last
        except (felix.FelixError, OSError, AssertionError) as error:
            last = error
        time.sleep(0.3)
    raise TimeoutError(f"{what}: {last}")


class Broker:
    def __init__(self, cluster, number):
        self.cluster, self.name, self.host = cluster, f"n{number}", f"127.0.1.{number}"
        self.disk, self.process = Path(f"disk-{number}").resolve(), None
        self.disk.mkdir()
        subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", "size=900m,mode=700", "none", self.disk], check=True)

    def start(self):
        pki = f"pki/{self.name}"
        flags = f"""--node-id {self.name} --data-dir {self.disk}/data --catalog {CATALOG} --client-listen {self.host}:5000
            --internal-listen {self.host}:5001 --admin-listen {self.host}:5002 --client-cert {pki}/client-cert.pem
            --client-key {pki}/client-key.pem --internal-tls-cert {pki}/peer-cert.pem --internal-tls-key {pki}/peer-key.pem
            --internal-tls-ca pki/ca.pem --segment-bytes {SEGMENT} --prewritten-segments 1 --reserve-bytes 24MiB
            --recent-bytes 0 --retention-grace-s 0 --spin-us 0"""
        with open(self.cluster.logs / f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen([self.cluster.program, "serve", *flags.split()], stderr=log)

    def end(self, how):
        self.process.send_signal(how)
        status = self.process.wait(60)
        assert how != signal.SIGTERM or status == 0, f"{self.name} stopped with {status}"
        self.process = None

    def get(self, path):
        with urllib.request.urlopen(f"http://{self.host}:5002{path}", timeout=3) as answer:
            return answer.read().decode() if answer.status == 200 else None

    def alerts(self):
        """Whether FelixBrokerDown or FelixNeedsAttention would fire."""
        try:
            return "\nfelix_problems 0\n" not in self.get("/metrics")
        except OSError:
            return True


class Cluster:
    def __init__(self, program, logs):
        self.program, self.logs = program, logs
        self.brokers = [Broker(self, number) for number in range(1, 5)]
        nodes = [word for it in self.brokers for word in ("--node", it.name)]
        self.run("certs", "--dir", "pki", "--name", "localhost", "--signing-key", "k1", *nodes)
        self.token = self.run("token", "--tenant", "t1", "--key-file", "pki/k1.pem", "--ttl", "7d").stdout.strip()
        with open(logs / "etcd.log", "w") as log:
            subprocess.Popen(["etcd", "--data-dir", "etcd", "--unsafe-no-fsync"], stderr=log)
        until("etcd", lambda: self.change("init"))
        for broker in self.brokers:
            broker.start()
        until("the brokers", lambda: sum(it["state"] == "live" for it in self.status()["brokers"]) == 4)
        self.change("create tenant/t1 --jwks-file pki/k1.jwks.json")
        for name in (
            "stream/t1/default/kept",
            "stream/t1/default/bulk --retention-bytes 32MiB",
            "stream/t1/default/flood --retention-age 45s",
            "cache/t1/default/values",
        ):
            self.change(f"create {name} --shards {SHARDS} --replicas 3")

    def run(self, *words, check=True):
        ran = subprocess.run([self.program, *words], capture_output=True, text=True, check=False)
        assert not check or ran.returncode == 0, (words, ran.stdout, ran.stderr)
        return ran

    def command(self, line, check=True):
        return self.run("cluster", *line.split(), "--catalog", CATALOG, check=check)

    def change(self, line):
        return self.command(f"{line} --yes --wait --timeout {PATIENCE_S}s")

    def status(self, more=""):
        return json.loads(self.command(f"status --json {more}").stdout)

    def state(self, shard):
        return self.status(f"--shard {shard}")["state"]

    def client(self):
        seeds = [f"{it.host}:5000" for it in self.brokers if it.process]
        random.shuffle(seeds)
        seeds = seeds or [f"{self.brokers[0].host}:5000"]
        return felix.Client(seeds, tenant_id="t1", token=self.token, server_name="localhost", ca_file="pki/ca.pem")


def keys_by_shard():
    """A key for each shard, by the routing that docs/protocol.md describes."""
    keys, mask = {}, 2**64 - 1
    for key in (f"k{number}" for number in range(100)):
        value = 0xCBF29CE484222325
        for byte in key.encode():
            value = (value ^ byte) * 0x100000001B3 & mask
        value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & mask
        value = (value ^ value >> 27) * 0x94D049BB133111EB & mask
        keys.setdefault((value ^ value >> 31) % SHARDS, key)
    return [keys[shard] for shard in range(SHARDS)]


KEYS = keys_by_shard()


def record(shard, number):
    return f"<record {shard} {number:09}>".encode().ljust(100, b".")


class Load:
    """Publishes, puts and acknowledges all the time, and remembers what was acknowledged."""

    def __init__(self, cluster):
        self.cluster, self.is_over = cluster, threading.Event()
        self.acked = [{} for _ in range(SHARDS)]
        self.put, self.counts = [0] * SHARDS, Counter()
        work = [(self.write, shard) for shard in range(SHARDS)] + [(self.consume, None)]
        self.threads = [threading.Thread(target=self.repeat, args=it, daemon=True) for it in work]
        for thread in self.threads:
            thread.start()

    def repeat(self, step, shard):
        client, number = None, 0
        while not self.is_over.wait(0.2):
            number += 1
            try:
                client = client or self.cluster.client()
                step(client, shard, number)
            except felix.FelixError as error:
                self.counts[type(error).__name__] += 1
                client = None
                time.sleep(0.5)

    def write(self, client, shard, number):
        offset = client.publish(*SCOPE, "kept", record(shard, number), key=KEYS[shard].encode())
        self.counts["offsets given twice"] += offset in self.acked[shard]
        self.acked[shard][offset] = number
        client.cache_put(*SCOPE, "values", KEYS[shard], b"%d" % number)
        self.put[shard] = number
        client.publish(*SCOPE, "bulk", b"b" * 100_000, key=KEYS[shard].encode())

    def consume(self, client, _, number):
        shard = number % SHARDS
        for it in client.group_poll(*SCOPE, "kept", shard, "g", max_records=20, wait=0):
            client.group_ack(*SCOPE, "kept", shard, "g", it.offset)
            self.counts["acknowledged by the group"] += 1

    def verify(self):
        self.is_over.set()
        for thread in self.threads:
            thread.join(PATIENCE_S)
        assert not self.counts["offsets given twice"]
        ends = [max(it) for it in self.acked]
        stored = read_kept(self.cluster, ends)
        with self.cluster.client() as client:
            for shard, acked in enumerate(self.acked):
                lost = [at for at, number in acked.items() if stored[shard].get(at) != record(shard, number)]
                assert not lost, f"shard {shard} lost offsets {lost[:10]}"
                assert int(bytes(client.cache_get(*SCOPE, "values", KEYS[shard]))) >= self.put[shard]
        return sum(map(len, self.acked))


def read_kept(cluster, ends):
    """Each shard from its start up to that offset."""
    stored = [{} for _ in range(SHARDS)]
    with cluster.client() as client, client.subscribe_sharded(*SCOPE, "kept", start="earliest") as feed:
        while any(end not in it for it, end in zip(stored, ends, strict=True)):
            item = feed.next_event(timeout=10)
            assert isinstance(item, felix.ShardRecord), f"reading ended with {item}"
            stored[item.shard][item.event.offset] = bytes(item.event.payload)
    return stored


class Chaos:
    def __init__(self, cluster, seed):
        self.cluster, self.random, self.load = cluster, random.Random(seed), Load(cluster)

    def probe(self, writes):
        """What a new client can do on every shard."""
        with self.cluster.client() as client:
            for shard, key in enumerate(KEYS):
                client.cache_get(*SCOPE, "values", key)
                client.cache_delete(*SCOPE, "values", f"probe-{key}")
                for it in client.group_poll(*SCOPE, "kept", shard, "probe", max_records=2, wait=0):
                    client.group_ack(*SCOPE, "kept", shard, "probe", it.offset)
                if writes:
                    client.publish(*SCOPE, "bulk", b"probe", key=key.encode())
                    client.cache_put(*SCOPE, "values", f"probe-{key}", b"probe")
        return True

    def agree(self, is_healthy):
        cluster = self.cluster
        admins = [f"{it.host}:5002" for it in cluster.brokers]
        by_brokers = cluster.run("status", "--check", "--timeout-ms", "1500", *admins, check=False)
        by_catalog = cluster.command("status --check", check=False)
        found = [by_brokers.returncode == 0, by_catalog.returncode == 0, not any(it.alerts() for it in cluster.brokers)]
        problems = [line for line in by_brokers.stdout.splitlines() if "problem" in line or "FAILED" in line]
        assert found == [is_healthy] * 3, f"status, cluster status, gauges: {found}\n{problems}\n{by_catalog.stdout}"
        return True

    def expect(self, is_healthy, writes=True):
        until(f"agreement on healthy={is_healthy}", lambda: self.agree(is_healthy))
        until("a client's requests", lambda: self.probe(writes), 45)

    def pick(self):
        return self.random.choice(self.cluster.brokers)

    def kill(self, how=signal.SIGKILL):
        broker = self.pick()
        broker.end(how)
        self.expect(False)
        broker.start()

    def stop(self):
        self.kill(signal.SIGTERM)

    def freeze(self):
        process = self.pick().process
        process.send_signal(signal.SIGSTOP)
        self.expect(False)
        process.send_signal(signal.SIGCONT)

    def kill_all(self):
        for broker in self.cluster.brokers:
            broker.end(signal.SIGKILL)
        until("agreement", lambda: self.agree(False))
        for broker in self.cluster.brokers:
            broker.start()

    def lose_disk(self):
        broker = self.pick()
        broker.end(signal.SIGKILL)
        shutil.rmtree(broker.disk / "data")
        self.expect(False)
        broker.start()

    def move(self):
        name = self.random.choice(["stream/t1/default/kept", "stream/t1/default/bulk", "cache/t1/default/values"])
        shard = f"{name}/{self.random.randrange(SHARDS)}"
        replicas = self.cluster.state(shard)["replicas"]
        (free,) = (it.name for it in self.cluster.brokers if it.name not in replicas)
        self.cluster.change(f"move {shard} --from {self.random.choice(replicas)} --to {free}")

    def rebalance(self):
        self.cluster.change("rebalance")

    def fill_disk(self, brokers=None):
        brokers = brokers or [self.pick()]

        def take_free_space():
            """Again and again, because retention gives space back as fast as a slow host floods it."""
            for broker in brokers:
                with open(broker.disk / "filler", "ab") as filler, contextlib.suppress(OSError):
                    if (free := shutil.disk_usage(broker.disk).free - 24 * MIB) > 0:
                        os.posix_fallocate(filler.fileno(), filler.tell(), free)

        def flood():
            with self.cluster.client() as client:
                for key in KEYS * 4:
                    take_free_space()
                    try:
                        client.publish(*SCOPE, "flood", b"f" * (MIB // 4), key=key.encode())
                    except felix.FelixError:
                        time.sleep(0.05)
            full = {it["detail"] for it in self.cluster.status()["attention"] if it["cause"] == "disk_full"}
            return len(full) >= min(len(brokers), 3)

        until("full disks", flood)
        self.expect(False, writes=len(brokers) == 1)
        for broker in brokers:
            (broker.disk / "filler").unlink()

    def fill_all_disks(self):
        self.fill_disk(self.cluster.brokers)

    def damage(self):
        shard = self.random.randrange(SHARDS)
        name = f"stream/t1/default/kept/{shard}"
        before = self.cluster.state(name)
        (leader,) = (it for it in self.cluster.brokers if it.name == before["leader"]["node"])
        acked = list(self.load.acked[shard].values())
        wanted = record(shard, self.random.choice(acked[: len(acked) * 3 // 4]))

        def flip():
            flipped = 0
            for path in leader.disk.glob("data/core-log/0/seg-*.fxl"):
                with open(path, "r+b") as file:
                    if (at := file.read().find(wanted)) >= 0:
                        flipped += os.pwrite(file.fileno(), b"!", at + 50)
            return flipped

        until("a record to damage", flip)
        ends = [max(it) for it in self.load.acked]
        until("reading past the damage", lambda: read_kept(self.cluster, ends))

    def space(self):
        ratios = {}
        for broker in self.cluster.brokers:
            sizes = json.loads(until("sizes", lambda it=broker: it.get("/sizes")))["shards"]
            assigned = sum(size for shard, size in sizes.items() if broker.name in self.cluster.state(shard)["replicas"])
            ratios[broker.name] = round((shutil.disk_usage(broker.disk).used - PREWRITTEN) / assigned, 2)
        assert max(ratios.values()) <= 1.5, ratios
        return ratios

    def run(self, seconds):
        faults = [self.move, self.damage, self.fill_all_disks, self.kill, self.fill_disk, self.stop, self.freeze]
        faults += [self.lose_disk, self.rebalance, self.kill_all]
        started, rounds, slowest = time.monotonic(), Counter(), 0
        until("records", lambda: all(len(it) > 20 for it in self.load.acked))
        self.expect(True)
        while time.monotonic() < started + seconds:
            at = rounds.total()
            fault = faults[at] if at < len(faults) else self.random.choice([*faults, self.move, self.move])
            say(fault.__name__)
            fault()
            undone = time.monotonic()
            self.expect(True)
            slowest = max(slowest, time.monotonic() - undone)
            rounds[fault.__name__] += 1
            assert all(it.process.poll() is None for it in self.cluster.brokers), "a broker has ended"
            time.sleep(self.random.uniform(0, 6))
        say(f"{rounds.total()} rounds in {time.monotonic() - started:.0f} s: {dict(rounds)}")
        say(f"healthy again at most {slowest:.1f} s after a fault was undone")
        say("bytes on each disk to assigned bytes:", until("space", self.space, 5 * PATIENCE_S))
        say(f"{self.load.verify()} records acknowledged, none lost;", dict(self.load.counts))
        self.expect(True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("program", type=lambda it: str(Path(it).resolve()))
    parser.add_argument("--seconds", type=int, default=45)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--logs", type=lambda it: Path(it).resolve(), help="keep the brokers' logs in this directory")
    parser.add_argument("--work", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work is None or os.getpid() != 1:
        isolate = ["unshare", "--net", "--mount", "--pid", "--kill-child"] + ["--map-root-user"] * bool(os.getuid())
        with tempfile.TemporaryDirectory() as work:
            return subprocess.call([*isolate, "--mount-proc", sys.executable, *sys.argv, "--work", work])
    if args.logs:
        args.logs.mkdir(parents=True, exist_ok=True)
    os.chdir(args.work)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True, env={"PATH": f"{os.environ['PATH']}:/usr/sbin"})
    status = 1
    try:
        Chaos(Cluster(args.program, args.logs or Path(args.work)), args.seed).run(args.seconds)
        status = 0
    except (AssertionError, TimeoutError, felix.FelixError):
        sys.excepthook(*sys.exc_info())
    # The client's threads may be blocked; all other processes end with this one.
    os._exit(status)


if __name__ == "__main__":
    sys.exit(main())
