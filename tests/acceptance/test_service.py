"""A service that subscribes, watches and polls for each request, beside rolling restarts that wait for /caught-up.

It uses the published Python client, and leaves closed subscriptions on a quiet stream until they pass the client's
1,024 event streams, `max-subscriptions` and `max-connections` many times. It passes if no limit refuses anything, no
other refusal lasts, no event is lost or repeated, and memory and connections are level in the second half. A restart
would hide a leak, so after the first quarter the leader of the quiet stream is left running, and is the one judged.
"""

import os
import threading
import time
from collections import Counter

import felix
import pytest
from harness import PATIENCE_S, SCOPE, memory_mib, until

MAX_CONNECTIONS = 60
SHARDS = 6
# The published client needs up to 13 s to get past a broker that has gone.
LONGEST_OUTAGE_S = 30
ROLLS = 12
MEMORY_SLACK_MIB = 8
CONNECTION_SLACK = 8
# One request in so many also does the following.
EXCHANGE_EVERY, NEW_CLIENT_EVERY, SECOND_CLIENT_EVERY, SHARDED_EVERY = 10, 20, 2, 50
# Longer than 1,024 closed subscriptions take, so that the readers that stay open are reclaimed too.
NEWS_EVERY = 2500


class Reader:
    """A subscription that stays open for the whole run, and is never opened again."""

    def __init__(self, name, receive):
        self.name = name
        self.receive = receive
        self.seen = []
        self.error = None

    def read(self, timeout):
        try:
            while self.error is None and (item := self.receive(timeout=timeout)) is not None:
                if isinstance(item, felix.ShardRecord):
                    item = item.event
                if isinstance(item, felix.Event):
                    self.seen.append(bytes(item.payload))
                elif isinstance(item, felix.CacheChange):
                    self.seen.append(bytes(item.value))
        except felix.FelixError as error:
            self.error = error


