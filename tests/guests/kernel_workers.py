#!/usr/bin/env python3
"""Counts the ring operations that a kernel hands to its workers while a broker commits single records.

    tests/guests/kernel_workers.py PROGRAMS [--no-multipath] [--rate N] KERNEL...

PROGRAMS is the directory of felix-uring and felix-bench, and each KERNEL an unpacked kernel package.
This is a measurement for docs/tuning.md, and no test.
"""

import argparse
import re
import tempfile
from pathlib import Path

from emulator import Drive, Guest, boot
from kernels import AS_USER, STREAMS, Cluster, guest_programs

TRACING = "/sys/kernel/tracing"
LOAD = "--direct --batch 1 --payload-bytes 100 --connections 1 --rounds 1 --warmup 0s --no-probe"


def count_commits(cluster: Cluster) -> int:
    metrics = cluster.run(f"wget -qO - http://{cluster.nodes[0]['admin']}/metrics")
    return sum(map(int, re.findall(r"^felix_storage_commits_total\S* (\d+)", metrics, re.MULTILINE)))


def measure(guest: Guest, mount_option: str, rate: int) -> str:
    guest.run(f"mount -o remount,{mount_option} /data")
    assert ("lazytime" in guest.run("grep ' /data ' /proc/mounts")) == (mount_option == "lazytime")
    cluster = Cluster(guest, f"/data/{mount_option}", "--")
    # The first commits meet a log that is still being set up. Metrics are up to a second old.
    publish = f"{AS_USER} felix-bench forward {STREAMS}/events {LOAD} --rate {rate}"
    cluster.run(f"{publish} --duration 200ms; sleep 2")
    before = count_commits(cluster)

    event = f"{TRACING}/events/io_uring/io_uring_queue_async_work"
    guest.run(f"echo >{TRACING}/trace; echo 1 >{event}/enable")
    cluster.run(f"{publish} --duration 2s")
    # Workers have the second name on Linux 5.10.
    workers = guest.run("grep -hsA 60 -E '^Name:.(iou-wrk|io_wqe_worker)' /proc/*/task/*/status || true")
    guest.run(f"echo 0 >{event}/enable; sleep 2")

    handed_over = guest.run(f"cat {TRACING}/trace").count("io_uring_queue_async_work")
    commits = count_commits(cluster) - before
    cpus = sorted(set(re.findall(r"^Cpus_allowed_list:\t(\S+)", workers, re.MULTILINE)))
    cluster.stop()
    return f"{handed_over} handed over for {commits} commits; workers may run on CPUs {cpus}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path)
    parser.add_argument("kernels", type=Path, nargs="+")
    parser.add_argument("--no-multipath", action="store_true")
    parser.add_argument("--rate", type=int, default=200, help="publishes a second")
    arguments = parser.parse_args()
    for kernel in arguments.kernels:
        for file_system in ("ext4", "xfs"):
            with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
                drive = Drive(Path(work) / "drive", file_system, 4096, multipath=not arguments.no_multipath)
                drive.format()
                with boot(kernel, drive, guest_programs(arguments.programs)) as guest:
                    guest.run(f"mount -t tracefs tracefs {TRACING}")
                    release = guest.run("uname -r").strip()
                    for option in ("nolazytime", "lazytime"):
                        print(
                            f"Linux {release}, {file_system}, {option}: {measure(guest, option, arguments.rate)}",
                            flush=True,
                        )


if __name__ == "__main__":
    main()
