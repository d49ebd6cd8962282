"""The gateway as its callers see it: the programs of docs/http.md, each resource, tokens, TLS, and schemathesis."""

import base64
import json
import os
import re
import signal
import socket
import ssl
import subprocess
from itertools import islice
from urllib.parse import quote

import pytest
from gateways import CACHES, EVERYTHING, STREAMS, Gateway, token_of
from harness import PATIENCE_S, ROOT, require_programs, until
from hosts import unshare

EVENTS, WIDE, STATE = f"{STREAMS}/events", f"{STREAMS}/wide", f"{CACHES}/primary"
ALL_BYTES = bytes(range(256))
PROGRAMS = {
    "curl": ("worker.sh", "sh worker.sh"),
    "Node": ("worker.mjs", "node worker.mjs"),
    "Go": ("worker.go", "go run worker.go"),
    "Java": ("Worker.java", "java Worker.java"),
}


def payload_of(record):
    return record["payload"].encode() if "payload" in record else base64.b64decode(record["payload_base64"])


def start(cluster):
    cluster.serve(3)
    cluster.create("stream", "events")
    cluster.create("stream", "wide", 6)
    cluster.create("cache", "primary", 3)


shared = pytest.mark.shares_cluster(set_up=start)


@pytest.fixture
def gateway(cluster):
    return Gateway(cluster)


def first_block(title):
    page = (ROOT / "docs/http.md").read_text()
    return dict(re.findall(r"(?ms)^## ([^\n]*)\n(?:(?!^## ).)*?^```\w+\n(.*?)^```", page))[title]


def caller_variables(cluster, gateway):
    """A program of the page knows only the gateway and its token."""
    variables = {name: value for name, value in cluster.env.items() if not name.startswith("FELIX_")}
    return variables | {"FELIX_GATEWAY": gateway.url, "FELIX_AUTH_TOKEN": cluster.token, "no_proxy": gateway.host}


@shared
@pytest.mark.needs("curl", "jq")
@pytest.mark.parametrize("language", PROGRAMS)
def test_worker_of_the_manual(cluster, gateway, language):
    file, command = PROGRAMS[language]
    require_programs(command.split()[0])
    (cluster.work / file).write_text(first_block(language))
    variables = caller_variables(cluster, gateway)
    worker = cluster.start(f"exec {command}", env=variables, stderr=None, text=True, start_new_session=True)
    try:
        assert any(line == f"hello from {language}\n" for line in worker.stdout), "the worker has ended"
        until(lambda: cluster.group_total("stream/t1/default/events", "billing", "lag") == 0, "the worker's ack")
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
    until(lambda: gateway.metrics()["polls"] == 0, "the end of the worker's poll")


@shared
@pytest.mark.needs("curl")
def test_lock_of_the_manual(cluster, gateway):
    variables = caller_variables(cluster, gateway)
    for _ in range(2):
        # Shorter than the lock's TTL, so the second run succeeds only if the first has released the lock.
        printed = subprocess.check_output(["sh", "-ec", first_block("A lock")], env=variables, text=True, timeout=25)
        assert re.fullmatch(r'working with the fencing token "\d+"\n', printed), printed