class Service:
    def __init__(self, cluster):
        self.cluster = cluster
        self.client = cluster.connect(0)
        self.second = cluster.connect(1)
        self.requests = 0
        self.errors = Counter()
        self.failures = []
        self.failing_since = {}
        self.longest_outage_s = 0
        self.exchanges = 0
        self.quiet_end = 0
        self.news = []
        self.jobs = set()
        self.jobs_done = set()
        watch = self.client.watch_cache(*SCOPE, "state", felix.CacheWatchFilter.key("news"))
        self.readers = [
            Reader("the subscription", self.client.subscribe(*SCOPE, "quiet").next_event),
            Reader("the sharded subscription", self.client.subscribe_sharded(*SCOPE, "quiet").next_event),
            Reader("the watch", watch.recv),
        ]

    def attempt(self, step):
        """An outage of a step lasts from its first failed call to the end of the next that works."""
        began = self.failing_since.setdefault(step.__name__, time.monotonic())
        try:
            step()
            del self.failing_since[step.__name__]
        except felix.FelixError as error:
            kind = f"{step.__name__}: {type(error).__name__} {error.code}: {str(error)[:100]}"
            if kind not in self.errors:
                print(f"request {self.requests} has the first error in {kind}", flush=True)
            self.errors[kind] += 1
            if error.code == "limit_exceeded":
                self.failures.append(f"{step.__name__} was refused: {error}")
        self.longest_outage_s = max(self.longest_outage_s, time.monotonic() - began)

    def serve_request(self):
        self.requests += 1
        for every, step in (
            (1, self.subscribe_and_watch),
            (1, self.poll),
            (SECOND_CLIENT_EVERY, self.subscribe_with_second_client),
            (SHARDED_EVERY, self.subscribe_sharded),
            (NEW_CLIENT_EVERY, self.subscribe_with_new_client),
            (EXCHANGE_EVERY, self.exchange),
            (NEWS_EVERY, self.publish_news),
        ):
            # A rare step that has failed is repeated at once, or its outage would seem to last until its next turn.
            if self.requests % every == 0 or step.__name__ in self.failing_since:
                self.attempt(step)
        if self.requests % EXCHANGE_EVERY == 0:
            for reader in self.readers:
                reader.read(timeout=0.001)

    def subscribe_and_watch(self):
        key = felix.CacheWatchFilter.key(f"request {self.requests}")
        with self.client.subscribe(*SCOPE, "quiet"), self.client.watch_cache(*SCOPE, "state", key):
            pass

    def subscribe_with_second_client(self):
        # It rests now and then, so that the first client meets its own limit as well as the broker's.
        if self.requests // 3000 % 2 == 0:
            self.second.subscribe(*SCOPE, "quiet", start=self.quiet_end).close()

    def subscribe_sharded(self):
        self.client.subscribe_sharded(*SCOPE, "wide").close()

    def subscribe_with_new_client(self):
        with self.cluster.connect(self.requests % 3) as client, client.subscribe(*SCOPE, "quiet"):
            if self.requests % (4 * NEW_CLIENT_EVERY) == 0:
                client.subscribe_sharded(*SCOPE, "wide").close()

    def poll(self):
        for record in self.client.group_poll(*SCOPE, "jobs", 0, "workers", wait=0):
            self.jobs_done.add(bytes(record.payload))
            self.client.group_ack(*SCOPE, "jobs", 0, "workers", record.offset)

    def exchange(self):
        """A job and a cache value, which this request's own subscription and watch must deliver."""
        job = str(self.requests).encode()
        key = felix.CacheWatchFilter.key("reply")
        with self.client.subscribe(*SCOPE, "jobs") as events, self.client.watch_cache(*SCOPE, "state", key) as watch:
            self.client.publish(*SCOPE, "jobs", job)
            self.jobs.add(job)
            self.client.cache_put(*SCOPE, "state", "reply", job)
            for reader in Reader("subscription", events.next_event), Reader("watch", watch.recv):
                self.expect(reader, [job])
        self.exchanges += 1

    def expect(self, reader, payloads):
        deadline = time.monotonic() + LONGEST_OUTAGE_S
        timeout = 0.002
        while reader.error is None and not set(payloads) <= set(reader.seen) and time.monotonic() < deadline:
            reader.read(timeout)
            # A watch follows a moved shard only within one call, so the timeout has to grow until that fits.
            timeout *= 2
        # A write whose outcome was unknown may show up too.
        if reader.error or [payload for payload in reader.seen if payload in payloads] != payloads:
            got = f"{len(reader.seen)} events for {len(payloads)}, error {reader.error}"
            self.failures.append(f"request {self.requests}: {reader.name} has lost or repeated events: {got}")

    def publish_news(self):
        news = f"{self.requests} {time.monotonic()}".encode()
        self.quiet_end = self.client.publish(*SCOPE, "quiet", news) + 1
        self.client.cache_put(*SCOPE, "state", "news", news)
        self.news.append(news)

    def finish(self):
        known = len(self.news)
        until(lambda: self.attempt(self.publish_news) or len(self.news) > known, "a last event")
        for reader in self.readers:
            self.expect(reader, self.news)
        deadline = time.monotonic() + PATIENCE_S
        while not self.jobs <= self.jobs_done and time.monotonic() < deadline:
            self.attempt(self.poll)
            time.sleep(0.1)
        if lost := self.jobs - self.jobs_done:
            self.failures.append(f"{len(lost)} jobs were never delivered to the group")
        if self.longest_outage_s > LONGEST_OUTAGE_S:
            self.failures.append(f"a step has failed or hung for {self.longest_outage_s:.0f} s")


class Operator(threading.Thread):
    """Restarts the brokers in turn. `kept` is the one that is no longer restarted."""

    def __init__(self, cluster, duration):
        super().__init__(daemon=True)
        self.cluster = cluster
        self.duration = duration
        self.began = time.monotonic()
        self.is_over = threading.Event()
        # The first leader of a shard gets it back after a restart.
        self.preferred = cluster.leader("stream/t1/default/quiet/0")
        self.kept = None
        self.waits = []
        self.error = None

    def run(self):
        try:
            while not self.is_over.wait(self.duration / ROLLS / 3):
                if self.kept is None and time.monotonic() >= self.began + self.duration / 4:
                    self.kept = self.preferred
                brokers = [broker for broker in self.cluster.brokers if broker is not self.kept]
                self.waits.append(brokers[len(self.waits) % len(brokers)].restart().start_s)
        except Exception as error:  # noqa: BLE001
            self.error = error


