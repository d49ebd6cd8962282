"""Runs the work queue with which docs/groups.md begins: first as it is written, and then under load and faults."""

import contextlib
import json
import re
import sys
import time

import pytest
from harness import PATIENCE_S, ROOT, next_line, publish_keyed, until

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


def start_queue(cluster):
    cluster.up(3, "etcd", fails_over=True, segment_bytes=SEGMENT_BYTES, prewritten_segments=1, retention_grace_s=0)
    cluster.run(first_block("sh"))
    (cluster.work / "example.py").write_text(first_block("python"))


def wait_until_redundant(cluster):
    """Returns once every shard of the queue could do without its leader."""
    cluster.wait_until_healthy()
    for shard in json.loads(cluster.run(f"felix-uring cluster shards {JOBS} --json"))["shards"]:
        cluster.replaceable_leader(f"{JOBS}/{shard['shard']}")


def start_again(cluster, broker):
    broker.start()
    broker.wait_until("ready")
    cluster.wait_until_healthy()


@pytest.mark.takes(30)
def test_example(cluster):
    """The worker does the jobs of every shard, before and after the death of the broker that it dialled first."""
    start_queue(cluster)
    # A batch whose ack is lost with the broker comes again after this time.
    cluster.run(f"felix-uring cluster set {JOBS} --group-visibility-timeout 10s --yes --wait")
    worker = cluster.start(f'exec "{sys.executable}" -u example.py', stderr=None, bufsize=0)

    def check_jobs(first):
        missing = {str(number) for number in range(first, first + 100)}
        cluster.run(publish_keyed(JOBS), "\n".join(sorted(missing)).encode())
        while missing:
            missing.discard(next_line(worker).split()[-1])

    check_jobs(0)
    wait_until_redundant(cluster)
    cluster.brokers[0].kill()
    check_jobs(100)


class Load:
    def __init__(self, cluster, jobs):
        self.cluster = cluster
        self.jobs = jobs
        self.padding = b"x" * (TOTAL_BYTES // jobs)
        self.workers = {}  # by the paths of their logs
        self.publisher = None
        (cluster.work / "finished").touch()
        (cluster.work / "worker.py").write_text(WORKER)

    def publish(self, numbers):
        with (self.cluster.work / "jobs").open("wb") as file:
            file.writelines(b"%d,%s\n" % (number, self.padding) for number in numbers)
        command = f"exec felix-uring publish {JOBS} --key-delimiter , --timeout {PATIENCE_S}s < jobs"
        self.publisher = self.cluster.start(command, stderr=None)

    def start_workers(self):
        """While the file `slow` exists, jobs take so long that they outlast the faults."""
        (self.cluster.work / "slow").touch()
        job_s = min(WORKERS * SLOW_RUN_S / self.jobs, 0.1)
        for number in range(WORKERS):
            log = self.cluster.work / f"worker-{number}.log"
            with log.open("wb") as file:
                self.workers[log] = self.cluster.start(f'exec "{sys.executable}" worker.py {job_s}', stderr=file)

    def finished(self):
        """The shard, offset and number of each job that has ended, in that order."""
        for path, worker in self.workers.items():
            status = worker.poll()
            log = path.read_text()
            assert status is None, f"{log[-1000:]}\na worker has ended with status {status}"
            unplanned = re.findall(r"(?m)^[\w.]+Error: .*(?<!as planned)\n", log)
            assert not unplanned, unplanned
        assert self.publisher.poll() in (None, 0), "the publisher has failed"
        lines = (self.cluster.work / "finished").read_bytes().split(b"\n")[:-1]
        return [tuple(map(int, line.split())) for line in lines]

    def count(self):
        return len({number for _, _, number in self.finished()})

    def wait_for(self, count):
        while (before := self.count()) < count:
            time.sleep(0.5)
            until(lambda before=before: self.count() > before, "another job is done")

    def check_order(self):
        """Returns how many jobs were repeated."""
        finished = self.finished()
        seen = set()
        newest = {}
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


def segment_bytes(cluster):
    """The size of the segment files of each broker."""

    def size(path):
        with contextlib.suppress(FileNotFoundError):
            return path.stat().st_size
        return 0

    logs = [broker.data_dir / "core-log/0" for broker in cluster.brokers]
    return [sum(map(size, log.glob("seg-*.fxl"))) for log in logs]


@pytest.mark.takes(100)
def test_load_with_a_kill_and_a_rolling_restart(cluster, sizes):
    start_queue(cluster)
    limits = f"--retention-age 0s --retention-bytes {RETENTION_BYTES} --max-backlog-bytes {BACKLOG_BYTES}"
    pace = "--group-retry-delays 50ms --group-visibility-timeout 10s"
    cluster.run(f"felix-uring cluster set {JOBS} {limits} {pace} --yes --wait")
    jobs = sizes.get("jobs", 12_000)
    queue = Load(cluster, jobs)
    began = time.monotonic()

    # These wait far beyond the size limit, for a group that has not polled yet.
    queue.publish(range(jobs // 3))
    assert queue.publisher.wait(PATIENCE_S) == 0
    wait_until_redundant(cluster)
    assert min(segment_bytes(cluster)) >= TOTAL_BYTES // 3
    queue.publish(range(jobs // 3, jobs))
    queue.start_workers()
    queue.wait_for(jobs // 10)
    cluster.brokers[0].kill()
    queue.wait_for(jobs // 4)
    start_again(cluster, cluster.brokers[0])
    done_at_restarts = queue.count()
    for broker in cluster.brokers:
        broker.stop()
        start_again(cluster, broker)
    done_after_restarts = queue.count()
    (cluster.work / "slow").unlink()
    queue.wait_for(jobs)
    assert queue.publisher.wait(PATIENCE_S) == 0
    seconds = time.monotonic() - began
    until(lambda: cluster.group_total(JOBS, GROUP, "lag") == 0, "every job is acknowledged")
    assert cluster.group_total(JOBS, GROUP, "dead_letters") == 0
    repeated = queue.check_order()
    print(f"{jobs} jobs in {seconds:.0f} s, in order; {repeated} were repeated")
    print(f"the rolling restart began at job {done_at_restarts} and ended at job {done_after_restarts}")

    queue.stop_workers()
    try:
        until(lambda: max(segment_bytes(cluster)) <= LEFT_BYTES, "the disk space returns")
    finally:
        left = [size // MIB for size in segment_bytes(cluster)]
        print(f"{TOTAL_BYTES // MIB} MiB of jobs have left segments of {left} MiB on the brokers")