@shared
def test_records(cluster, gateway):
    caller = gateway.caller()
    cluster.create("stream", "odd%3F%20%C3%A9")
    odd = f"{STREAMS}/{quote('odd? é', safe='')}"
    payloads = [ALL_BYTES, b"", b"a\r\n\ndata: b\xe2\x80\xa8", b"x" * (11 << 20)]
    for offset, payload in enumerate(payloads):
        assert caller.expect(200, "POST", f"{odd}/records", payload).json() == {"shard": 0, "offset": offset}
    first = caller.expect(200, "GET", f"{odd}/records?limit=3").json()
    second = caller.expect(200, "GET", f"{odd}/records?from={first['next_offset']}").json()
    assert [payload_of(record) for record in first["records"] + second["records"]] == payloads
    end = caller.expect(200, "GET", f"{odd}/records?from=latest").json()
    assert not end["records"] and end["next_offset"] >= 4, end
    since = caller.expect(200, "GET", f"{odd}/records?limit=1&from={first['records'][2]['time']}").json()
    assert since["records"] == first["records"][2:]
    opening, *events = islice(gateway.caller().events(f"{odd}/events"), 5)
    assert [payload_of(json.loads(event["data"])) for event in events] == payloads
    caller.expect(400, "GET", f"{odd}/records?from=500", says="ends at offset")
    trimmer = token_of(cluster, permissions=[*EVERYTHING, "stream.trim:stream:t1/*/*"])
    trim = cluster.attempt("trim", "stream/t1/default/odd%3F%20%C3%A9", "--before=2", "--yes", f"--token={trimmer}")
    assert trim.returncode == 0, trim.stderr
    caller.expect(410, "GET", f"{odd}/records?from=1", says="now begins at offset 2")
    caller.expect(410, "GET", f"{odd}/events", headers={"Last-Event-ID": opening["id"]})

    # Each way to give a key must choose the shard that the published client does.
    keys = [b"a b+c&d", ALL_BYTES, *(f"k{number}".encode() for number in range(20))]
    client = cluster.connect()
    for key in keys:
        client.publish("t1", "default", "wide", key, key=key)
    singles = [caller.expect(200, "POST", f"{WIDE}/records?key={quote(key, safe='')}", key).json() for key in keys]
    encoded = [base64.b64encode(key).decode() for key in keys]
    batch = json.dumps({"records": [{"key_base64": key, "payload_base64": key} for key in encoded]})
    batched = caller.expect(200, "POST", f"{WIDE}/batch", b"\xef\xbb\xbf" + batch.encode()).json()["records"]
    pages = [caller.expect(200, "GET", f"{WIDE}/records?shard={shard}").json()["records"] for shard in range(6)]
    for key, single, in_batch in zip(keys, singles, batched, strict=True):
        page = [payload_of(record) for record in pages[single["shard"]]]
        assert page.count(key) == 3 and page[single["offset"]] == page[in_batch["offset"]] == key
    caller.expect(400, "GET", f"{WIDE}/records", says="add shard=")
    caller.expect(400, "POST", f"{WIDE}/batch", {"records": [{"payload": "a"}, {"key": "b"}]}, says="records[1]")
    caller.expect(400, "POST", f"{WIDE}/records?kye=a", b"", says="takes [key]")
    caller.expect(404, "POST", f"{STREAMS}/none/records", b"")
    assert caller.expect(405, "DELETE", f"{WIDE}/records").headers["Allow"] == "POST, GET"

    (start,) = islice(gateway.caller().events(f"{WIDE}/events?from=latest"), 1)
    caller.expect(200, "POST", f"{WIDE}/records?key=k1", b"while away")
    _, event = islice(gateway.caller().events(f"{WIDE}/events?from=latest", start["id"]), 2)
    assert json.loads(event["data"])["payload"] == "while away"
    caller.expect(400, "GET", f"{EVENTS}/events", headers={"Last-Event-ID": start["id"]})


@shared
def test_other_shards(cluster, gateway):
    """A stream is created again with more shards and with fewer, while sessions know its old ones."""
    path = f"{STREAMS}/again"
    name = "stream/t1/default/again"
    reader, publisher, worker = (gateway.caller(token_of(cluster)) for _ in range(3))
    for shards in (2, 8, 1):
        cluster.manage("create", name, f"--shards={shards}", "--replicas=1")
        batch = {"records": [{"key": str(key), "payload": str(key)} for key in range(100)]}
        if shards != 2:
            publisher.expect(503, "POST", f"{path}/batch", batch, says="stale_width")
            reader.expect(503, "GET", f"{path}/events", says="created again")
        stored = publisher.expect(200, "POST", f"{path}/batch", batch).json()["records"]
        assert {record["shard"] for record in stored} == set(range(shards))
        events = gateway.caller(reader.token).events(f"{path}/events")
        assert len(list(islice(events, 101))) == 101
        # A poll begins at a random shard, so either of these may be the one that meets a shard that is gone.
        polls = [worker.ask("POST", f"{path}/groups/g/poll") for _ in range(2)]
        assert all(poll.status == 200 or poll.json()["code"] == "stale_width" for poll in polls), polls
        assert any(poll.json().get("records") for poll in polls), polls
        cluster.manage("remove", name, "--now")
        assert json.loads(next(events)["data"])["status"] == 404


