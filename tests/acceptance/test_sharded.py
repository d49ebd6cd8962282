"""A wide stream and a consumer group with the published Python client, by way of every broker of a cluster.

Keyed publishes spread over the shards, and come back complete and in the order of their keys from a subscription to all
shards. A group on every shard is given every record once and is settled.
"""

import time
import uuid
from collections import defaultdict

import felix
import pytest
from harness import PATIENCE_S, SCOPE

STREAM = (*SCOPE, "sharded")
KEYS = 24
EACH = 8


def publish(client, run):
    for number in range(EACH):
        for key in range(KEYS):
            offset = client.publish(*STREAM, f"{run}:{key}:{number}".encode(), key=b"key-%d" % key)
            assert isinstance(offset, int)


class Received:
    """The records of one run, by their keys."""

    def __init__(self, run):
        self.run = run
        self.numbers = defaultdict(list)
        self.shards = defaultdict(set)
        self.deadline = time.monotonic() + PATIENCE_S

    def add(self, payload, shard):
        run, key, number = bytes(payload).decode().split(":")
        if run == self.run:
            self.numbers[key].append(int(number))
            self.shards[key].add(shard)

    def is_complete(self):
        count = sum(map(len, self.numbers.values()))
        assert time.monotonic() < self.deadline, f"only {count} records have come"
        return count >= KEYS * EACH

    def check(self):
        assert len(self.numbers) == KEYS
        for key, numbers in self.numbers.items():
            assert numbers == list(range(EACH)), key
            assert len(self.shards[key]) == 1, key
        assert len(set.union(*self.shards.values())) > 1, "every key went to one shard"


def subscribe(events, run):
    received = Received(run)
    while not received.is_complete():
        item = events.next_event(timeout=PATIENCE_S)
        assert isinstance(item, felix.ShardRecord)
        received.add(item.event.payload, item.shard)
    received.check()


def consume(client, run, width):
    group = f"g-{run}"
    received = Received(run)
    while not received.is_complete():
        for shard in range(width):
            for record in client.group_poll(*STREAM, shard, group, max_records=64, wait=0.1):
                assert record.attempts == 1
                received.add(record.payload, shard)
                client.group_ack(*STREAM, shard, group, record.offset)
    received.check()
    assert not any(client.group_poll(*STREAM, shard, group, wait=0.0) for shard in range(width))


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.takes(10)
def test_subscription_and_group(cluster, nodes):
    cluster.up(nodes, shards=6)
    for broker in cluster.brokers:
        run = uuid.uuid4().hex
        with broker.connect() as client:
            width = client.stream_shards(*STREAM)
            assert width > 1
            with client.subscribe_sharded(*STREAM) as events:
                assert events.shards == width
                publish(client, run)
                subscribe(events, run)
            consume(client, run, width)
