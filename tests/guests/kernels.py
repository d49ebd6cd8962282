#!/usr/bin/env python3
"""Runs the programs on the oldest and the current kernel of Debian, each in an emulator.

    tests/guests/kernels.py PROGRAMS OLDEST CURRENT

PROGRAMS is the directory of felix-uring and felix-bench. The other two are unpacked kernel packages.
"""

import json
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from emulator import Drive, Guest, boot, installed

ROOT = Path(__file__).resolve().parents[2]
# An ordinary user with the limits of the systemd unit. Without their paths, the shell would run its own commands.
AS_USER = "/opt/prlimit --memlock=unlimited --nofile=65536 /opt/setpriv --reuid 1000 --regid 1000 --clear-groups"
# Polling and zeroing large segments would only spend emulated instructions.
SMALL = "--spin-us 0 --segment-bytes 12MiB --prewritten-segments 1"
# The guest's clock goes on while it waits for the host's disk.
PATIENT = "--disk-stall-ms 60000 --peer-request-timeout-ms 30000 --publish-answer-timeout-ms 60000"
BROKER_FLAGS = f"{SMALL} {PATIENT}"
STREAMS = "stream/t1/default"


class Cluster:
    """`felix-uring cluster up` in a guest. A second one in the same directory goes on with the data."""

    def __init__(self, guest: Guest, directory: str, flags: str) -> None:
        self.guest = guest
        self.directory = directory
        guest.run("rm -f /tmp/up.json /tmp/up.status")
        start = f"{AS_USER} felix-uring cluster up --dir {directory} --json {flags} {BROKER_FLAGS}"
        guest.run(f"""(
            set +e
            {start} >/tmp/up.json 2>/tmp/up.log &
            echo $! >/tmp/up.pid
            wait $!
            echo $? >/tmp/up.status
        ) >/dev/null 2>&1 &""")
        guest.wait_until("[ -s /tmp/up.json ] || [ -s /tmp/up.status ]")
        facts = guest.run("cat /tmp/up.json")
        assert facts, guest.run("cat /tmp/up.log")
        self.nodes = json.loads(facts)["nodes"]

    def run(self, script: str) -> str:
        return self.guest.run(f". {self.directory}/env\n{script}")

    def kill(self) -> None:
        self.guest.run("kill -9 " + " ".join(str(node["pid"]) for node in self.nodes))
        self.guest.wait_until("[ -s /tmp/up.status ]")

    def stop(self) -> None:
        self.guest.run("kill $(cat /tmp/up.pid)")
        self.guest.wait_until("[ -s /tmp/up.status ]")
        assert self.guest.run("cat /tmp/up.status") == "0\n", self.guest.run("cat /tmp/up.log")


def guest_programs(programs: Path) -> list[Path]:
    tools = [installed(name) for name in ("findmnt", "prlimit", "setpriv")]
    return [programs / "felix-uring", programs / "felix-bench", ROOT / "tuning/tune.sh", *tools]


def test_check(guest: Guest) -> None:
    guest.run(f"{AS_USER} felix-uring check --data-dir /data/check")
    report = json.loads(guest.run(f"{AS_USER} felix-uring check --data-dir /proc/check --json", 6))
    assert "data-directory" in [check["name"] for check in report["checks"] if check["status"] == "fail"], report


def test_check_names_kernel_workers(guest: Guest) -> None:
    assert "ok   kernel-workers: " in guest.run(f"{AS_USER} felix-uring check --data-dir /data/check")


def test_main_job(guest: Guest) -> None:
    load = "--rounds 1 --duration 1s --warmup 0s --no-probe --connections 2 --in-flight 4 --batch 16 --shards 4"
    guest.run(f"{AS_USER} felix-bench forward {load} --data-dir /data/bench --json /tmp/run.json -- {BROKER_FLAGS}")
    report = json.loads(guest.run("cat /tmp/run.json"))
    result, verified = report["result"], report["verify"]
    assert verified["checked"] >= result["records"] > 0, report
    assert result["failed"] == result["unknown"] == 0, report
    assert not any(verified[fault] for fault in ("missing", "duplicated", "reordered", "corrupt")), report


