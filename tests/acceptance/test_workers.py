"""Eight slow `consume --group --exec` workers do every job once, and at least once if workers and a leader die."""

import signal
import time

import pytest
from harness import PATIENCE_S, publish_keyed, until

JOBS = "stream/t1/default/jobs"
WORKERS = 8


def start_queue(cluster, sizes, fails_over=False):
    cluster.up(3, "etcd", fails_over=fails_over, group_visibility_timeout_ms=10_000)
    cluster.create("stream", "jobs", sizes.get("shards", 32))


class Crew:
    """Publishes the jobs, and runs the workers of one group. Each job adds its number to a file."""

    def __init__(self, cluster, group, sizes):
        self.cluster = cluster
        self.group = group
        self.jobs = sizes.get("jobs", 800)
        self.job_s = sizes.get("job_seconds", 0.02)
        cluster.run(f"seq {self.jobs} | {publish_keyed(JOBS)}")
        self.began = time.monotonic()
        (cluster.work / group).touch()
        self.workers = [self.start_worker() for _ in range(WORKERS)]

    def start_worker(self):
        job = f"read -r job; sleep {self.job_s}; echo $job >> {self.group}"
        command = f"exec felix-uring consume {JOBS} --group {self.group} --follow --exec '{job}'"
        return self.cluster.start(command, stderr=None)

    def done(self):
        assert all(worker.poll() is None for worker in self.workers), "a worker has ended"
        return (self.cluster.work / self.group).read_bytes().split()

    def wait_for(self, count):
        while (before := len(set(self.done()))) < count:
            time.sleep(0.5)
            until(lambda before=before: len(set(self.done())) > before, "another job is done")

    def kill_two(self):
        for _ in range(2):
            self.workers.pop(0).kill()
            self.workers.append(self.start_worker())

    def total(self, column):
        return self.cluster.group_total(JOBS, self.group, column)

    def finish(self):
        """Returns how many jobs were repeated."""
        jobs = self.jobs
        self.wait_for(jobs)
        until(lambda: self.total("lag") == 0, "every job is acknowledged")
        done = self.done()
        for worker in self.workers:
            worker.terminate()
            assert worker.wait(PATIENCE_S) == -signal.SIGTERM
        assert set(map(int, done)) == set(range(1, jobs + 1)) and self.total("dead_letters") == 0
        seconds = time.monotonic() - self.began
        print(f"{self.group}: {jobs} jobs done {len(done)} times in {seconds:.0f} s, no dead letter", flush=True)
        return len(done) - jobs


@pytest.mark.takes(10)
def test_every_job_runs_once(cluster, sizes):
    start_queue(cluster, sizes)
    assert Crew(cluster, "healthy", sizes).finish() == 0


def test_hand_overs(cluster, sizes):
    """Jobs that are running while each broker is drained in turn must not start again."""
    start_queue(cluster, sizes)
    (cluster.work / "busy").touch()
    (cluster.work / "started").touch()
    job = "read -r job; echo $job >> started; while [ -e busy ]; do sleep 0.2; done"
    cluster.run(f"felix-uring group seek {JOBS} long --to latest --yes; seq 4 | {publish_keyed(JOBS)}")
    command = f"exec felix-uring consume {JOBS} --group long --follow --exec '{job}'"
    workers = [cluster.start(command) for _ in range(WORKERS)]

    def started():
        return sorted((cluster.work / "started").read_bytes().split())

    until(lambda: len(started()) >= 4, "the jobs start")
    for broker in cluster.brokers:
        cluster.manage("drain", broker.node)
        cluster.manage("undrain", broker.node)
    (cluster.work / "busy").unlink()
    until(lambda: cluster.group_total(JOBS, "long", "lag") == 0, "every job is acknowledged")
    for worker in workers:
        worker.terminate()
        assert not (warnings := worker.communicate(timeout=PATIENCE_S)[1]), warnings
    assert started() == [b"1", b"2", b"3", b"4"], started()
    cluster.run(f"felix-uring group delete {JOBS} long --yes")


@pytest.mark.takes(15)
def test_killed_workers_and_leader(cluster, sizes):
    start_queue(cluster, sizes, fails_over=True)
    crew = Crew(cluster, "killed", sizes)
    crew.wait_for(crew.jobs // 4)
    crew.kill_two()
    cluster.replaceable_leader(f"{JOBS}/0").kill()
    crew.wait_for(crew.jobs // 2)
    crew.kill_two()
    crew.finish()
