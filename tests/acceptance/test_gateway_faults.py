"""An ordered queue, an event stream and a lock through two gateways, while a leader and a gateway die and brokers roll.

No acknowledged job may be lost, doubled or first finished out of order. The event stream must have each record once.
The lock must never have two holders, and its fencing tokens must rise.
"""

import itertools
import json
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from gateways import BROKEN, CACHES, STREAMS, Gateway
from harness import until

JOBS, LOCK = f"{STREAMS}/jobs", f"{CACHES}/locks/keys/lock"
SETTINGS = """--shards 12 --replicas 3 --keep-for billing --group-order shard --group-max-attempts 1000
    --group-visibility-timeout 3s"""
PUBLISHERS, WORKERS, RIVALS, BATCH = 8, 8, 8, 20
# The jobs are spread over about the time that the faults take.
SECONDS = 25
LOCK_TTL_S = 2


class Pair:
    """A connection to each gateway, used in turns."""

    def __init__(self, gateways):
        self.callers = itertools.cycle([gateway.caller() for gateway in gateways])

    def ask(self, *request, **more):
        """`None` if the gateway has gone, so that the outcome is unknown."""
        try:
            return next(self.callers).ask(*request, **more)
        except BROKEN:
            return None


class Run:
    def __init__(self, gateways, jobs):
        self.gateways = gateways
        self.jobs = jobs
        self.faults_are_over = threading.Event()
        self.is_over = threading.Event()
        # The shard and offset of each acknowledged job, by its payload `KEY,NUMBER`.
        self.acknowledged = {}
        self.longest_pause_s = 0
        self.errors = []
        # In the order of their first runs.
        self.finished = {}
        self.events = []
        # When each holder of the lock began and ended, and its fencing token.
        self.holds = []

    def publish(self, publisher):
        pair = Pair(self.gateways)
        numbers = itertools.count()
        period_s = SECONDS * PUBLISHERS * BATCH / self.jobs
        while len(self.acknowledged) < self.jobs or not self.faults_are_over.is_set():
            keys = [f"{publisher}-{key}" for key in range(BATCH // 2)] * 2
            records = [{"key": key, "payload": f"{key},{next(numbers)}"} for key in keys]
            began = time.monotonic()
            answer = pair.ask("POST", f"{JOBS}/batch", {"records": records})
            took_s = time.monotonic() - began
            self.longest_pause_s = max(self.longest_pause_s, took_s)
            if answer and answer.status == 200:
                for record, place in zip(records, answer.json()["records"], strict=True):
                    self.acknowledged[record["payload"]] = place["shard"], place["offset"]
            elif answer:
                self.errors.append(answer.body[:300])
            time.sleep(max(0, period_s - took_s))

    def work(self):
        """A pair alternates, so each ack goes to another gateway than its poll."""
        pair = Pair(self.gateways)
        while not self.is_over.is_set():
            answer = pair.ask("POST", f"{JOBS}/groups/billing/poll?limit=200&wait_ms=500")
            jobs = answer.json()["records"] if answer and answer.status == 200 else []
            for job in jobs:
                self.finished.setdefault(job["payload"])
            receipts = [job["receipt"] for job in jobs]
            for _ in self.gateways:
                if not jobs or pair.ask("POST", f"{JOBS}/groups/billing/ack", {"receipts": receipts}):
                    break

    def follow(self):
        """It begins at the gateway that is killed."""
        last_id = None
        for gateway in itertools.cycle(self.gateways):
            if self.is_over.is_set():
                return
            try:
                for event in gateway.caller().events(f"{JOBS}/events", last_id):
                    last_id = event.get("id", last_id)
                    if "data" in event and "event" not in event:
                        self.events.append(json.loads(event["data"]))
            except BROKEN:
                pass

    def compete(self):
        pair = Pair(self.gateways)
        while not self.is_over.is_set():
            expiry = time.monotonic() + LOCK_TTL_S
            answer = pair.ask("PUT", f"{LOCK}?ttl_ms={LOCK_TTL_S * 1000}", b"", headers={"If-None-Match": "*"})
            began = time.monotonic()
            time.sleep(0.01)
            if answer and answer.status == 204:
                etag = answer.headers["ETag"]
                if began < expiry:
                    self.holds.append((began, min(expiry, time.monotonic()), int(etag.strip('"'))))
                pair.ask("DELETE", LOCK, headers={"If-Match": etag})


def cause_faults(cluster, run):
    def let_work():
        jobs = len(run.acknowledged)
        holds = len(run.holds)
        until(lambda: len(run.acknowledged) > jobs + run.jobs / 20 and len(run.holds) > holds + 5, "work")

    def leader_of_lock():
        return cluster.leader("cache/t1/default/locks/0")

    let_work()
    # Each broker also leads shards of the queue.
    leader = leader_of_lock()
    leader.kill()
    until(lambda: leader_of_lock() not in (leader, None), "a failover")
    let_work()
    leader.start()
    leader.wait_until("caught-up")
    run.gateways[0].process.kill()
    let_work()
    run.gateways[0].start()
    for broker in cluster.brokers:
        broker.restart()
        let_work()


def judge(run, log):
    places = {record["payload"]: (record["shard"], record["offset"]) for record in log}
    if len(places) != len(log):
        yield f"{len(log) - len(places)} jobs are stored twice"
    for job, (shard, offset) in run.acknowledged.items():
        if job not in places or offset is not None and places[job] != (shard, offset):
            yield f"{job} was acknowledged at {shard, offset}, and is at {places.get(job)}"
    numbers = defaultdict(list)
    for job in filter(run.acknowledged.__contains__, run.finished):
        key, number = job.split(",")
        numbers[key].append(int(number))
    yield from (
        f"the jobs of {key} were finished out of order" for key, seen in numbers.items() if seen != sorted(seen)
    )
    by_shard = sorted(run.events, key=lambda record: record["shard"])
    if [record["payload"] for record in by_shard] != [record["payload"] for record in log]:
        yield f"the event stream has {len(by_shard)} records, which are not the {len(log)} of the log"
    for (_, end, token), (start, _, next_token) in itertools.pairwise(sorted(run.holds)):
        if start < end or next_token <= token:
            yield f"the lock went from token {token} to {next_token} after {start - end:.3f} s"
    yield from (f"a publish got {error}" for error in Counter(run.errors))


@pytest.mark.takes(40)
def test_queue_events_and_lock(cluster, sizes):
    cluster.serve(3, fails_over=True)
    cluster.manage("create", "stream/t1/default/jobs", *SETTINGS.split())
    cluster.create("cache", "locks")
    run = Run([Gateway(cluster) for _ in range(2)], sizes.get("jobs", 10_000))
    with ThreadPoolExecutor(64) as pool:
        try:
            others = [pool.submit(task) for task in [run.follow, *[run.work] * WORKERS, *[run.compete] * RIVALS]]
            publishers = [pool.submit(run.publish, number) for number in range(PUBLISHERS)]
            cause_faults(cluster, run)
            run.faults_are_over.set()
            for publisher in publishers:
                publisher.result()
            log = list(map(json.loads, cluster.command("consume", "stream/t1/default/jobs", "--json").splitlines()))
            until(lambda: all(record["payload"] in run.finished for record in log), "every job")
            until(lambda: len(run.events) >= len(log), "every event")
        finally:
            run.jobs = 0
            run.faults_are_over.set()
            run.is_over.set()
            for gateway in run.gateways:
                gateway.process.kill()
        for task in others:
            task.result()
    print(f"{len(run.acknowledged)} jobs acknowledged, {len(log)} stored; the lock was held {len(run.holds)} times")
    print(f"the longest publish took {run.longest_pause_s:.2f} s")
    failures = list(itertools.islice(judge(run, log), 20))
    if "max_pause" in sizes and run.longest_pause_s > sizes["max_pause"]:
        failures.append(f"a publish paused for more than {sizes['max_pause']} s")
    assert not failures, "\n".join(failures)
