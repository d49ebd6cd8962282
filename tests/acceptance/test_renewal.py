#!/usr/bin/env python3
"""A published client with a token provider works through the expiry of its tokens, and loses nothing.

tests/acceptance/renewal.py UP.JSON
"""

import json
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import felix
import jwt

LEEWAY_S = 60
# A broker accepts each token for this long.
LIFE_S = 4
RUN_S = 3 * LIFE_S
ACTIONS = ("stream.publish", "stream.subscribe", "cache.read", "cache.write")


def mint(cluster: dict[str, Any]) -> str:
    now = int(time.time())
    claims = {"iss": "felix-auth", "aud": "felix-broker", "tid": cluster["tenant"], "sub": "renewal"}
    claims |= {"iat": now - 2 * LEEWAY_S, "exp": now - LEEWAY_S + LIFE_S, "perms": [f"{it}:*" for it in ACTIONS]}
    with open(cluster["signing_key"]) as key:
        return jwt.encode(claims, key.read(), "EdDSA")


def collect(receive: Callable[[], bytes | None], into: list[bytes]) -> threading.Thread:
    def run() -> None:
        while b"end" not in into[-1:]:
            if (item := receive()) is not None:
                into.append(item)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def until_taken(call: Callable[[], object], failures: list[str]) -> None:
    for _ in range(4):
        try:
            call()
            return
        except felix.ConnectionError as error:
            failures.append(str(error))
    raise AssertionError(failures[-4:])


def check(cluster: dict[str, Any], address: str) -> None:
    tenant, namespace = cluster["tenant"], cluster["namespace"]
    stream, cache = (tenant, namespace, cluster["stream"]), (tenant, namespace, cluster["cache"])
    client = felix.Client(address, tenant_id=tenant, token_provider=lambda: mint(cluster), ca_file=cluster["ca"])
    subscription, watch = client.subscribe(*stream), client.watch_cache(*cache, felix.CacheWatchFilter.key("renewal"))
    events: list[bytes] = []
    changes: list[bytes] = []
    readers = [
        collect(lambda: getattr(subscription.next_event(timeout=5), "payload", None), events),
        collect(lambda: getattr(watch.recv(timeout=5), "value", None), changes),
    ]
    sent: list[bytes] = []
    failures: list[str] = []
    ends = time.monotonic() + RUN_S
    while b"end" not in sent[-1:]:
        sent.append(b"%d" % len(sent) if time.monotonic() < ends else b"end")
        client.publish(*stream, sent[-1], at_least_once=True)
        until_taken(lambda: client.cache_put(*cache, "renewal", sent[-1]), failures)
        time.sleep(0.01)
    for reader in readers:
        reader.join(10)
    assert events == sent, f"the subscription has {len(events)} of {len(sent)} records"
    assert changes == sent, f"the watch has {len(changes)} of {len(sent)} changes"
    print(f"ok renewal by way of {address}: {len(sent)} records, {len(failures)} puts repeated")


def main() -> None:
    with open(sys.argv[1]) as file:
        cluster = json.loads(file.readline())
    for node in cluster["nodes"]:
        check(cluster, node["client"])


if __name__ == "__main__":
    main()
