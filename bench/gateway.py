#!/usr/bin/env python3
"""Measures the HTTP gateway with wrk, in turns with webdis in front of Redis with `appendfsync always`.

Batches are compared with `felix-bench forward --direct` to the same broker. Everything shares the host's CPUs.
Needs wrk, webdis and redis-server on the PATH, and root for a network namespace with an MTU of 1500.
"""

import argparse
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

# The namespace is the script's own, so these are free.
REDIS_PORT, WEBDIS_PORT = 6379, 7379
WEBDIS = f"http://127.0.0.1:{WEBDIS_PORT}"
STREAM, CACHE = "stream/t1/default/events", "cache/t1/default/primary"
SINGLE = "x" * 100
BATCH_RECORDS = 64
BATCH = json.dumps({"records": [{"payload": "x" * 1024}] * BATCH_RECORDS})


@contextlib.contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


def wrk(seconds: int, connections: int, method: str, url: str, body: str = "", token: str = "") -> float:
    """Requests a second. Every one must succeed."""
    script = f"wrk.method = '{method}'\n"
    script += f"wrk.body = '{body}'\n" if body else ""
    script += f"wrk.headers.Authorization = 'Bearer {token}'\n" if token else ""
    Path("load.lua").write_text(script)
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout=30s", "-s", "load.lua", url]
    report = subprocess.check_output(command, text=True)
    rate = re.search(r"Requests/sec: *([\d.]+)", report)
    if not rate or "Non-2xx" in report or "Socket errors" in report:
        sys.exit(report)
    return float(rate[1])


def webdis(seconds: int, connections: int, method: str, path: str, body: str = "") -> float:
    """Redis starts empty each time, since it keeps a stream in memory."""
    config = {"redis_port": REDIS_PORT, "http_host": "127.0.0.1", "http_port": WEBDIS_PORT, "logfile": "webdis.log"}
    Path("webdis.json").write_text(json.dumps(config | {"redis_host": "127.0.0.1", "daemonize": False}))
    redis = f"redis-server --bind 127.0.0.1 --port {REDIS_PORT} --appendonly yes --appendfsync always"
    redis += " --auto-aof-rewrite-percentage 0 --logfile redis.log"
    with tempfile.TemporaryDirectory(dir=".") as data, running(*redis.split(), "--save", "", "--dir", data):
        time.sleep(0.3)
        with running("webdis", "webdis.json"):
            time.sleep(0.5)
            with urllib.request.urlopen(f"{WEBDIS}/SET/k/{SINGLE}") as answer:
                if json.load(answer) != {"SET": [True, "OK"]}:
                    sys.exit("webdis does not reach Redis")
            return wrk(seconds, connections, method, WEBDIS + path, body)


def forward(programs: Path, seconds: int, facts: dict[str, str], broker: str) -> float:
    """Batches a second."""
    load = f"forward {STREAM} --direct --addr {broker} --no-probe --verify none --rounds 1 --warmup 0s --json run.json"
    access = ["--ca", facts["ca"], "--token", facts["token"], f"--duration={seconds}s"]
    subprocess.run([programs / "felix-bench", *load.split(), *access], check=True, capture_output=True)
    return float(json.loads(Path("run.json").read_text())["result"]["records_per_s"]) / BATCH_RECORDS


def compare(title: str, rounds: int, ours: Callable[[], float], theirs: Callable[[], float]) -> None:
    pairs = [(ours(), theirs()) for _ in range(rounds)]
    ratios = [our_rate / their_rate for our_rate, their_rate in pairs]
    rates = " | ".join(f"{statistics.median(rates):,.0f}" for rates in zip(*pairs, strict=True))
    print(
        f"| {title} | {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) | {rates} |", flush=True
    )


def measure(programs: Path, rounds: int, seconds: int) -> None:
    up = "cluster up --dir felix --json -- --retention-bytes 1GiB"
    with running(programs / "felix-uring", *up.split()) as cluster:
        assert cluster.stdout
        facts = json.loads(cluster.stdout.readline())
        ours = partial(wrk, seconds, token=facts["token"])
        stream, key = f"{facts['gateway']}/v1/{STREAM}", f"{facts['gateway']}/v1/{CACHE}/keys/k"
        ours(1, "PUT", key, SINGLE)
        print("| Load | Rate as a multiple of the other's | Requests a second | The other's |\n|---|---|---|---|")
        for count in (64, 500):
            publish = partial(ours, count, "POST", f"{stream}/records", SINGLE)
            append = partial(webdis, seconds, count, "PUT", "/XADD/s/*/v", SINGLE)
            compare(f"publishes of 100 B, {count} connections", rounds, publish, append)
            get = partial(webdis, seconds, count, "GET", "/GET/k")
            compare(f"gets of 100 B, {count} connections", rounds, partial(ours, count, "GET", key), get)
        direct = partial(forward, programs, seconds, facts, facts["nodes"][0]["client"])
        batches = partial(ours, 64, "POST", f"{stream}/batch", BATCH)
        compare("batches of 64 x 1 KiB, 64 connections", rounds, batches, direct)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of the built programs")
    parser.add_argument("--data-dir", default="/var/tmp")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.inside:
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--inside"])
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    os.environ["no_proxy"] = "127.0.0.1"
    programs = args.programs.resolve()
    with tempfile.TemporaryDirectory(dir=args.data_dir) as work, contextlib.chdir(work):
        measure(programs, args.rounds, args.seconds)


if __name__ == "__main__":
    main()
