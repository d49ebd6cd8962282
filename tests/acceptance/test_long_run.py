#!/usr/bin/env python3
"""Loads three brokers with `felix-bench forward` while retention trims their logs and they are restarted in turn.

The run must end in one report and one plot, with every acknowledged record verified. Each broker has a network
namespace of its own, inside one that has no way out and ends with this script. It needs etcd on the PATH, and root or
user namespaces.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 120
# The address of etcd and of the load.
HUB = "10.0.0.100"
STREAM = "stream/t1/default/load"
SERVER_NAME = "felix.example"
SHARDS = 12
PAYLOAD_BYTES = 1024
BATCH = 8
# A shard keeps the records of this share of the run, and of at most so many seconds.
KEPT_SHARE = 0.25
KEPT_S = 30


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, timeout=2 * PATIENCE_S).stdout


def until(holds: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.1)


def manage(*words: str) -> None:
    run("felix-uring", "cluster", *words, "--yes", "--wait", "--timeout", f"{PATIENCE_S}s")


class Broker:
    """A host on the switch, and the broker that runs there."""

    def __init__(self, number: int) -> None:
        self.node = f"broker-{number}"
        self.ip = f"10.0.0.{number}"
        self.admin = f"{self.ip}:5002"
        holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        outside = os.readlink("/proc/self/ns/net")
        until(lambda: os.readlink(f"/proc/{holder.pid}/ns/net") != outside, "a namespace")
        self.enter = ["nsenter", f"--target={holder.pid}", "--net"]
        run(*f"ip link add h{number} up master switch type veth peer name eth0 netns {holder.pid}".split())
        for change in ("link set lo up", f"address add {self.ip}/24 dev eth0", "link set eth0 up"):
            run(*self.enter, "ip", *change.split())
        self.process = self.start()

    def start(self) -> subprocess.Popen[bytes]:
        pki = f"pki/{self.node}"
        serve = f"""felix-uring serve --node-id {self.node} --data-dir {self.node} --cores 1 --spin-us 0
            --client-listen {self.ip}:5000 --internal-listen {self.ip}:5001 --admin-listen {self.admin}
            --client-cert {pki}/client-cert.pem --client-key {pki}/client-key.pem --internal-tls-ca pki/ca.pem
            --internal-tls-cert {pki}/peer-cert.pem --internal-tls-key {pki}/peer-key.pem
            --segment-bytes 32MiB --prewritten-segments 1"""
        with Path(f"{self.node}.log").open("a") as log:
            return subprocess.Popen([*self.enter, *serve.split()], stdout=log, stderr=log)

    def restart(self) -> None:
        self.process.terminate()
        assert self.process.wait(PATIENCE_S) == 0, f"{self.node} did not stop cleanly"
        self.process = self.start()

    def trims(self) -> float:
        with urllib.request.urlopen(f"http://{self.admin}/metrics", timeout=PATIENCE_S) as answer:
            samples = re.findall(r"(?m)^felix_storage_retention_raises_total\S* (\S+)$", answer.read().decode())
        return sum(map(float, samples))


def await_healthy(brokers: list[Broker]) -> None:
    admins = [broker.admin for broker in brokers]
    run("felix-uring", "status", "--check", "--wait", "--timeout", f"{PATIENCE_S}s", *admins)


def start_etcd() -> None:
    url = f"http://{HUB}:2379"
    with Path("etcd.log").open("w") as log:
        subprocess.Popen(["etcd", "--listen-client-urls", url, "--advertise-client-urls", url], stderr=log)
    os.environ["FELIX_CATALOG"] = f"etcd://{HUB}:2379/felix-uring/long-run"
    os.environ["FELIX_TRUSTED_NETWORK"] = "true"
    init = ["felix-uring", "cluster", "init", "--yes"]
    until(lambda: subprocess.run(init, capture_output=True, check=False).returncode == 0, "etcd")


def set_up(retention_bytes: int) -> list[Broker]:
    for change in ("link set lo up", "link add switch up type bridge", f"address add {HUB}/24 dev switch"):
        run("ip", *change.split())
    start_etcd()
    nodes = [f"--node=broker-{number}" for number in (1, 2, 3)]
    run("felix-uring", "certs", "--dir", "pki", "--name", SERVER_NAME, "--signing-key", "k1", *nodes)
    brokers = [Broker(number) for number in (1, 2, 3)]

    def have_joined() -> bool:
        joined = json.loads(run("felix-uring", "cluster", "status", "--json"))["brokers"]
        return [broker["state"] for broker in joined] == ["live"] * len(brokers)

    until(have_joined, "three live brokers")
    manage("create", "tenant/t1", "--jwks-file", "pki/k1.jwks.json")
    safety = ["--replicas=3", "--consistency=quorum"]
    manage("create", STREAM, f"--shards={SHARDS}", *safety, f"--retention-bytes={retention_bytes}")
    await_healthy(brokers)
    token = run("felix-uring", "token", "--tenant", "t1", "--key-file", "pki/k1.pem", "--ttl", "7d")
    os.environ.update(FELIX_CA_FILE="pki/ca.pem", FELIX_SERVER_NAME=SERVER_NAME, FELIX_AUTH_TOKEN=token.strip())
    return brokers


def restart_in_turn(brokers: list[Broker]) -> None:
    """The rolling restart of docs/upgrading.md."""
    for broker in brokers:
        manage("drain", broker.node)
        broker.restart()
        await_healthy(brokers)
        print(f"restarted {broker.node}", flush=True)
    manage("rebalance")


def check_report(path: Path, brokers: list[Broker]) -> None:
    report = json.loads(path.read_text())
    verify = report["verify"]
    assert report["unverified"]["records"] == 0, report["unverified"]
    assert verify["checked"] >= report["result"]["records"] > 0, verify
    assert not verify["findings"], verify
    for broker in brokers:
        assert any(warning.startswith(broker.node) for warning in report["warnings"]), report["warnings"]


def load_and_restart(seconds: int, rate: int, out: Path) -> None:
    kept_s = min(KEPT_SHARE * seconds, KEPT_S)
    brokers = set_up(int(rate * PAYLOAD_BYTES * kept_s / SHARDS))
    report = out / "long-run.json"
    forward = f"""felix-bench forward {STREAM} --addr {",".join(f"{broker.ip}:5000" for broker in brokers)}
        --admin {",".join(broker.admin for broker in brokers)} --rate {rate} --payload-bytes {PAYLOAD_BYTES}
        --batch {BATCH} --rounds 1 --duration {seconds}s"""
    load = subprocess.Popen([*forward.split(), "--json", str(report)])
    time.sleep(0.4 * seconds)
    restart_in_turn(brokers)
    assert load.poll() is None, "the load ended before the last restart; give it longer"
    status = load.wait(seconds + PATIENCE_S)
    print(run("felix-bench", "plot", report), end="")
    assert status == 0, f"felix-bench ended with {status}"
    check_report(report, brokers)
    assert sum(broker.trims() for broker in brokers) > 0, "retention has trimmed nothing; give it longer"
    print("ok: one report and one plot, every acknowledged record verified")


def seconds_of(text: str) -> int:
    """A number of seconds, or of minutes or hours with `m` or `h`."""
    return int(text.rstrip("smh")) * {"m": 60, "h": 3600}.get(text[-1:], 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="?", type=Path, default=ROOT / "target/release", help="the built programs")
    parser.add_argument("duration", nargs="?", type=seconds_of, default="10m", help="as 90s or 10m (the default)")
    parser.add_argument("--rate", type=int, default=5000, help="records a second; a debug build needs fewer")
    parser.add_argument("--out", type=Path, default=ROOT / "target", help="where long-run.json and long-run.svg go")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.isolated:
        assert os.getpid() == 1, "not in a namespace of its own"
        load_and_restart(args.duration, args.rate, args.out)
        return 0
    if not shutil.which("etcd"):
        sys.exit("etcd is not on the PATH")
    isolate = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
    isolate += ["--map-root-user"] if os.getuid() else []
    programs = args.programs.resolve()
    inner = [sys.executable, str(Path(__file__).resolve()), str(programs), str(args.duration), "--isolated"]
    inner += [f"--rate={args.rate}", f"--out={args.out.resolve()}"]
    path = f"{programs}:{os.environ['PATH']}:/usr/sbin"
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        status = subprocess.run([*isolate, *inner], cwd=work, env={"PATH": path}, check=False).returncode
        if status:
            for log in sorted(Path(work).glob("broker-*.log")):
                print(f"{log.name}:", *log.read_text().splitlines()[-10:], sep="\n  ", file=sys.stderr)
    return status


if __name__ == "__main__":
    sys.exit(main())
