#!/usr/bin/env python3
"""Runs the work queue with which docs/groups.md begins: first as it is written, and then under load and faults.

It needs the published Python client, and etcd on the PATH.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import sys
import time
from pathlib import Path

from first_week import next_line
from local import PATIENCE_S, ROOT, local, publish_keyed, until

JOBS, GROUP = "stream/t1/default/jobs", "billing"
WORKERS = 8
MIB = 1 << 20
SEGMENT_BYTES = 12 * MIB
# Of all jobs together. A shard gets twice its backlog limit, so the publisher has to wait for the workers.
TOTAL_BYTES = 192 * MIB
BACKLOG_BYTES = 8 * MIB
RETENTION_BYTES = 64 << 10
# The open segment, a prewritten one, and twice the two segments that hold the last records of the shards.
LEFT_BYTES = 6 * SEGMENT_BYTES
SLOW_RUN_S = 60
# The example's worker, with jobs that note their end in one file. Some fail at their first attempt.
WORKER = """\
import os, sys, time
import example

finished = os.open("finished", os.O_WRONLY | os.O_APPEND)

def handle(shard, job):
    number = int(bytes(job.payload).partition(b",")[0])
    if number % 499 == 0 and job.attempts == 1:
        raise ValueError(f"job {number} fails, as planned")
    if os.path.exists("slow"):
        time.sleep(float(sys.argv[1]))
    os.write(finished, b"%d %d %d\\n" % (shard, job.offset, number))

