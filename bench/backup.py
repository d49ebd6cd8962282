#!/usr/bin/env python3
"""Measures backup and restore in turns with a follower's catch-up, and publishers beside a backup.

    unshare --net --map-root-user bench/backup.py DIR [--megabytes 5000] [--shards 1] [--rounds 3]

DIR needs room for three times the data. The network namespace gets an MTU of 1500.
"""

import argparse
import hashlib
import json
import os
import random
import re
import shlex
import shutil
import statistics
import struct
import subprocess
import tempfile
import time
import zlib
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

STREAM = "stream/t1/default/orders"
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
def cluster(name: str) -> Iterator[tuple[str, str]]:
    """Runs one broker. Yields the flags of a backup command, and a command that publishes."""
    process = start(f"felix-uring cluster up --dir {name} --json -- --retention-bytes 256MiB")
    try:
        assert process.stdout
        facts = json.loads(process.stdout.readline())
        peer = f"--internal-tls-cert {name}/node-1/peer-cert.pem --internal-tls-key {name}/node-1/peer-key.pem"
        client = f"--addr {facts['nodes'][0]['client']} --ca {name}/ca.pem --token {facts['token']}"
        yield (
            f"--node-id node-1 --catalog {name}/catalog.toml --internal-tls-ca {name}/ca.pem {peer}",
            f"felix-bench forward {client} --stream events --direct --verify none --warmup 0s --rounds 1",
        )
    finally:
        process.terminate()
        process.wait()
        shutil.rmtree(name)


def fill(args: argparse.Namespace, access: str) -> None:
    """Restores a made-up backup of 1 KiB records of JSON. The load tool's own records compress too well."""

    def digest(data: bytes) -> str:
        return hashlib.sha256(data).hexdigest()[:16]

    def record() -> bytes:
        lines = [{"article": os.urandom(8).hex(), "cents": random.randrange(10**5)} for _ in range(30)]
        return json.dumps(lines).encode()[:1024]

    records, now = [record() for _ in range(1000)], struct.pack(">Q", time.time_ns() // 1000)
    block = (
        struct.pack(">I", 1000) + b"".join(struct.pack(">I", 1024) + it for it in records) + bytes(1000) + now * 1000
    )
    lengths, count, crc = struct.pack(">II", len(block), len(block)), args.megabytes // args.shards, 0
    with open("blocks", "wb") as file:
        file.write(struct.pack(">4sIQ", b"FLXB", 1, 0))
        for _ in range(count):
            crc = zlib.crc32(lengths + block, crc)
            file.write(lengths + struct.pack(">I", crc) + block)
        name = f"0-{1000 * count}-{0:016x}-{digest(now + records[-1])}-{file.tell()}-{crc:08x}.blocks"
    # A backup of the empty stream `events` gives the rest of the manifest.
    path = Path("seed/manifests", measured(f"create seed stream/t1/default/events {access}")[0]["id"] + ".manifest")
    text = path.read_text().split("\n")[1].replace("events", "orders")
    manifest = json.loads(text.replace(r'"shards\":1', rf'"shards\":{args.shards}'))
    manifest["names"][STREAM][0][0] |= {"end": 1000 * count, "files": [name]}
    manifest["names"][STREAM] *= args.shards
    text = json.dumps(manifest)
    path.write_text(f"felix-uring backup 1 {zlib.crc32(f'1{text}'.encode()):08x}\n{text}")
    for shard in range(args.shards):
        log = Path("seed/data", digest(f"{STREAM}/{shard}/1".encode()))
        log.mkdir()
        os.link("blocks", log / name)
    measured(f"restore seed --retention-bytes 0 --yes --wait --next-catalog source/catalog.toml {access}")
    os.remove("blocks")
    shutil.rmtree("seed")


def measure_rates(args: argparse.Namespace, access: str, figures: Figures) -> Any:
    """Leaves a backup in `saved`, and returns its report."""
    shutil.rmtree("saved", ignore_errors=True)
    catch_up = number("at # MB/s", f"felix-bench replicate --behind {args.megabytes // 5}MB --rounds 1 --data-dir .")
    figures["catch-up, MB/s"].append(catch_up)
    runs = {"backup": measured(f"create saved {STREAM} --rate 0 {access}")}
    with cluster("target") as (target, _):
        runs["restore"] = measured(f"restore saved {STREAM} --yes {target}")
    (saved,) = measured("list saved")[0]["backups"]
    for name, (_, seconds, mib) in runs.items():
        rate = saved["names"][0]["records"] * 1024 / 1e6 / seconds
        figures[f"{name}, MB/s"].append(rate)
        figures[f"{name} to catch-up"].append(rate / catch_up)
        figures[f"{name}, MiB of memory"].append(mib)
    return runs["backup"][0]


def measure_publishers(flags: str, publish: str) -> float:
    """The share of their rate that publishers keep beside a backup."""
    alone = number("# records/s", publish)
    backup = start(f"felix-uring backup create slow {STREAM} {flags}")
    beside = number("# records/s", publish)
    assert backup.poll() is None, "the backup ended too soon; raise --megabytes"
    backup.kill()
    backup.wait()
    shutil.rmtree("slow")
    return beside / alone


def measure_beside_retention(access: str, publish: str) -> float:
    """The seconds for a backup of a stream that is written at half the publishers' full rate, and trimmed."""
    half = int(number("# records/s", f"{publish} --duration 3s") / 2)
    publishers = start(f"{publish} --rate {half} --duration 600s")
    try:
        time.sleep(3)
        seconds = measured(f"create busy stream/t1/default/events {access}")[1]
        assert publishers.poll() is None, "the publishers ended before the backup"
    finally:
        publishers.kill()
        publishers.wait()
    shutil.rmtree("busy")
    return seconds


def measure(args: argparse.Namespace) -> Figures:
    figures: Figures = defaultdict(list)
    with cluster("source") as (access, publish):
        fill(args, access)
        for _ in range(args.rounds):
            first = measure_rates(args, access, figures)
        figures["size of the backup to its records"].append(first["written_bytes"] / first["read_bytes"])
        number("# records/s", f"{publish} --stream orders --rate 10000 --duration {args.megabytes}ms")
        second = measured(f"create saved {STREAM} {access}")[0]
        for name in ("read_bytes", "written_bytes"):
            figures[f"{name} after 1 % of new records, % of the first"].append(100 * second[name] / first[name])
        shutil.rmtree("saved")
        for _ in range(3 * args.rounds):
            for name, shape in SHAPES.items():
                for rate in ("", " --rate 16MiB"):
                    kept = measure_publishers(access + rate, f"{publish} --stream events --duration 1s {shape}")
                    figures[f"publishers of {name} keep{rate}"].append(kept)
        for name, shape in list(SHAPES.items()) * args.rounds:
            seconds = measure_beside_retention(access, f"{publish} --stream events {shape}")
            figures[f"backup beside {name} at half their rate, s"].append(seconds)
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
