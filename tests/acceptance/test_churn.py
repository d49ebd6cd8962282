"""Opens and closes everything that the published Python client can, many times, and watches memory and gauges.

Each kind runs `--count` times against one broker. Its first half warms the broker up; in the second half, memory may
grow only by a little. Once the client is dropped, the gauges of what clients hold must return to 0.
"""

import asyncio
import contextlib
import time

import felix
import pytest
from harness import SCOPE

SHARDS = 4
# Allocators round, and the broker keeps up to 1,024 closed subscriptions of a client.
MEMORY_SLACK_MIB = 8
GAUGES = (
    "client_connections",
    "subscriptions",
    "subscriptions_waiting",
    "publishes_in_flight",
    "requests_waiting",
    "client_queued_bytes",
    "client_buffered_bytes",
)
SETTLE_S = 30


class Kinds:
    """Each public method opens and closes one thing."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._client = cluster.connect()
        self._loop = asyncio.new_event_loop()
        self._async_client = None

    def subscription(self, _):
        self._client.subscribe(*SCOPE, "quiet").close()

    def unread_subscription(self, _):
        self._client.subscribe(*SCOPE, "filled", start="earliest").close()

    def sharded_subscription(self, _):
        self._client.subscribe_sharded(*SCOPE, "wide").close()

    def async_subscription(self, _):
        async def open_and_close():
            self._async_client = self._async_client or await felix.AsyncClient.connect(
                **self._cluster.client_settings()
            )
            await (await self._async_client.subscribe(*SCOPE, "quiet")).close()
            await (await self._async_client.watch_cache(*SCOPE, "state", felix.CacheWatchFilter.key("k"))).close()

        self._loop.run_until_complete(open_and_close())

    def refused_subscription(self, number):
        with contextlib.suppress(felix.CursorError):
            self._client.subscribe(*SCOPE, "quiet", start=1 + number)

    def key_watch(self, number):
        self._client.watch_cache(*SCOPE, "state", felix.CacheWatchFilter.key(f"key {number}")).close()

    def retained_watch(self, _):
        self._client.watch_cache(*SCOPE, "state", felix.CacheWatchFilter.prefix(""), retained=True).close()

    def poll(self, _):
        self._client.group_poll(*SCOPE, "quiet", 0, "workers", wait=0)

    def one_shot_requests(self, number):
        self._client.stream_shards(*SCOPE, f"absent-{number}")
        self._client.state_get(*SCOPE, "quiet", b"entity", f"key {number}")
        self._client.cache_get(*SCOPE, "state", f"key {number}")

    def identity(self, _):
        self._client.with_identity("t1", token=self._cluster.token).subscribe(*SCOPE, "quiet").close()

    def client(self, _):
        with self._cluster.connect() as client, client.subscribe(*SCOPE, "quiet"):
            client.watch_cache(*SCOPE, "state", felix.CacheWatchFilter.key("k")).close()


def held_after_settling(broker):
    deadline = time.monotonic() + SETTLE_S
    while True:
        metrics = broker.metrics()
        assert all(name in metrics for name in GAUGES), "a gauge is unknown"
        held = {name: metrics[name] for name in GAUGES if metrics[name]}
        if not held or time.monotonic() > deadline:
            return held
        time.sleep(0.2)


def start(cluster):
    cluster.serve(1)
    for name in "quiet", "filled":
        cluster.create("stream", name)
    cluster.create("stream", "wide", SHARDS)
    cluster.create("cache", "state")
    client = cluster.connect()
    for number in range(10):
        client.publish(*SCOPE, "filled", bytes(100))
        client.cache_put(*SCOPE, "state", f"held {number}", bytes(100))


@pytest.mark.long
@pytest.mark.shares_cluster(set_up=start)
@pytest.mark.parametrize("kind", [name for name in vars(Kinds) if not name.startswith("_")])
def test_nothing_leaks(cluster, sizes, kind):
    count = sizes.get("count", 100)
    broker = cluster.brokers[0]
    began = time.monotonic()
    memory = []
    step = getattr(Kinds(cluster), kind)
    for numbers in range(count // 2), range(count // 2, count):
        memory.append(broker.metrics()["memory_mib"])
        for number in numbers:
            step(number)
    last = broker.metrics()
    took = time.monotonic() - began
    del step
    held = held_after_settling(broker)
    print(
        f"{kind}: {count} times in {took:.0f} s; memory {memory[0]:.1f}, {memory[1]:.1f}, {last['memory_mib']:.1f} MiB "
        f"(start, half, end); {last['subscriptions']:.0f} subscriptions and {last['client_connections']:.0f} "
        f"connections at the end; held after the client was dropped: {held or 'nothing'}",
        flush=True,
    )
    assert not held, "the broker still holds these"
    assert last["memory_mib"] <= memory[1] + MEMORY_SLACK_MIB, "memory has grown in the second half"