example.handle = handle
example.work()
"""


def first_block(language):
    return re.search(rf"(?ms)^```{language}\n(.*?)^```", (ROOT / "docs/groups.md").read_text())[1]


def start_queue(c):
    storage = f"--segment-bytes {SEGMENT_BYTES} --prewritten-segments 1 --retention-grace-s 0"
    c.up(f"--nodes 3 --catalog etcd -- {storage}")
    c.run(first_block("sh"))
    (c.work / "example.py").write_text(first_block("python"))


def total(c, column):
    shards = json.loads(c.run(f"felix-uring group describe {JOBS} {GROUP} --json"))["shards"]
    return sum(shard[column] for shard in shards)


def wait_until_redundant(c):
    """Returns once every shard of the queue could do without its leader."""
    c.run("felix-uring cluster status --check --wait")
    for shard in json.loads(c.run(f"felix-uring cluster shards {JOBS} --json"))["shards"]:
        c.replaceable_leader(f"{JOBS}/{shard['shard']}")


def process_of(c, node):
    """The process id of a broker that `cluster up` runs, or None."""
    for children in Path(f"/proc/{c.process.pid}/task").glob("*/children"):
        for child in children.read_text().split():
            with contextlib.suppress(OSError):
                if node["client"] in Path(f"/proc/{child}/cmdline").read_text().split("\0"):
                    return int(child)
    return None


def start_again(c, node):
    """Lets `cluster up` replace a broker that has been told to stop, or was killed."""
    until(lambda: process_of(c, node) is None, "the broker has ended")

    def has_started():
        c.process.send_signal(signal.SIGUSR1)
        time.sleep(0.5)
        return process_of(c, node) is not None

    until(has_started, "the broker has started")
    c.run(f"felix-uring status --ready --wait {node['admin']} && felix-uring cluster status --check --wait")


def example(c, _):
    """The worker does the jobs of every shard, before and after the death of the broker that it dialled first."""
    start_queue(c)
    # A batch whose ack is lost with the broker comes again after this time.
    c.run(f"felix-uring cluster set {JOBS} --group-visibility-timeout 10s --yes --wait")
    worker = c.start(f'exec "{sys.executable}" -u example.py', stderr=None, bufsize=0)

    def check_jobs(first):
        missing = {str(number) for number in range(first, first + 100)}
        c.run(publish_keyed(JOBS), "\n".join(sorted(missing)).encode())
        while missing:
            missing.discard(next_line(worker).split()[-1])

    check_jobs(0)
    wait_until_redundant(c)
    os.kill(c.facts["nodes"][0]["pid"], signal.SIGKILL)
    check_jobs(100)


class Load:
    def __init__(self, c, jobs):
        self.c = c
        self.jobs = jobs
        self.padding = b"x" * (TOTAL_BYTES // jobs)
        self.workers = {}  # by the paths of their logs
        self.publisher = None
        (c.work / "finished").touch()
        (c.work / "worker.py").write_text(WORKER)

    def publish(self, numbers):
        with (self.c.work / "jobs").open("wb") as file:
            file.writelines(b"%d,%s\n" % (number, self.padding) for number in numbers)
        command = f"exec felix-uring publish {JOBS} --key-delimiter , --timeout {PATIENCE_S}s < jobs"
        self.publisher = self.c.start(command, stderr=None)

    def start_workers(self):
        """While the file `slow` exists, jobs take so long that they outlast the faults."""
        (self.c.work / "slow").touch()
        job_s = min(WORKERS * SLOW_RUN_S / self.jobs, 0.1)
        for number in range(WORKERS):
            log = self.c.work / f"worker-{number}.log"
            with log.open("wb") as file:
                self.workers[log] = self.c.start(f'exec "{sys.executable}" worker.py {job_s}', stderr=file)

    def finished(self):
        """The shard, offset and number of each job that has ended, in that order."""
        for path, worker in self.workers.items():
            status, log = worker.poll(), path.read_text()
            assert status is None, f"{log[-1000:]}\na worker has ended with status {status}"
            unplanned = re.findall(r"(?m)^[\w.]+Error: .*(?<!as planned)\n", log)
            assert not unplanned, unplanned
        assert self.publisher.poll() in (None, 0), "the publisher has failed"
        lines = (self.c.work / "finished").read_bytes().split(b"\n")[:-1]
        return [tuple(map(int, line.split())) for line in lines]

    def count(self):
        return len({number for _, _, number in self.finished()})

    def wait_for(self, count):
        while (before := self.count()) < count:
            time.sleep(0.5)
            until(lambda: self.count() > before, "another job is done")

    def check_order(self):
        """Returns how many jobs were repeated."""
        finished = self.finished()
        seen, newest = set(), {}
        for shard, offset, _ in finished:
            if (shard, offset) not in seen:
                assert offset > newest.get(shard, -1), f"shard {shard} finished {offset} after {newest[shard]}"
                seen.add((shard, offset))
                newest[shard] = offset
        assert {number for _, _, number in finished} == set(range(self.jobs)), "jobs are lost"
        return len(finished) - self.jobs

    def stop_workers(self):
        for worker in self.workers.values():
            worker.terminate()
            worker.wait(PATIENCE_S)


def segment_bytes(c):
    """The size of the segment files of each broker."""

    def size(path):
        with contextlib.suppress(FileNotFoundError):
            return path.stat().st_size
        return 0

    logs = [Path(c.facts["dir"], node["node_id"], "data/core-log/0") for node in c.facts["nodes"]]
    return [sum(map(size, log.glob("seg-*.fxl"))) for log in logs]


def load(c, options):
    start_queue(c)
    limits = f"--retention-age 0s --retention-bytes {RETENTION_BYTES} --max-backlog-bytes {BACKLOG_BYTES}"
    pace = "--group-retry-delays 50ms --group-visibility-timeout 10s"
    c.run(f"felix-uring cluster set {JOBS} {limits} {pace} --yes --wait")
    jobs = options.jobs
    queue = Load(c, jobs)
    began = time.monotonic()

    # These wait far beyond the size limit, for a group that has not polled yet.
    queue.publish(range(jobs // 3))
    assert queue.publisher.wait(PATIENCE_S) == 0
    wait_until_redundant(c)
    assert min(segment_bytes(c)) >= TOTAL_BYTES // 3
    queue.publish(range(jobs // 3, jobs))
    queue.start_workers()
    queue.wait_for(jobs // 10)
    nodes = c.facts["nodes"]
    os.kill(nodes[0]["pid"], signal.SIGKILL)
    queue.wait_for(jobs // 4)
    start_again(c, nodes[0])
    done_at_restarts = queue.count()
    for node in nodes:
        os.kill(process_of(c, node), signal.SIGTERM)
        start_again(c, node)
    done_after_restarts = queue.count()
    (c.work / "slow").unlink()
    queue.wait_for(jobs)
    assert queue.publisher.wait(PATIENCE_S) == 0
    seconds = time.monotonic() - began
    until(lambda: total(c, "lag") == 0, "every job is acknowledged")
    assert total(c, "dead_letters") == 0
    repeated = queue.check_order()
    print(f"{jobs} jobs in {seconds:.0f} s, in order; {repeated} were repeated")
    print(f"the rolling restart began at job {done_at_restarts} and ended at job {done_after_restarts}")

    queue.stop_workers()
    try:
        until(lambda: max(segment_bytes(c)) <= LEFT_BYTES, "the disk space returns")
    finally:
        left = [size // MIB for size in segment_bytes(c)]
        print(f"{TOTAL_BYTES // MIB} MiB of jobs have left segments of {left} MiB on the brokers")


PARTS = {part.__name__: part for part in (example, load)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", help="the directory of felix-uring")
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--part", choices=PARTS, action="append")
    options = parser.parse_args()
    for name in options.part or PARTS:
        with local(options.programs) as c:
            PARTS[name](c, options)
        print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main()