@shared
def test_full_queue(cluster, gateway):
    """A batch of which one shard refuses its part."""
    queue = "--keep-for=g", "--max-backlog-bytes=1MiB", "--shards=2", "--replicas=1"
    cluster.manage("create", "stream/t1/default/full", *queue)
    caller = gateway.caller()
    path = f"{STREAMS}/full"
    shards = {caller.expect(200, "POST", f"{path}/records?key={key}", b"").json()["shard"]: key for key in "abcdefgh"}
    until(lambda: caller.ask("POST", f"{path}/records?key={shards[0]}", b"x" * 500_000).status != 200, "a full queue")
    assert caller.expect(429, "POST", f"{path}/records?key={shards[0]}", b"").headers["Retry-After"]
    batch = {"records": [{"key": shards[shard], "payload": ""} for shard in (0, 1)]}
    problem = caller.expect(424, "POST", f"{path}/batch", batch).json()
    assert [record["outcome"] for record in problem["records"]] == ["not_stored", "stored"], problem


@shared
def test_groups(cluster, gateway):
    queue = "--shards=4", "--replicas=1", "--group-order=shard", "--group-max-attempts=2", "--group-retry-delays=1h"
    cluster.manage("create", "stream/t1/default/jobs", *queue)
    caller = gateway.caller()
    other = Gateway(cluster).caller()
    jobs = f"{STREAMS}/jobs"
    group = f"{jobs}/groups/a%2Fb"

    def poll(query=""):
        return caller.expect(200, "POST", f"{group}/poll?limit=5&{query}").json()["records"]

    def settle(verb, *claimed):
        return other.expect(200, "POST", f"{group}/{verb}", {"receipts": [job["receipt"] for job in claimed]}).json()

    assert poll() == poll("wait_ms=50") == []
    caller.expect(204, "POST", f"{group}/next")
    caller.send("POST", f"{group}/poll?limit=5&wait_ms=60000")
    other.expect(200, "POST", f"{jobs}/batch", {"records": [{"key": "k", "payload": job} for job in "abc"]})
    a, b, c = caller.receive().json()["records"]
    assert settle("extend?visibility_ms=600000", a, b, c) == settle("extend", a) == settle("ack", a) == {"stale": []}
    assert settle("extend", a) == {"stale": [a["receipt"]]}
    other.expect(400, "POST", f"{jobs}/groups/another/ack", {"receipts": [b["receipt"]]}, says="receipts[0]")
    assert settle("nack?delay_ms=1", c, b) == {"stale": []}
    (again,) = poll("wait_ms=60000")
    assert (again["payload"], again["attempts"]) == ("b", 2)
    assert settle("nack", b) == {"stale": [b["receipt"]]}
    settle("nack", again)
    last = caller.expect(200, "POST", f"{group}/next?wait_ms=60000")
    assert (last.body, last.headers["Felix-Attempts"]) == (b"c", "1")
    letters = cluster.attempt("group", "dead-letters", "stream/t1/default/jobs", "a/b", "--json").stdout
    assert json.loads(letters)["payload"] == "b"
    settle("nack", {"receipt": last.headers["Felix-Receipt"]})
    assert poll("wait_ms=200") == [], "the stream's delay holds"


