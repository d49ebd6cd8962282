"""A published client with a token provider works through the expiry of its tokens, and loses nothing."""

import time
from concurrent.futures import ThreadPoolExecutor

import felix
import pytest
from harness import PATIENCE_S, SCOPE

LEEWAY_S = 60
# A broker accepts each token for this long.
LIFE_S = 4
RUN_S = 3 * LIFE_S
ACTIONS = ("stream.publish", "stream.subscribe", "cache.read", "cache.write")
STREAM, CACHE = (*SCOPE, "events"), (*SCOPE, "primary")


def mint(cluster):
    now = int(time.time())
    claims = {"iss": "felix-auth", "aud": "felix-broker", "tid": "t1", "sub": "renewal"}
    claims |= {"iat": now - 2 * LEEWAY_S, "exp": now - LEEWAY_S + LIFE_S, "perms": [f"{it}:*" for it in ACTIONS]}
    return cluster.sign(claims)


def collect(receive, prefix):
    """Returns the payloads with that prefix, up to the one that says `end`."""
    payloads = []
    deadline = time.monotonic() + RUN_S + PATIENCE_S
    while prefix + b"end" not in payloads[-1:] and time.monotonic() < deadline:
        if (payload := receive()) is not None and payload.startswith(prefix):
            payloads.append(payload)
    return payloads


def put(client, key, value):
    """The client does not repeat a put whose connection ends with its token."""
    failures = []
    for _ in range(4):
        try:
            return client.cache_put(*CACHE, key, value)
        except felix.ConnectionError as error:
            failures.append(str(error))
    raise AssertionError(failures)


def check(cluster, broker):
    prefix = f"{broker.node} ".encode()
    client = felix.Client(broker.client, tenant_id="t1", token_provider=lambda: mint(cluster), ca_file=str(cluster.ca))
    with (
        client,
        client.subscribe(*STREAM) as subscription,
        client.watch_cache(*CACHE, felix.CacheWatchFilter.key(broker.node)) as watch,
        ThreadPoolExecutor() as readers,
    ):
        events = readers.submit(collect, lambda: getattr(subscription.next_event(timeout=5), "payload", None), prefix)
        changes = readers.submit(collect, lambda: getattr(watch.recv(timeout=5), "value", None), prefix)
        sent = []
        ends = time.monotonic() + RUN_S
        while prefix + b"end" not in sent[-1:]:
            sent.append(prefix + (b"%d" % len(sent) if time.monotonic() < ends else b"end"))
            client.publish(*STREAM, sent[-1], at_least_once=True)
            put(client, broker.node, sent[-1])
            time.sleep(0.01)
        assert events.result() == sent
        assert changes.result() == sent


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.takes(15)
def test_tokens_expire(cluster, nodes):
    """Each broker has a client of its own. They run at once, because they mostly wait."""
    cluster.up(nodes)
    with ThreadPoolExecutor(nodes) as pool:
        for checked in [pool.submit(check, cluster, broker) for broker in cluster.brokers]:
            checked.result()
