"""Brokers on etcd that a script can stop and start again. They need etcd on the PATH."""

import contextlib
import json
import os
import random
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from pathlib import Path

import felix

ROOT = Path(__file__).resolve().parents[2]
SCOPE = ("t1", "default")
PATIENCE_S = 120
# These keep a busy host from causing a failover.
PATIENT_FLAGS = "--suspect-after-ms 10000 --catalog-lease-s 30 --disk-stall-ms 60000"
# Below the ephemeral ports, so that no client takes the port of a broker that is restarting.
CLIENT_PORT, INTERNAL_PORT, ADMIN_PORT, ETCD_PORT, ETCD_PEER_PORT = range(15000, 15005)


def until(holds, what):
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.1)


def verdict(failures):
    """Prints the failures, and returns the exit status."""
    for failure in failures:
        print(f"FAILED: {failure}")
    print("FAILED" if failures else "ok", flush=True)
    return 1 if failures else 0


class Broker:
    def __init__(self, cluster, number):
        self.cluster = cluster
        self.node = f"broker-{number}"
        self.ip = f"{cluster.network}.{number}"
        self.client = f"{self.ip}:{CLIENT_PORT}"
        self.admin = f"{self.ip}:{ADMIN_PORT}"
        self.process = None

    def start(self):
        pki = f"pki/{self.node}"
        serve = f"""serve --node-id {self.node} --data-dir {self.node} --spin-us 0
            --client-listen {self.client} --internal-listen {self.ip}:{INTERNAL_PORT} --admin-listen {self.admin}
            --client-cert {pki}/client-cert.pem --client-key {pki}/client-key.pem
            --segment-bytes 12MiB --prewritten-segments 1 --reserve-bytes 64MiB"""
        flags = *serve.split(), *self.peer_flags(), *self.cluster.flags
        self.process = self.cluster.spawn(self.node, self.cluster.program, *flags)

    def peer_flags(self):
        pki = f"pki/{self.node}"
        files = {"ca": "pki/ca.pem", "cert": f"{pki}/peer-cert.pem", "key": f"{pki}/peer-key.pem"}
        return [f"--internal-tls-{flag}={file}" for flag, file in files.items()]

    def restart(self):
        """Stops the broker in order, starts it, and waits for /caught-up. Returns the seconds of stop and of start."""
        began = time.monotonic()
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0, f"{self.node} did not stop cleanly"
        stopped = time.monotonic()
        self.start()
        self.cluster.run("status", self.admin, "--caught-up", "--wait", f"--timeout={PATIENCE_S}s")
        return stopped - began, time.monotonic() - stopped

    def metrics(self):
        """Each metric without `felix_`, summed over its labels, and the anonymous memory as `memory_mib`."""
        found = Counter()
        with urllib.request.urlopen(f"http://{self.admin}/metrics", timeout=PATIENCE_S) as answer:
            for line in answer.read().decode().splitlines():
                if line and not line.startswith("#"):
                    name, value = line.rsplit(" ", 1)
                    found[name.split("{")[0].removeprefix("felix_")] += float(value)
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        found["memory_mib"] = int(status.split("RssAnon:")[1].split()[0]) / 1024
        return found


class Cluster:
    def __init__(self, programs, work, flags):
        self.program = Path(programs).resolve() / "felix-uring"
        self.work = Path(work)
        self.flags = flags.split()
        # Loopback addresses of its own let several scripts run at once.
        self.network = f"127.{random.randrange(2, 255)}.{random.randrange(255)}"
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("FELIX_")}
        self.env["FELIX_CATALOG"] = f"etcd://{self.network}.100:{ETCD_PORT}/felix-uring/acceptance"
        self.children = []

    def spawn(self, name, *command):
        with (self.work / f"{name}.log").open("a") as log:
            self.children.append(subprocess.Popen(command, cwd=self.work, env=self.env, stdout=log, stderr=log))
        return self.children[-1]

    def attempt(self, *words):
        command = [self.program, *words]
        return subprocess.run(command, cwd=self.work, env=self.env, text=True, capture_output=True, check=False)

    def run(self, *words):
        ran = self.attempt(*words)
        assert ran.returncode == 0, f"{words}: {ran.stdout}{ran.stderr}"
        return ran.stdout

    def up(self, count):
        url, peer = (f"http://{self.network}.100:{port}" for port in (ETCD_PORT, ETCD_PEER_PORT))
        etcd = f"""etcd --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls {peer}
            --initial-advertise-peer-urls {peer} --initial-cluster default={peer}"""
        self.spawn("etcd", *etcd.split())
        until(lambda: self.attempt("cluster", "init", "--yes").returncode == 0, "etcd")
        self.brokers = [Broker(self, number) for number in range(1, count + 1)]
        self.run("certs", "--dir", "pki", "--signing-key", "k1", *(f"--node={broker.node}" for broker in self.brokers))
        for broker in self.brokers:
            broker.start()

        def have_joined():
            joined = json.loads(self.run("cluster", "status", "--json"))["brokers"]
            return [broker["state"] for broker in joined] == ["live"] * count

        until(have_joined, "live brokers")
        self.manage("create", "tenant/t1", "--jwks-file", "pki/k1.jwks.json")
        self.token = self.run("token", "--tenant", "t1", "--key-file", "pki/k1.pem", "--ttl", "7d").strip()

    def manage(self, *words):
        self.run("cluster", *words, "--yes", "--wait", f"--timeout={PATIENCE_S}s")

    def create(self, kind, name, shards=1):
        safety = f"--replicas={len(self.brokers)}", "--consistency=quorum"
        self.manage("create", f"{kind}/t1/default/{name}", f"--shards={shards}", *safety)

    def leader(self, stream):
        shard = json.loads(self.run("cluster", "status", "--shard", f"stream/t1/default/{stream}/0", "--json"))
        return next(broker for broker in self.brokers if broker.node == shard["state"]["leader"]["node"])

    def settings(self, entry=0):
        """The arguments of a client whose entry broker has that index."""
        addrs = [broker.client for broker in self.brokers[entry:] + self.brokers[:entry]]
        ca_file = str(self.work / "pki/ca.pem")
        return {"addrs": addrs, "tenant_id": "t1", "token": self.token, "server_name": "localhost", "ca_file": ca_file}

    def client_variables(self):
        """What the shell commands need to reach the brokers."""
        return {
            "FELIX_BROKERS": ",".join(broker.client for broker in self.brokers),
            "FELIX_AUTH_TOKEN": self.token,
            "FELIX_SERVER_NAME": "localhost",
            "FELIX_CA_FILE": str(self.work / "pki/ca.pem"),
        }

    def connect(self, entry=0):
        return felix.Client(**self.settings(entry))


@contextlib.contextmanager
def cluster_of(count, programs, flags="", is_patient=True):
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        cluster = Cluster(programs, work, f"{PATIENT_FLAGS} {flags}" if is_patient else flags)
        try:
            cluster.up(count)
            yield cluster
        except Exception:
            for log in sorted(cluster.work.glob("broker-*.log")):
                print(f"{log.name}:", *log.read_text().splitlines()[-10:], sep="\n  ", file=sys.stderr)
            raise
        finally:
            for child in cluster.children:
                child.kill()
                child.wait()