@shared
def test_caches(cluster, gateway):
    caller = gateway.caller()
    name = "a/../b ?#%+é\r\n"
    key, counter = (f"{STATE}/{kind}/{quote(name, safe='')}" for kind in ("keys", "counters"))
    caller.expect(404, "GET", key, says="no_such_key")
    caller.expect(412, "PUT", key, b"", headers={"If-Match": '"0"'})
    first = caller.expect(204, "PUT", key, ALL_BYTES, headers={"If-None-Match": "*"}).headers["ETag"]
    assert cluster.connect().cache_get("t1", "default", "primary", name) == ALL_BYTES
    value = caller.expect(200, "GET", key)
    assert (value.body, value.headers["ETag"]) == (ALL_BYTES, first)
    caller.expect(304, "GET", key, headers={"If-None-Match": first})
    assert caller.expect(412, "PUT", key, b"", headers={"If-None-Match": "*"}).headers["ETag"] == first
    for condition in ({"If-Match": "*"}, {"If-Match": ""}, {"If-None-Match": first}):
        caller.expect(400, "PUT", key, b"", headers=condition)
    second = caller.expect(204, "PUT", key, b"", headers={"If-Match": first}).headers["ETag"]
    caller.expect(412, "DELETE", key, headers={"If-Match": first})
    caller.expect(204, "DELETE", key, headers={"If-Match": second})
    caller.expect(204, "PUT", f"{key}?ttl_ms=50", b"brief")
    until(lambda: caller.ask("GET", key).status == 404, "the end of a TTL")

    caller.expect(404, "GET", counter)
    assert caller.expect(200, "POST", counter).json() == {"value": 1}
    assert cluster.attempt("cache", "add", "cache/t1/default/primary", name, "-8").stdout == "-7\n"
    assert caller.expect(200, "GET", counter).json() == {"value": -7}
    assert "stands at -7" in cluster.attempt("cache", "get", "cache/t1/default/primary", name).stderr
    caller.expect(400, "POST", counter, b"5", says="in the URL")
    caller.expect(400, "POST", counter, headers={"If-Match": first})
    caller.expect(400, "POST", f"{counter}?add={-(2**63)}")
    put = "cache", "put", "cache/t1/default/primary", "taken", "v", "--if-absent"
    assert [cluster.attempt(*put).returncode for _ in range(2)] == [0, 1]


@shared
@pytest.mark.takes(20)
def test_tokens(cluster):
    gateway = Gateway(cluster, "--log=trace")
    owner = gateway.caller()
    owner.expect(204, "PUT", f"{STATE}/keys/secret", b"s")
    owner.expect(200, "POST", f"{WIDE}/records", b"")
    narrow = token_of(cluster, permissions=["cache.read:cache:t1/default/primary/public"])
    # On the owner's connection, and beside its sessions.
    for owner.token, status in ((narrow, 403), (cluster.token[:-4] + "AAAA", 401), ("", 401)):
        for method, path in (("GET", f"{STATE}/keys/secret"), ("POST", f"{WIDE}/records"), ("GET", f"{WIDE}/events")):
            owner.expect(status, method, path)
        owner.expect(status, "POST", f"{WIDE}/groups/g/poll?wait_ms=60000")
    owner.token = cluster.token
    owner.expect(401, "GET", "/v1/cache/t2/default/primary/keys/secret")

    def revoke():
        cluster.manage("revoke", "tenant/t1", "--sub=leaver")

    # Brokers allow a token 60 s beyond its expiry.
    for claims, lapse in (({"subject": "leaver"}, revoke), ({"lasts_s": -40}, lambda: None)):
        token = token_of(cluster, **claims)
        kept, worker = gateway.caller(token), gateway.caller(token)
        kept.expect(200, "GET", f"{STATE}/keys/secret")
        events = gateway.caller(token).events(f"{EVENTS}/events?from=latest")
        while worker.expect(200, "POST", f"{EVENTS}/groups/g/poll?limit=1000&visibility_ms=600000").json()["records"]:
            pass
        worker.send("POST", f"{EVENTS}/groups/g/poll?wait_ms=60000")
        lapse()
        _, ending = events
        assert ending["event"] == "problem" and json.loads(ending["data"])["status"] == 401, ending
        assert worker.receive().status == 401
        until(lambda kept=kept: kept.ask("GET", f"{STATE}/keys/secret").status == 401, "the end of the token")
        owner.expect(200, "GET", f"{STATE}/keys/secret")
        assert token.split(".")[2] not in gateway.log.read_text()
    assert cluster.token.split(".")[2] not in gateway.log.read_text()