def test_kill_and_read_back(guest: Guest) -> None:
    flags = "--nodes 2 --cores-per-node 2 --shards 4 --replicas 2 -- --oversubscribe"
    cluster = Cluster(guest, "/data/kill", flags)
    # Sizes on both sides of a sector of either size.
    guest.run("for n in $(seq 400); do printf 'key%d,%0*d\\n' $n $((n * 13)) $n; done | sort >/tmp/records")
    assert int(guest.run("wc -c </tmp/records")) > 1_000_000
    cluster.run(f"felix-uring publish {STREAMS}/sharded --key-delimiter , </tmp/records")
    cluster.run("felix-uring cache put cache/t1/default/sharded key value")
    cluster.kill()

    cluster = Cluster(guest, "/data/kill", flags)
    cluster.run(f"felix-uring consume {STREAMS}/sharded >/tmp/read; sort /tmp/read | cmp - /tmp/records")
    assert cluster.run("felix-uring cache get cache/t1/default/sharded key").strip() == "value"
    cluster.run(f"echo later | felix-uring publish {STREAMS}/sharded")
    cluster.run("felix-uring status --check --wait --timeout 1m " + " ".join(node["admin"] for node in cluster.nodes))
    cluster.stop()


def test_retention(guest: Guest) -> None:
    cluster = Cluster(guest, "/data/retention", "-- --retention-bytes 1MiB")
    # 28 records of 1 MB fill two segments.
    guest.run("head -c 750000 /dev/urandom | base64 -w 0 >/tmp/record; echo >>/tmp/record")
    cluster.run(f"for _ in $(seq 28); do cat /tmp/record; done | felix-uring publish {STREAMS}/events")
    metrics = f"http://{cluster.nodes[0]['admin']}/metrics"
    guest.wait_until(f"wget -qO - {metrics} | grep -E '^felix_storage_segments_freed_total.* [1-9]'")
    cluster.run(f"felix-uring consume {STREAMS}/events --last 1 | cmp - /tmp/record")
    cluster.stop()


def test_tuning(guest: Guest) -> None:
    tune = "tune.sh --cores 1-1 --data-dir /data/new"
    queue = "cd /sys/block/nvme0c0n1/queue; cat rq_affinity nomerges wbt_lat_usec"
    interrupts = "cat /proc/irq/*/smp_affinity_list"
    before = guest.run(f"{queue}; {interrupts}")
    # An ordinary user may change nothing, and must not be told that all is done.
    guest.run(f"{AS_USER} {tune} --only irq --state /tmp/tuning.state --apply", 1)

    applied = guest.run(f"{tune} --apply")
    assert "does not let these interrupts move" in applied, applied
    assert guest.run(queue).split() == ["2", "2", "0"]
    # Interrupt 4 is the console's.
    assert guest.run("cat /proc/irq/4/smp_affinity_list") == "0\n"
    left = guest.run(tune)
    assert "\nwould " not in left, left
    guest.run("tune.sh --revert")
    assert guest.run(f"{queue}; {interrupts}") == before


def run_tests(guest: Guest, tests: Sequence[Callable[[Guest], None]]) -> None:
    for test in tests:
        started = time.monotonic()
        test(guest)
        print(f"  {test.__name__}: passed in {time.monotonic() - started:.0f} s", flush=True)


def main() -> None:
    programs, oldest, current = (Path(argument).resolve() for argument in sys.argv[1:])
    tests = [
        test_check,
        test_check_names_kernel_workers,
        test_main_job,
        test_kill_and_read_back,
        test_retention,
        test_tuning,
    ]
    hosts = [(oldest, "ext4", 512), (current, "xfs", 4096)]
    for kernel, file_system, sector_bytes in hosts:
        # Not /tmp, which may be in memory.
        with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
            drive = Drive(Path(work) / "drive", file_system, sector_bytes)
            drive.format()
            with boot(kernel, drive, guest_programs(programs)) as guest:
                assert int(guest.run("cat /sys/block/nvme0n1/queue/logical_block_size")) == sector_bytes
                print(f"Linux {guest.run('uname -r').strip()}, {file_system}, sectors of {sector_bytes} bytes")
                run_tests(guest, tests)
    print(f"kernels: {len(hosts) * len(tests)} passed, 0 failed")


if __name__ == "__main__":
    main()
