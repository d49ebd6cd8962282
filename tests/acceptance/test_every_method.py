"""Calls every public method of the published Python and Rust clients, and checks the results.

Each broker is the only seed once. One broker has a file for its catalog, and three have etcd. The program for Rust is
in `rust`; it kills a leader at the end, if there is another.
"""

import asyncio
import inspect
import uuid
from typing import Any

import felix
import pytest
from harness import PATIENCE_S

WIDE = "sharded"
METHODS = {
    f"{kind.__name__}.{name}"
    for kind in vars(felix).values()
    if isinstance(kind, type)
    for name in vars(kind)
    if not name.startswith("_") and callable(getattr(kind, name))
}
CALLED = set()


def call_now(target: Any, name: str, *args: Any, **options: Any) -> Any:
    CALLED.add(f"{(target if isinstance(target, type) else type(target)).__name__}.{name}")
    return getattr(target, name)(*args, **options)


async def call(target: Any, name: str, *args: Any, **options: Any) -> Any:
    result = call_now(target, name, *args, **options)
    return await result if inspect.isawaitable(result) else result


class Scoped:
    """A client whose every call is awaited, and begins with tenant and namespace."""

    def __init__(self, client: Any, facts: dict[str, Any]) -> None:
        self.client = client
        self.scope = facts["tenant"], facts["namespace"]

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **options: call(self.client, name, *self.scope, *args, **options)


async def streams(client: Scoped, stream: str) -> None:
    events = await client.subscribe(stream)
    first = await client.publish(stream, b"plain")
    assert await client.publish(stream, b"again", at_least_once=True) == first + 1

    def op(name: str, *args: Any) -> Any:
        return call_now(felix.CommitOp, name, stream, *args)

    assert (await client.commit(b"k", [op("publish", b"put"), op("put", "state", b"value")])).offset == first + 2
    state = await client.state_get(stream, b"k", "state")
    assert (state.value, state.version, state.as_of) == (b"value", first + 2, first + 2)
    await client.commit(b"k", [op("enqueue", b"deleted"), op("delete", "state")])
    assert (await client.state_get(stream, b"k", "state")).value is None
    assert await client.publish(stream, b"unanswered", ack="none") is None
    for subscription in (events, await client.subscribe(stream, start=first)):
        for offset, payload in enumerate([b"plain", b"again", b"put", b"deleted", b"unanswered"], first):
            event = await call(subscription, "next_event", PATIENCE_S)
            assert (event.offset, event.payload) == (offset, payload)
        await call(subscription, "close")


async def shards(client: Scoped) -> None:
    events = await client.subscribe_sharded(WIDE)
    assert events.shards == await client.stream_shards(WIDE) > 1
    keys = [b"%d" % number for number in range(40)]
    for resumes in (False, True):
        for key in keys:
            await client.publish(WIDE, key, key=key)
        if resumes:
            positions = await call(events, "positions")
            await call(events, "close")
            events = await client.subscribe_sharded(WIDE, resume=positions)
        seen = [(await call(events, "next_event", PATIENCE_S)).event.payload for _ in keys]
        assert sorted(seen) == sorted(keys), seen
    await call(events, "close")


async def caches(client: Scoped, cache: str, key: str) -> None:
    by_key, by_prefix = (call_now(felix.CacheWatchFilter, name, key) for name in ("key", "prefix"))
    live = await client.watch_cache(cache, by_key)
    await client.cache_put(cache, key, b"a", ttl=60)
    assert await client.cache_get(cache, key) == b"a" == await client.cache_delete(cache, key)
    await client.cache_put(cache, key, b"b")
    assert await client.counter_add(cache, key, 5) == 5 == await client.counter_get(cache, key)
    replay = await client.watch_cache(cache, by_prefix, start=live.resume_offset)
    retained = await client.watch_cache(cache, by_prefix, retained=True)
    assert retained.retained_count == 1 and not replay.resnapshot
    for watch, values in ((live, [b"a", None, b"b"]), (replay, [b"a", None, b"b"]), (retained, [b"b"])):
        changes = [await call(watch, "recv", PATIENCE_S) for _ in values]
        assert [(change.key, change.value) for change in changes] == [(key, value) for value in values]
        await call(watch, "close")


async def groups(client: Scoped, stream: str, name: str) -> None:
    group = stream, 0, name
    while records := await client.group_poll(*group, max_records=256, wait=0):
        for record in records:
            await client.group_ack(*group, record.offset)
    offset = await client.publish(stream, b"poison")
    for way_out in (client.group_redrive, client.group_discard):
        while not await client.group_dead_letters(*group):
            for record in await client.group_poll(*group, wait=0.3, consumer="one"):
                await client.group_nack(*group, record)
        assert await client.group_dead_letters(*group) == [offset]
        await way_out(*group, offset)
        assert await client.group_dead_letters(*group) == []


async def use(client: Any, facts: dict[str, Any]) -> None:
    assert len(await call(client, "endpoints")) == len(facts["nodes"])
    scoped = Scoped(client, facts)
    run = uuid.uuid4().hex
    await streams(scoped, facts["stream"])
    await shards(scoped)
    with_identity = await call(client, "with_identity", facts["tenant"], facts["token"])
    await caches(Scoped(with_identity, facts), facts["cache"], run)
    await groups(scoped, facts["stream"], run)


async def use_both_clients(seed: str, facts: dict[str, Any]) -> None:
    options = {"tenant_id": facts["tenant"], "token": facts["token"], "ca_file": facts["ca"]}
    with felix.Client(seed, **options) as blocking:
        await use(blocking, facts)
    async with await call(felix.AsyncClient, "connect", seed, **options) as client:
        await use(client, facts)


def start(cluster, nodes, fails_over=False):
    # The retries before a fifth attempt would take over a minute.
    cluster.up(nodes, "file" if nodes == 1 else "etcd", shards=6, fails_over=fails_over, group_max_attempts=3)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.takes(20)
def test_python(cluster, nodes):
    """It fails too if the package has a method that is not called."""
    start(cluster, nodes)
    CALLED.clear()
    for broker in cluster.brokers:
        asyncio.run(use_both_clients(broker.client, cluster.facts))
    assert not METHODS - CALLED


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    "suffix", [pytest.param("", id="release"), pytest.param("-preview", id="preview", marks=pytest.mark.long)]
)
@pytest.mark.takes(50)
def test_rust(cluster, published, suffix, nodes):
    build = f"cargo build --locked --ignore-rust-version --manifest-path tests/acceptance/rust{suffix}/Cargo.toml"
    program = published(f"debug/every-method{suffix}", build + " --target-dir {}")
    start(cluster, nodes, fails_over=True)
    assert cluster.start(f'exec "{program}" up.json', stdout=None, stderr=None).wait() == 0
