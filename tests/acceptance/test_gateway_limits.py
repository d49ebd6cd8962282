"""Tries each limit of the gateway at ten times its size under a cap on memory, and 5,000 callers with a token each.

Limits that count are lowered, so that a run is short. --defaults leaves them as they are.
"""

import contextlib
import json
import resource
from collections import Counter
from itertools import islice

import pytest
from gateways import BROKEN, CACHES, STREAMS, Gateway, token_of
from harness import until

JOBS, STATE = f"{STREAMS}/jobs", f"{CACHES}/state"
MIB = 1 << 20
# mimalloc reserves its first GiB at once, so this lets the heap grow by no further step. The peak is judged too.
DATA_BYTES = 1536 * MIB
PEAK_MIB = 512
CALLERS = 5000


def start(cluster):
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    cluster.serve(3)
    cluster.create("stream", "jobs", 12)
    cluster.create("stream", "idle", 3)
    cluster.create("cache", "state")


shared = pytest.mark.shares_cluster(set_up=start)


@contextlib.contextmanager
def capped(cluster, name, flags=""):
    """A gateway that must still serve afterwards."""
    gateway = Gateway(cluster, flags, DATA_BYTES)
    yield gateway
    until(lambda: gateway.caller().ask("POST", f"{JOBS}/records", b"").status == 200, f"a publish after {name}")
    print(f"{name}: at most {gateway.peak_mib()} MiB", flush=True)
    assert gateway.peak_mib() < PEAK_MIB
    gateway.process.kill()


