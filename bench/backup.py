#!/usr/bin/env python3
"""Measures backup and restore in turns with a follower's catch-up, and publishers beside a backup.

    unshare --net --map-root-user bench/backup.py DIR [--megabytes 5000] [--shards 1] [--rounds 3]

DIR needs room for three times the data. The network namespace gets an MTU of 1500.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

STREAM = "stream/t1/default/sharded"
SHAPES = {"batches": "", "singles": "--payload-bytes 100 --batch 1 --connections 8 --in-flight 64"}
Figures = dict[str, list[float]]


def start(line: str) -> "subprocess.Popen[str]":
    return subprocess.Popen(shlex.split(line), stdout=subprocess.PIPE, text=True)


def number(pattern: str, line: str) -> float:
    """Runs a command, and returns the number that stands at `#` in its output."""
    printed = subprocess.check_output(shlex.split(line), text=True)
    return float(re.findall(pattern.replace("#", r"([\d.,]+)"), printed)[0].replace(",", ""))


def measured(line: str) -> tuple[Any, float, float]:
    """Runs a backup command. Returns its report, its seconds and its peak memory in MiB."""
    began, process = time.monotonic(), start(f"felix-uring backup {line} --json")
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0 and process.stdout, line
    return json.load(process.stdout), time.monotonic() - began, usage.ru_maxrss / 1024


@contextmanager
def cluster(name: str, shards: int) -> Iterator[tuple[str, str]]:
    """Runs one broker. Yields the flags of a backup command, and a command that publishes."""
    process = start(f"felix-uring cluster up --dir {name} --shards {shards} --json")
    try:
        assert process.stdout
        facts = json.loads(process.stdout.readline())
        peer = f"--internal-tls-cert {name}/node-1/peer-cert.pem --internal-tls-key {name}/node-1/peer-key.pem"
        client = f"--addr {facts['nodes'][0]['client']} --ca {name}/ca.pem --token {facts['token']}"
        yield (
            f"--node-id node-1 --catalog {name}/catalog.toml --internal-tls-ca {name}/ca.pem {peer}",
            f"felix-bench forward {client} --direct --verify none --warmup 0s",
        )
    finally:
        process.terminate()
        process.wait()
        shutil.rmtree(name)


def measure_rates(args: argparse.Namespace, access: str, figures: Figures) -> int:
    """Leaves a backup in `saved`, and returns its size."""
    shutil.rmtree("saved", ignore_errors=True)
    catch_up = number("at # MB/s", f"felix-bench replicate --behind {args.megabytes // 5}MB --rounds 1 --data-dir .")
    figures["catch-up, MB/s"].append(catch_up)
    runs = {"backup": measured(f"create saved {STREAM} --rate 0 {access}")}
    with cluster("target", 1) as (target, _):
        runs["restore"] = measured(f"restore saved {STREAM} --as {STREAM}-again --yes {target}")
    (saved,) = measured("list saved")[0]["backups"]
    for name, (_, seconds, mib) in runs.items():
        rate = saved["names"][0]["records"] * 1024 / 1e6 / seconds
        figures[f"{name}, MB/s"].append(rate)
        figures[f"{name} to catch-up"].append(rate / catch_up)
        figures[f"{name}, MiB of memory"].append(mib)
    return int(saved["bytes"])


def measure_publishers(access: str, publish: str) -> float:
    """The share of their rate that publishers keep beside a backup."""
    alone = number("# records/s", publish)
    backup = start(f"felix-uring backup create slow {STREAM} {access}")
    beside = number("# records/s", publish)
    assert backup.poll() is None, "the backup ended too soon; raise --megabytes"
    backup.kill()
    backup.wait()
    shutil.rmtree("slow")
    return beside / alone


def measure(args: argparse.Namespace) -> Figures:
    figures: Figures = defaultdict(list)
    with cluster("source", args.shards) as (access, publish):
        # 100 MB a second, and then a hundredth of all that.
        number("# records/s", f"{publish} --stream sharded --rate 97657 --duration {args.megabytes * 10}ms")
        size = max(measure_rates(args, access, figures) for _ in range(args.rounds))
        figures["first backup, MB"].append(size / 1e6)
        number("# records/s", f"{publish} --stream sharded --rate 9766 --duration {args.megabytes}ms")
        second = measured(f"create saved {STREAM} {access}")[0]
        for name in ("read", "written"):
            figures[f"{name} after 1 % of new records, % of the first"].append(100 * second[f"{name}_bytes"] / size)
        shutil.rmtree("saved")
        for _ in range(3 * args.rounds):
            for name, shape in SHAPES.items():
                kept = measure_publishers(access, f"{publish} --stream events --duration 700ms {shape}")
                figures[f"publishers of {name} keep"].append(kept)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dir", type=Path)
    parser.add_argument("--programs", type=Path, default=Path(__file__).parents[1] / "target/release")
    for name, default in (("megabytes", 5000), ("shards", 1), ("rounds", 3)):
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    if "UP" in subprocess.check_output(["ip", "link", "show", "lo"], text=True):
        parser.error("run it in a new network namespace: unshare --net --map-root-user")
    subprocess.run(["ip", "link", "set", "lo", "mtu", "1500", "up"], check=True)
    os.environ["PATH"] = f"{args.programs.resolve()}:{os.environ['PATH']}"
    with tempfile.TemporaryDirectory(dir=args.dir.resolve()) as work:
        os.chdir(work)
        for name, values in measure(args).items():
            print(f"{name}: {statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})")


if __name__ == "__main__":
    main()
