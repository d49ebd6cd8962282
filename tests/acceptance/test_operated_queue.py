"""Works off a queue in which a tenth of the jobs fail, beside an operator who uses every repair.

The operator seeks, discards, redrives, changes settings, backs up, adds a broker and kills one. Each job must end up
finished, discarded or a dead letter, in the queue and in a copy that is restored from the backup.
"""

import json
import threading
import time
from collections import Counter

import felix
import pytest
from harness import PATIENCE_S, SCOPE, until

JOBS, COPY, GROUP = "stream/t1/default/jobs", "stream/t1/default/copy", "billing"
SHARDS, WORKERS, ROUNDS = 4, 8, 10
SETTINGS = """--keep-for billing,audit --retention-age 10s --max-backlog-bytes 64MiB
    --group-max-attempts 3 --group-retry-delays 200ms --group-visibility-timeout 5s"""


def is_hopeless(job):
    return job % 200 == 0


def fails(job, attempt, is_fixed):
    """A tenth of the jobs fail once. A hundredth fail until the worker is fixed, and half of those even then."""
    return is_hopeless(job) or (job % 100 == 0 and not is_fixed) or (job % 10 == 0 and attempt == 1)


class Queue:
    def __init__(self, cluster):
        self.cluster = cluster
        self.published = 0
        # The number of each job by its shard and offset, as the group `audit` has seen them.
        self.numbers = {}
        self.runs = Counter()
        # The shard and offset of each record that the operator has discarded.
        self.discarded = set()
        self.is_fixed = False
        self.is_over = threading.Event()

    def command(self, *words, given=""):
        """Runs a data command, and returns its lines of JSON. It is repeated while a shard changes its leader."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            ran = self.cluster.attempt(*words, "--json", given=given)
            if ran.returncode == 0:
                return [json.loads(line) for line in ran.stdout.splitlines()]
            assert not given and time.monotonic() < deadline, f"{words}: {ran.stderr}"
            time.sleep(0.5)

    def publish(self, count):
        lines = "".join(f"{job},job\n" for job in range(self.published, self.published + count))
        self.command("publish", JOBS, "--key-delimiter", ",", f"--timeout={PATIENCE_S}s", given=lines)
        self.published += count

    def audit(self):
        for record in self.command("consume", JOBS, "--group", "audit"):
            self.numbers[record["shard"], record["offset"]] = number_of(record["payload"])

    def shards(self, stream=JOBS):
        return self.command("group", "describe", stream, GROUP)[0]["shards"]

    def dead_letters(self, stream=JOBS):
        return self.command("group", "dead-letters", stream, GROUP)

    def work(self, shard):
        while not self.is_over.is_set():
            try:
                with self.cluster.connect(shard % 3) as client:
                    while not self.is_over.is_set():
                        self.run_batch(client, shard)
            except felix.FelixError:
                time.sleep(0.1)

    def run_batch(self, client, shard):
        group = (*SCOPE, "jobs", shard, GROUP)
        for record in client.group_poll(*group, max_records=20, wait=0.5):
            job = number_of(bytes(record.payload).decode())
            if fails(job, record.attempts, self.is_fixed):
                client.group_nack(*group, record)
            else:
                self.runs[job] += 1
                client.group_ack(*group, record.offset)

    def settled(self):
        """The jobs that have been finished or discarded."""
        return set(self.runs.copy()) | {self.numbers[place] for place in self.discarded if place in self.numbers}


def number_of(payload):
    return int(payload.partition(",")[0])


class Operator:
    def __init__(self, queue):
        self.queue = queue
        self.cluster = queue.cluster
        # The jobs that were published before the backup, and those that were settled before its end.
        self.saved = 0
        self.settled_at_backup = set()

    def seek(self, shard, offset):
        where = "--shard", shard, "--to", offset
        return self.queue.command("group", "seek", JOBS, GROUP, *where, "--yes")[0]["shards"][0]["to"]

    def seek_back(self):
        self.seek(0, "earliest")

    def seek_forward(self):
        to = self.seek(1, "latest")
        self.queue.discarded |= {(1, offset) for offset in range(to)}

    def discard(self):
        until(self.queue.dead_letters, "a dead letter")
        for letter in self.queue.dead_letters()[:5]:
            where = "--shard", letter["shard"], "--offset", letter["offset"]
            self.queue.command("group", "discard", JOBS, GROUP, *where, "--yes")
            self.queue.discarded.add((letter["shard"], letter["offset"]))

    def redrive(self):
        self.queue.is_fixed = True
        self.queue.command("group", "redrive", JOBS, GROUP, "--all", "--yes")

    def change_settings(self):
        self.cluster.manage("set", JOBS, "--keep-for", "billing,audit,spare", "--group-retry-delays", "50ms,1s")
        self.cluster.manage("set", JOBS, "--keep-for", "billing,audit", "--max-backlog-bytes", "32MiB")

    def back_up(self):
        self.saved = self.queue.published
        self.cluster.command("backup", "create", "backups", *self.cluster.brokers[0].peer_flags())
        self.queue.audit()
        self.settled_at_backup = self.queue.settled()

    def add_broker(self):
        broker = self.cluster.add_broker()
        if broker.node not in self.cluster.command("cluster", "status", "--shard", f"{JOBS}/0", "--json"):
            self.cluster.manage("move", f"{JOBS}/0", "--from", "node-1", "--to", broker.node)
        self.cluster.manage("move", f"{JOBS}/0", "--leader", broker.node)

    def kill_broker(self):
        self.cluster.wait_until_healthy()
        broker = self.cluster.leader(f"{JOBS}/0")
        broker.kill()
        broker.start()
        broker.wait_until("caught-up")

    def steps(self):
        return [
            self.discard,
            self.seek_back,
            self.change_settings,
            self.seek_forward,
            self.add_broker,
            self.seek_back,
            self.kill_broker,
            self.back_up,
            self.redrive,
            self.discard,
        ]


def judge_queue(queue):
    dead = {number_of(letter["payload"]) for letter in queue.dead_letters()}
    finished = set(queue.runs)
    discarded = queue.settled() - finished
    print(
        f"{queue.published} jobs: {len(finished)} finished, {len(discarded - dead)} discarded,"
        f" {len(dead - finished)} dead letters; {queue.runs.total() - len(finished)} runs were repeats"
    )
    failures = []
    if len(set(queue.numbers.values())) != queue.published:
        failures.append("the group `audit` has not got every job")
    if missing := set(range(queue.published)) - finished - discarded - dead:
        failures.append(f"{len(missing)} jobs are gone, such as {min(missing)}")
    if curable := [job for job in dead if not is_hopeless(job)]:
        failures.append(f"{len(curable)} dead letters were not redriven, such as {min(curable)}")
    if lost := sum(shard["lost"] for shard in queue.shards()):
        failures.append(f"the group has lost {lost} records")
    return failures


def judge_copy(queue, operator):
    cluster = queue.cluster
    restore = "backup", "restore", "backups", JOBS, "--as", COPY, "--yes", "--wait", f"--timeout={PATIENCE_S}s"
    cluster.command(*restore, *cluster.brokers[0].peer_flags())
    delivered = set()

    def is_drained():
        delivered.update(number_of(job["payload"]) for job in queue.command("consume", COPY, "--group", GROUP))
        return not any(shard["lag"] for shard in queue.shards(COPY))

    until(is_drained, "the copy is worked off")
    dead = {number_of(letter["payload"]) for letter in queue.dead_letters(COPY)}
    print(f"the copy of {operator.saved} jobs has delivered {len(delivered)}, and has {len(dead)} dead letters")
    missing = set(range(operator.saved)) - operator.settled_at_backup - delivered - dead
    return [f"the copy lacks {len(missing)} jobs, such as {min(missing)}"] if missing else []


@pytest.mark.takes(40)
def test_every_repair(cluster, sizes):
    jobs_a_round = sizes.get("jobs", 10_000) // ROUNDS
    cluster.serve(3, retention_grace_s=5)
    cluster.create("stream", "jobs", SHARDS)
    cluster.manage("set", JOBS, *SETTINGS.split())
    queue = Queue(cluster)
    cluster.at_end.callback(queue.is_over.set)
    operator = Operator(queue)
    workers = [threading.Thread(target=queue.work, args=[n % SHARDS], daemon=True) for n in range(WORKERS)]
    for worker in workers:
        worker.start()
    for step in operator.steps():
        queue.publish(jobs_a_round)
        step()
        queue.audit()
        print(f"{step.__name__}: {queue.published} jobs are published, {len(queue.runs)} finished")
        until(lambda: sum(shard["lag"] for shard in queue.shards()) < jobs_a_round, "the workers keep up")
    until(lambda: not any(shard["lag"] for shard in queue.shards()), "the queue is worked off")
    queue.is_over.set()
    for worker in workers:
        worker.join()
    failures = judge_queue(queue) + judge_copy(queue, operator)
    assert not failures, "\n".join(failures)
