#!/usr/bin/env python3
"""Stops three brokers in turn while the published Python client publishes in bursts, and counts unknown outcomes.

Each broker is the entry broker of one client. Afterwards the stream must hold every acknowledged record once, and no
refused one.
"""

import argparse
import asyncio
import os
import random
import statistics
import sys
from collections import Counter

import felix
from restartable import ROOT, SCOPE, cluster_of, verdict

STREAM = "bursts"
SHARDS = 3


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


async def send_bursts(cluster, entry, args, outcomes, is_over):
    client = await felix.AsyncClient.connect(**cluster.settings(entry))
    while not is_over.is_set():
        await asyncio.gather(*(outcomes.publish(client) for _ in range(args.burst)))
        await asyncio.sleep(random.uniform(0, args.pause))


async def stop_in_turn(cluster, args, outcomes):
    is_over = asyncio.Event()
    senders = [asyncio.create_task(send_bursts(cluster, entry, args, outcomes, is_over)) for entry in range(3)]
    durations = []
    for number in range(args.stops):
        await asyncio.sleep(1 + random.uniform(0, args.pause))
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
    client, stored, ended = cluster.connect(), Counter(), set()
    for key in range(20 * SHARDS):
        client.publish(*SCOPE, STREAM, b"end", key=str(key).encode())
    with client.subscribe_sharded(*SCOPE, STREAM, start="earliest") as feed:
        while len(ended) < SHARDS:
            item = feed.next_event(timeout=60)
            assert item is not None, "the stream ends early"
            if isinstance(item, felix.ShardRecord):
                stored[bytes(item.event.payload)] += 1
                if bytes(item.event.payload) == b"end":
                    ended.add(item.shard)
    return stored


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="?", default=ROOT / "target/release", help="the built programs")
    parser.add_argument("--stops", type=int, default=30)
    parser.add_argument("--burst", type=int, default=100, help="publishes that are sent at once")
    parser.add_argument("--pause", type=float, default=1, help="the longest pause between bursts, in seconds")
    args = parser.parse_args()
    outcomes = Outcomes()
    with cluster_of(3, args.programs) as cluster:
        cluster.create("stream", STREAM, SHARDS)
        durations = asyncio.run(stop_in_turn(cluster, args, outcomes))
        stored = read_back(cluster)
    print(
        f"{args.stops} stops of {statistics.median(durations):.1f} s (median), {max(durations):.1f} s at most; "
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
    return verdict([f"{count} {what}" for what, count in counts.items() if count])


if __name__ == "__main__":
    status = main()
    sys.stdout.flush()
    # The asynchronous client can crash an interpreter that shuts down.
    os._exit(status)
