"""A publisher of numbered records and a long-lived subscriber, which use the published Python client during faults.

At the end:

  * the offsets the subscriber saw follow one another without a gap, each once;
  * every acknowledged record is there, once, unchanged, at the offset its answer named;
  * no refused record is there; one of unknown outcome may be;
  * records of the publisher are in the order it sent them.
"""

import itertools
import threading
import time

import felix
from harness import PATIENCE_S, SCOPE, until

EVENTS = (*SCOPE, "events")


class Publisher(threading.Thread):
    """Publishes numbered records one after the other and remembers what became of each."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster = cluster
        self.acked = {}
        self.unknown = set()
        self.refused = set()
        self.may_run = threading.Event()
        self.idle = threading.Event()
        self.over = False
        self.fault = None
        self.may_run.set()

    def run(self):
        try:
            with self.cluster.connect() as client:
                number = 0
                while not self.over:
                    if not self.may_run.is_set():
                        self.idle.set()
                        self.may_run.wait()
                        self.idle.clear()
                    self.publish(client, number)
                    number += 1
        except BaseException as fault:  # noqa: BLE001
            self.fault = fault

    def publish(self, client, number):
        try:
            self.acked[number] = client.publish(*EVENTS, b"record-%d" % number)
            time.sleep(0.002)
        except felix.OutcomeUnknownError:
            self.unknown.add(number)
        except (felix.ShardUnavailableError, felix.OverloadedError):
            self.refused.add(number)
            time.sleep(0.05)
        except felix.FelixError:
            # The record may have been stored before its connection was lost.
            self.unknown.add(number)
            time.sleep(0.05)

    def pause(self):
        self.may_run.clear()
        assert self.idle.wait(PATIENCE_S), "the publisher does not pause"

    def resume(self):
        self.may_run.set()

    def stop(self):
        self.over = True
        self.resume()

    def wait_progress(self, records=100):
        """Returns once so many more records are acknowledged."""
        target = len(self.acked) + records
        until(lambda: self.fault or len(self.acked) >= target, "more acknowledgements")
        if self.fault:
            raise self.fault


class Subscriber(threading.Thread):
    """Reads with one subscription. What the client repairs by itself is not seen here; when it gives up,
    the application does what its documentation says: it resumes behind the last record it has."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster = cluster
        self.seen = []
        self.resumes = []
        self.over = False
        self.fault = None

    def run(self):
        try:
            with self.cluster.connect() as client:
                while not self.over:
                    self.read(client)
        except BaseException as fault:  # noqa: BLE001
            self.fault = fault

    def read(self, client):
        start = self.seen[-1][0] + 1 if self.seen else "earliest"
        try:
            with client.subscribe(*EVENTS, start=start) as events:
                while not self.over:
                    event = events.next_event(timeout=0.5)
                    if event is not None:
                        self.seen.append((event.offset, bytes(event.payload)))
                    elif events.closed:
                        self.resumes.append("the subscription closed")
                        return
        except felix.FelixError as error:
            self.resumes.append(f"{type(error).__name__}: {error}")
            time.sleep(0.2)

    def stop(self):
        self.over = True

    def wait_for(self, offset):
        try:
            until(lambda: self.fault or (self.seen and self.seen[-1][0] >= offset), f"the delivery of {offset}")
        except AssertionError:
            print(f"the subscriber is at {self.seen[-1:]}, after {self.resumes[-5:]}")
            raise
        if self.fault:
            raise self.fault


def judge(publisher, subscriber):
    faults = []
    offsets = [offset for offset, _ in subscriber.seen]
    for before, after in itertools.pairwise(offsets):
        if after != before + 1:
            kind = "a gap" if after > before else "a repetition"
            faults.append(f"{kind}: {before} and then {after}")
    if offsets and offsets[0] != 0:
        faults.append(f"the first record has offset {offsets[0]}")
    numbers = [int(payload.split(b"-")[1]) for _, payload in subscriber.seen]
    if numbers != sorted(set(numbers)):
        faults.append("records are not in the order they were sent in, or one is there twice")
    at = dict(subscriber.seen)
    for number, offset in publisher.acked.items():
        if at.get(offset) != b"record-%d" % number:
            faults.append(f"acknowledged record {number} at {offset}: found {at.get(offset)!r}")
    found = set(numbers) & publisher.refused
    if found:
        faults.append(f"refused records are there: {sorted(found)[:5]}")
    return faults


class Traffic:
    def __init__(self, cluster):
        self.publisher = Publisher(cluster)
        self.subscriber = Subscriber(cluster)
        for thread in self.subscriber, self.publisher:
            thread.start()
            cluster.at_end.callback(thread.stop)
        self.publisher.wait_progress()

    def wait_progress(self, records=100):
        """Returns once so many more records are acknowledged and delivered."""
        self.publisher.wait_progress(records)
        self.subscriber.wait_for(max(self.publisher.acked.copy().values()))

    def finish(self):
        publisher = self.publisher
        subscriber = self.subscriber
        publisher.stop()
        publisher.join(PATIENCE_S)
        subscriber.wait_for(max(publisher.acked.values()))
        subscriber.stop()
        subscriber.join(PATIENCE_S)
        print(
            f"{len(publisher.acked)} records acknowledged, {len(publisher.unknown)} of unknown outcome, "
            f"{len(publisher.refused)} refused; {len(subscriber.seen)} delivered; "
            f"the application resumed {len(subscriber.resumes)} times {subscriber.resumes[:3]}"
        )
        faults = judge(publisher, subscriber)
        assert not faults, "\n".join(faults[:20])