@shared
def test_large_requests(cluster):
    with capped(cluster, "large requests") as gateway:
        caller = gateway.caller()
        for method, path, limit in [
            ("POST", f"{JOBS}/records", 11 * MIB),
            ("PUT", f"{STATE}/keys/k", 11 * MIB),
            ("POST", f"{JOBS}/batch", 16 * MIB),
            ("POST", f"{JOBS}/groups/g/ack", MIB),
        ]:
            caller.expect(413, method, path, bytes(limit + 1), says=str(limit))
            # In chunks, without a declared length. A slow host may see the connection closed before all is sent.
            with contextlib.suppress(*BROKEN):
                caller.expect(413, method, path, (bytes(MIB) for _ in range(10 * limit // MIB)), says=str(limit))
        record = {"payload": ""}
        stored = caller.expect(200, "POST", f"{JOBS}/batch", {"records": [record] * 10_000}).json()["records"]
        assert len(stored) == 10_000
        caller.expect(400, "POST", f"{JOBS}/batch", {"records": [record] * 100_000}, says="at most 10000")
        caller.expect(400, "POST", f"{JOBS}/groups/g/ack", {"receipts": [""] * 100_000}, says="at most 10000")
        caller.expect(400, "POST", f"{JOBS}/batch", b'{"records":' + b"[" * MIB)
        for size in (32 << 10, 320 << 10):
            with contextlib.suppress(*BROKEN):
                gateway.caller().expect(431, "GET", JOBS, headers={"X-Filler": "x" * size})


def statuses_of(callers):
    return Counter(caller.receive().status for caller in callers)


@shared
@pytest.mark.takes(50)
def test_buffers(cluster):
    """Bodies that stop short of their end, and answers that are not read."""
    cluster.create("stream", "large")
    with capped(cluster, "unfinished bodies") as gateway:
        callers = [gateway.caller() for _ in range(128)]
        for caller in callers:
            with contextlib.suppress(*BROKEN):
                caller.send("POST", f"{JOBS}/records", bytes(10 * MIB), {"Content-Length": str(10 * MIB + 1)})
        assert callers[-1].receive().status == 503
        gateway.caller().expect(200, "POST", f"{JOBS}/records", b"a small one still fits")
        for caller in callers:
            caller.connection.close()
    Gateway(cluster).caller().expect(204, "PUT", f"{STATE}/keys/large", bytes(10 * MIB))
    Gateway(cluster).caller().expect(200, "POST", f"{STREAMS}/large/records", b"x" * 10 * MIB)
    for method, path in (("GET", f"{STATE}/keys/large"), ("POST", f"{STREAMS}/large/groups/g{{}}/poll")):
        with capped(cluster, f"unread answers to {method}") as gateway:
            callers = [gateway.caller() for _ in range(128)]
            for number, caller in enumerate(callers):
                caller.send(method, path.format(number))
            answers = [caller.connection.getresponse() for caller in callers]
            assert {200, 503} <= {answer.status for answer in answers} <= {200, 429, 503}
            for caller in callers:
                caller.connection.close()


def limit_of(sizes, flag, lowered, default):
    """The size of a limit in this run, and the flag that sets it."""
    return (default, "") if sizes.get("defaults") else (lowered, f"--{flag}={lowered}")


def test_many_shards(cluster, sizes):
    """Batches and waiting polls that each reach every shard."""
    start(cluster)
    limit, flags = limit_of(sizes, "max-watched-shards", 20_000, 100_000)
    cluster.manage("create", "stream/t1/default/wide", "--shards=4096", "--replicas=1")
    batch = {"records": [{"key": str(key), "payload": "x" * 100} for key in range(10_000)]}
    for path, body in (("batch", batch), ("groups/g/poll?wait_ms=1000", None)):
        with capped(cluster, f"4,096 shards, {path}", flags) as gateway:
            callers = [gateway.caller(token_of(cluster)) for _ in range(10 * limit // 4096 + 1)]
            for caller in callers:
                caller.send("POST", f"{STREAMS}/wide/{path}", body)
            statuses = statuses_of(callers)
            assert 503 in statuses and set(statuses) <= {200, 424, 429, 503}, statuses
    cluster.manage("remove", "stream/t1/default/wide", "--now")


@shared
def test_connections(cluster, sizes):
    limit, flags = limit_of(sizes, "max-connections", 100, 10_000)
    with capped(cluster, "connections", flags) as gateway:
        callers = [gateway.caller() for _ in range(limit)]
        for _ in range(9):
            # Again and again, so that none is closed for being idle.
            for caller in callers:
                caller.expect(200, "GET", JOBS)
            for _ in range(limit):
                gateway.caller().expect(503, "GET", JOBS, says="--max-connections")
        for caller in callers:
            caller.connection.close()


@shared
def test_polls(cluster, sizes):
    limit, flags = limit_of(sizes, "max-polls", 100, 8000)
    path = f"{STREAMS}/idle/groups/g/poll?wait_ms=60000"
    with capped(cluster, "polls", flags) as gateway:
        workers = [gateway.caller() for _ in range(limit)]
        for worker in workers:
            worker.send("POST", path)
        until(lambda: gateway.metrics()["polls"] == limit, "waiting polls")
        late = gateway.caller()
        for _ in range(9 * limit):
            late.expect(503, "POST", path, says="--max-polls")
        for worker in workers:
            worker.connection.close()
        until(lambda: not gateway.metrics()["polls"], "the end of the polls")


@shared
def test_event_streams(cluster):
    """At the default, since each has connections of its own."""
    with capped(cluster, "event streams") as gateway:
        readers = [gateway.caller() for _ in range(2560)]
        for reader in readers:
            reader.send("GET", f"{STREAMS}/idle/events")
        answers = [reader.connection.getresponse() for reader in readers]
        statuses = Counter(answer.status for answer in answers)
        assert statuses == {200: 256, 503: 2304}, statuses
        for reader in readers:
            reader.connection.close()
        until(lambda: not gateway.metrics()["event_streams"], "the end of the event streams")


@shared
def test_sessions(cluster, sizes):
    limit, flags = limit_of(sizes, "max-sessions", 100, 10_000)
    with capped(cluster, "sessions", flags) as gateway:
        caller = gateway.caller()
        for number in range(10 * limit):
            caller.token = token_of(cluster)
            caller.expect(200, "POST", f"{STATE}/counters/sessions")
            caller.expect(401, "GET", f"/v1/cache/stranger-{number}/default/state/keys/k")
        metrics = gateway.metrics()
        assert metrics["sessions"] <= limit and metrics["broker_connections"] <= limit / 5, metrics


@shared
def test_broker_connections(cluster):
    """Ten times the tokens that two connections carry. Whoever is refused has changed nothing."""
    counter = f"{STATE}/counters/admitted"
    with capped(cluster, "connections to brokers", "--max-broker-connections=2") as gateway:
        gateway.caller().expect(200, "POST", counter)
        callers = [gateway.caller(token_of(cluster)) for _ in range(10 * 2 * 96)]
        for caller in callers:
            caller.send("POST", counter)
        answers = [caller.receive() for caller in callers]
        refusals = [answer for answer in answers if answer.status != 200]
        assert refusals
        for refusal in refusals:
            assert refusal.status == 429 and b"--max-broker-connections" in refusal.body, refusal
        # Beside the tenant's pool, there is one that checks first tokens.
        assert gateway.metrics()["broker_connections"] <= 2 * 2 * 3
        added = Gateway(cluster).caller().expect(200, "GET", counter).json()["value"]
        assert added == 1 + len(answers) - len(refusals)


@pytest.mark.takes(80)
def test_stalled_callers(cluster):
    """Callers stop before their headers, in their body, and in their answer. This only waits, so it shares nothing."""
    start(cluster)
    with capped(cluster, "stalled callers") as gateway:
        gateway.caller().expect(204, "PUT", f"{STATE}/keys/unread", bytes(10 * MIB))
        silent, unfinished, unread = (gateway.caller() for _ in range(3))
        silent.connection.connect()
        unfinished.send("POST", f"{JOBS}/records", b"half", {"Content-Length": "8"})
        unread.send("GET", f"{STATE}/keys/unread")
        assert unfinished.receive().status == 408
        assert silent.connection.sock.recv(1) == b""
        until(lambda: gateway.metrics()["connections"] == 1, "the end of a connection that reads nothing")
        assert gateway.metrics()["buffered_bytes"] == 0


@shared
@pytest.mark.takes(20)
def test_slow_readers(cluster):
    """Each is 250 MB behind."""
    cluster.manage("create", "stream/t1/default/backlog", "--shards=64", "--replicas=1")
    with capped(cluster, "slow readers") as gateway:
        batch = json.dumps({"records": [{"key": str(key), "payload": "x" * 1000} for key in range(5000)]}).encode()
        publisher = Gateway(cluster).caller()
        streams = [gateway.caller().events(f"{STREAMS}/backlog/events") for _ in range(20)]
        for _ in range(50):
            publisher.expect(200, "POST", f"{STREAMS}/backlog/batch", batch)
        places = {event["data"].partition(',"time"')[0] for event in islice(streams[0], 1, 250_001)}
        assert len(places) == 250_000


@shared
@pytest.mark.takes(20)
def test_many_callers(cluster):
    """All at once, on connections that stay open, and then all waiting in polls."""
    with capped(cluster, f"{CALLERS} callers") as gateway:
        callers = [gateway.caller(token_of(cluster)) for _ in range(CALLERS)]
        for number, caller in enumerate(callers):
            caller.send("POST", f"{JOBS}/records?key={number}", b"job")
        statuses = statuses_of(callers)
        assert statuses == {200: CALLERS}, statuses
        for number, caller in enumerate(callers):
            caller.send("POST", f"{STREAMS}/idle/groups/g{number % 10}/poll?wait_ms=2000")
        statuses = statuses_of(callers)
        assert statuses == {200: CALLERS}, statuses
        print(f"{gateway.metrics()['broker_connections']:.0f} connections to brokers")
