#!/usr/bin/env python3
"""Eight slow `consume --group --exec` workers do every job once, and at least once if workers and a leader are killed."""

import argparse
import json
import os
import signal
import time

from local import PATIENCE_S, local, publish_keyed, until

JOBS = "stream/t1/default/jobs"
WORKERS = 8


def total(cluster, group, column):
    shards = json.loads(cluster.run(f"felix-uring group describe {JOBS} {group} --json"))["shards"]
    return sum(shard[column] for shard in shards)


class Crew:
    """The workers of one group. Each job adds its number to a file."""

    def __init__(self, cluster, group, options):
        self.cluster = cluster
        self.group = group
        self.options = options
        self.began = time.monotonic()
        (cluster.work / group).touch()
        self.workers = [self.start_worker() for _ in range(WORKERS)]

    def start_worker(self):
        job = f"read -r job; sleep {self.options.job_seconds}; echo $job >> {self.group}"
        command = f"exec felix-uring consume {JOBS} --group {self.group} --follow --exec '{job}'"
        return self.cluster.start(command, stderr=None)

    def done(self):
        assert all(worker.poll() is None for worker in self.workers), "a worker has ended"
        return (self.cluster.work / self.group).read_bytes().split()

    def wait_for(self, count):
        while (before := len(set(self.done()))) < count:
            time.sleep(0.5)
            until(lambda: len(set(self.done())) > before, "another job is done")

    def kill_two(self):
        for _ in range(2):
            self.workers.pop(0).kill()
            self.workers.append(self.start_worker())

    def total(self, column):
        return total(self.cluster, self.group, column)

    def finish(self):
        """Returns how many jobs were repeated."""
        jobs = self.options.jobs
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


def hand_overs(cluster):
    """Jobs that are running while each broker is drained in turn must not start again."""
    (cluster.work / "busy").touch()
    (cluster.work / "started").touch()
    job = 'read -r job; echo $job >> started; while [ -e busy ]; do sleep 0.2; done'
    cluster.run(f"felix-uring group seek {JOBS} long --to latest --yes; seq 4 | {publish_keyed(JOBS)}")
    command = f"exec felix-uring consume {JOBS} --group long --follow --exec '{job}'"
    workers = [cluster.start(command) for _ in range(WORKERS)]

    def started():
        return sorted((cluster.work / "started").read_bytes().split())

    until(lambda: len(started()) >= 4, "the jobs start")
    for node in cluster.facts["nodes"]:
        cluster.run(f"felix-uring cluster drain {node['node_id']} --yes --wait")
        cluster.run(f"felix-uring cluster undrain {node['node_id']} --yes --wait")
    (cluster.work / "busy").unlink()
    until(lambda: total(cluster, "long", "lag") == 0, "every job is acknowledged")
    for worker in workers:
        worker.terminate()
        assert not (warnings := worker.communicate(timeout=PATIENCE_S)[1]), warnings
    assert started() == [b"1", b"2", b"3", b"4"], started()
    print("4 jobs ran once through the drain of each broker", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", help="the directory of felix-uring")
    parser.add_argument("--shards", type=int, default=512)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--job-seconds", type=float, default=0.02)
    options = parser.parse_args()
    with local(options.programs) as cluster:
        cluster.up("--nodes 3 --catalog etcd -- --group-visibility-timeout-ms 10000")
        shape = f"--shards {options.shards} --replicas 3 --consistency quorum"
        cluster.run(f"felix-uring cluster create {JOBS} {shape} --yes --wait")
        cluster.run(f"seq {options.jobs} | {publish_keyed(JOBS)}")
        assert Crew(cluster, "healthy", options).finish() == 0

        hand_overs(cluster)
        cluster.run(f"felix-uring group delete {JOBS} long --yes")

        crew = Crew(cluster, "killed", options)
        crew.wait_for(options.jobs // 4)
        crew.kill_two()
        os.kill(cluster.replaceable_leader(f"{JOBS}/0")["pid"], signal.SIGKILL)
        crew.wait_for(options.jobs // 2)
        crew.kill_two()
        crew.finish()


if __name__ == "__main__":
    main()