def run_service(service, operator, duration, rate):
    """Returns the samples of the kept broker's metrics, each with the share of the run that had passed."""
    samples = []
    sampled_at = printed_at = due_at = 0
    while (now := time.monotonic() - operator.began) < duration and operator.error is None:
        # Requests that an outage has held up are not made up for.
        due_at = max(due_at + 1 / rate, now)
        time.sleep(due_at - now)
        service.serve_request()
        if operator.kept and now >= sampled_at + duration / 400 + 0.2:
            sampled_at = now
            samples.append((now / duration, operator.kept.metrics()))
        if now >= printed_at + duration / 30 + 2:
            printed_at = now
            line = f"{now:5.0f} s: {service.requests} requests, {service.errors.total()} errors"
            line += f", {len(service.failures)} failures, {len(operator.waits)} restarts"
            line += f", service {memory_mib(os.getpid(), 'RssAnon'):.0f} MiB"
            if samples:
                last = samples[-1][1]
                line += f"; {operator.kept.node}: {last['memory_mib']:.1f} MiB"
                line += f", {last['client_connections']:.0f} connections, {last['subscriptions']:.0f} subscriptions"
                line += f", {last['subscriptions_reclaimed_total']:.0f} reclaimed"
            print(line, flush=True)
    return samples


def judge_levels(samples):
    third = [metrics for share, metrics in samples if 0.5 <= share < 0.75]
    fourth = [metrics for share, metrics in samples if share >= 0.75]
    if not third or not fourth:
        return ["a quarter of the run has no sample; give it longer"]
    failures = []
    for name, slack in ("memory_mib", MEMORY_SLACK_MIB), ("client_connections", CONNECTION_SLACK):
        before, after = (max(metrics[name] for metrics in quarter) for quarter in (third, fourth))
        print(f"{name} of the kept broker: at most {before:.1f} in the third quarter, and {after:.1f} in the fourth")
        if after > before + slack:
            failures.append(f"{name} has grown by more than {slack}")
    counted = ("subscriptions_opened_total", "subscriptions_reclaimed_total", "connections_opened_total")
    grown = {name: int(fourth[-1][name] - third[0][name]) for name in counted}
    print(f"in the second half, at the kept broker: {grown}")
    if not grown["subscriptions_reclaimed_total"]:
        failures.append("the kept broker has reclaimed nothing, so its levels prove nothing")
    if any(metrics["cores_refusing_clients"] for _, metrics in samples):
        failures.append("max-connections has refused clients")
    return failures


@pytest.mark.long
@pytest.mark.takes(25)
def test_service_beside_rolling_restarts(cluster, sizes):
    duration = sizes.get("duration", 20)
    limits = {"max_connections": MAX_CONNECTIONS, "max_subscriptions": sizes.get("max_subscriptions", 200)}
    # At this rate of writes, the default memory for recent records would take hours to fill, and look like a leak.
    cluster.serve(3, recent_bytes="1MiB", **limits)
    for name in "quiet", "jobs":
        cluster.create("stream", name)
    cluster.create("stream", "wide", SHARDS)
    cluster.create("cache", "state")
    service = Service(cluster)
    operator = Operator(cluster, duration)
    operator.start()
    try:
        samples = run_service(service, operator, duration, sizes.get("rate", 100))
    finally:
        operator.is_over.set()
        operator.join()
    if operator.error:
        raise operator.error
    service.finish()
    print(
        f"{service.requests} requests in {duration} s; "
        f"{service.exchanges} exchanges, {len(service.jobs)} jobs, {len(service.news)} events for each open reader; "
        f"the longest outage of a step was {service.longest_outage_s:.1f} s\n"
        f"{len(operator.waits)} restarts, each caught up within {max(operator.waits, default=0):.1f} s"
    )
    for error, count in service.errors.most_common():
        print(f"  {count} errors in {error}")
    failures = service.failures[:20] + judge_levels(samples)
    assert not failures, "\n".join(failures)
