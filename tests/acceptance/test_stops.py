"""Stops three brokers in turn while the published Python client publishes in bursts, and counts unknown outcomes.

Each broker is the entry broker of one client. Afterwards the stream must hold every acknowledged record once, and no
refused one.
"""

import asyncio
import random
import statistics
from collections import Counter
from typing import NamedTuple

import felix
import pytest
from harness import PATIENCE_S, SCOPE

STREAM = "bursts"
SHARDS = 3


class Plan(NamedTuple):
    stops: int
    # The publishes that are sent at once.
    burst: int
    # The longest pause between bursts, in seconds.
    pause: float


class Outcomes:
    def __init__(self):
        self.sent = 0
        self.acknowledged = set()
        self.refused = set()
        self.unknown = set()
        self.errors = Counter()

    async def publish(self, client):
        self.sent += 1
        record = str(self.sent).encode()
        try:
            await client.publish(*SCOPE, STREAM, record, key=record)
            self.acknowledged.add(record)
        except felix.FelixError as error:
            # Without a class the failure was the client's own, and it does not say whether it had sent the record.
            is_unknown = error.retry in (None, "outcome_unknown")
            (self.unknown if is_unknown else self.refused).add(record)
            self.errors[f"{'unknown' if is_unknown else 'refused'}: {type(error).__name__}: {str(error)[:160]}"] += 1


async def send_bursts(cluster, entry, plan, outcomes, is_over):
    client = await felix.AsyncClient.connect(**cluster.client_settings(entry))
    while not is_over.is_set():
        await asyncio.gather(*(outcomes.publish(client) for _ in range(plan.burst)))
        await asyncio.sleep(random.uniform(0, plan.pause))


async def stop_in_turn(cluster, plan, outcomes):
    is_over = asyncio.Event()
    senders = [asyncio.create_task(send_bursts(cluster, entry, plan, outcomes, is_over)) for entry in range(3)]
    durations = []
    for number in range(plan.stops):
        await asyncio.sleep(1 + random.uniform(0, plan.pause))
        broker = cluster.brokers[number % 3]
        stop_s, start_s = await asyncio.to_thread(broker.restart)
        durations.append(stop_s)
        print(
            f"stop {number + 1}: {broker.node} stopped in {stop_s:.1f} s and caught up in {start_s:.1f} s; "
            f"so far {len(outcomes.acknowledged)} acknowledged, {len(outcomes.unknown)} unknown",
            flush=True,
        )
    is_over.set()
    await asyncio.gather(*senders)
    return durations


def read_back(cluster):
    """Reads up to a last record in each shard."""
    client = cluster.connect()
    stored = Counter()
    ended = set()
    for key in range(20 * SHARDS):
        client.publish(*SCOPE, STREAM, b"end", key=str(key).encode())
    with client.subscribe_sharded(*SCOPE, STREAM, start="earliest") as feed:
        while len(ended) < SHARDS:
            item = feed.next_event(timeout=PATIENCE_S)
            assert item is not None, "the stream ends early"
            if isinstance(item, felix.ShardRecord):
                stored[bytes(item.event.payload)] += 1
                if bytes(item.event.payload) == b"end":
                    ended.add(item.shard)
    return stored


@pytest.mark.long
@pytest.mark.takes(20)
def test_no_outcome_is_unknown(cluster, sizes):
    plan = Plan(stops=sizes.get("stops", 3), burst=sizes.get("burst", 30), pause=sizes.get("pause", 1))
    outcomes = Outcomes()
    cluster.serve(3)
    cluster.create("stream", STREAM, SHARDS)
    durations = asyncio.run(stop_in_turn(cluster, plan, outcomes))
    stored = read_back(cluster)
    print(
        f"{plan.stops} stops of {statistics.median(durations):.1f} s (median), {max(durations):.1f} s at most; "
        f"{outcomes.sent} publishes: {len(outcomes.acknowledged)} acknowledged, {len(outcomes.refused)} refused, "
        f"{len(outcomes.unknown)} of unknown outcome, of which {len(outcomes.unknown & stored.keys())} were stored"
    )
    for error, count in outcomes.errors.most_common():
        print(f"  {count} {error}")
    counts = {
        "publishes have an unknown outcome": len(outcomes.unknown),
        "acknowledged records are missing or doubled": sum(stored[record] != 1 for record in outcomes.acknowledged),
        "refused records were stored": len(outcomes.refused & stored.keys()),
    }
    assert not any(counts.values()), counts