@shared
def test_plaintext_beyond_loopback_is_refused(cluster):
    """The namespace has no network, so even a gateway that tried to listen there would serve nobody."""
    isolate = " ".join(unshare("--net"))
    cluster.run(f"{isolate} felix-uring gateway --listen=192.0.2.1:5080", status=2, says="--trusted-network")


@shared
def test_tls(cluster):
    pki = cluster.brokers[0].pki
    gateway = Gateway(cluster, f"--tls-cert={pki}/client-cert.pem --tls-key={pki}/client-key.pem")
    assert gateway.url.startswith("https://")
    caller = gateway.caller()
    context = ssl.create_default_context(cafile=cluster.ca)
    plain = socket.create_connection((gateway.host, gateway.port), PATIENCE_S)
    caller.connection.sock = context.wrap_socket(plain, server_hostname="localhost")
    caller.expect(200, "GET", "/ready")
    caller.expect(200, "POST", f"{WIDE}/records", b"x" * 1_000_000)
    Gateway(cluster, "--server-name=stranger").caller().expect(503, "GET", "/ready")


@shared
def test_stop(cluster):
    gateway = Gateway(cluster)
    idle, worker, publisher = gateway.caller(), gateway.caller(), gateway.caller()
    idle.expect(200, "GET", WIDE)
    events = gateway.caller().events(f"{WIDE}/events?from=latest")
    cluster.create("stream", "empty")
    worker.send("POST", f"{STREAMS}/empty/groups/g/poll?wait_ms=60000")
    publisher.send("POST", f"{EVENTS}/records", b"first half", {"Content-Length": "20"})
    until(lambda: (metrics := gateway.metrics())["polls"] and metrics["buffered_bytes"], "both requests")
    gateway.process.terminate()
    assert worker.receive().json() == {"records": []} and len(list(events)) == 1
    publisher.connection.sock.sendall(b", the rest")
    assert publisher.receive().status == 200 and gateway.process.wait(PATIENCE_S) == 0


def test_lost_seed(cluster):
    cluster.serve(3)
    cluster.create("stream", "wide", 6)
    seed = cluster.brokers[0]
    gateway = Gateway(cluster, f"--addr={seed.client}")
    gateway.caller().expect(200, "GET", WIDE)
    seed.stop()
    gateway.caller(token_of(cluster)).expect(200, "POST", f"{WIDE}/records", b"")
    gateway.caller().expect(200, "GET", "/ready")


@pytest.mark.parametrize("names", ["existing", "generated"])
@pytest.mark.takes(25)
def test_description(cluster, sizes, names):
    """Schemathesis checks the gateway against its OpenAPI description. Only existing names get past the 404."""
    cluster.serve(3)
    gateway = Gateway(cluster)
    assert len(gateway.caller(token="").expect(200, "GET", "/openapi.json").json()["paths"]) > 10
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    run = f"""schemathesis run {gateway.url}/openapi.json --checks={checks},ignored_auth,unsupported_method
        --seed=1 --max-examples={sizes.get("examples", 20)} --request-timeout={PATIENCE_S}
        --phases=coverage,fuzzing --suppress-health-check=all""".split()
    if names == "existing":
        cluster.create("stream", "fuzz", 2)
        cluster.create("cache", "fuzz")
        known = '[parameters]\ntenant = "t1"\nnamespace = "default"\nname = "fuzz"\nwait_ms = 1\n'
        (cluster.work / "schemathesis.toml").write_text(known)
        # An event stream has no end, so it is only requested with names that do not exist.
        run.append("--exclude-operation-id=follow")
    script = f"exec {' '.join(run)} --header='Authorization: Bearer {cluster.token}'"
    process = cluster.start(script, env=caller_variables(cluster, gateway), stderr=None, text=True)
    printed = process.communicate()[0]
    assert process.returncode == 0, printed[-6000:]
    print(re.search(r"\d+ generated.*", printed)[0])
