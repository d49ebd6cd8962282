"""Gateways in front of a cluster, and requests to them."""

import http.client
import json
import resource
import time
import uuid
from collections import namedtuple

from harness import PATIENCE_S, memory_mib, parse_metrics

STREAMS, CACHES = "/v1/stream/t1/default", "/v1/cache/t1/default"
EVERYTHING = [
    "stream.publish:stream:t1/*/*",
    "stream.subscribe:stream:t1/*/*",
    "cache.read:cache:t1/*/*",
    "cache.write:cache:t1/*/*",
]
# What a request raises when its gateway is gone.
BROKEN = (OSError, http.client.HTTPException)


class Answer(namedtuple("Answer", "status headers body")):
    def json(self):
        return json.loads(self.body)


def token_of(cluster, subject=None, permissions=EVERYTHING, lasts_s=3600):
    now = int(time.time())
    claims = {"iss": "felix-auth", "aud": "felix-broker", "tid": "t1", "iat": now - 120, "exp": now + lasts_s}
    claims |= {"sub": subject or str(uuid.uuid4()), "perms": permissions}
    return cluster.sign(claims, kid="k1")


class Gateway:
    def __init__(self, cluster, flags="", memory_bytes=resource.RLIM_INFINITY):
        self.cluster = cluster
        self.flags = flags.split()
        self.memory_bytes = memory_bytes
        # An address of its own, so that a restart finds the port free.
        self.host = cluster.new_host()
        self.port = 15080
        self.log = cluster.work / f"gateway-{self.host}.log"
        self.start()

    def start(self):
        variables = self.cluster.client_variables()
        del variables["FELIX_AUTH_TOKEN"]
        # So that a busy host causes no refusal.
        variables["FELIX_GATEWAY_TIMEOUT"] = f"{PATIENCE_S}s"
        command = [self.cluster.program, "gateway", f"--listen={self.host}:{self.port}", *self.flags]
        self.process = self.cluster.start_server(self.log.stem, command, is_read=True, env=variables)
        resource.prlimit(self.process.pid, resource.RLIMIT_DATA, (self.memory_bytes, self.memory_bytes))
        self.url = self.process.stdout.readline().decode().strip()
        assert self.url, self.log.read_text()

    def caller(self, token=None):
        return Caller(self, self.cluster.token if token is None else token)

    def metrics(self):
        """Each metric without its prefix, summed over its labels."""
        return parse_metrics(self.caller().expect(200, "GET", "/metrics").body.decode(), "felix_gateway_")

    def peak_mib(self):
        return int(memory_mib(self.process.pid, "VmHWM"))


class Caller:
    """One kept connection."""

    def __init__(self, gateway, token):
        self.token = token
        self.connection = http.client.HTTPConnection(gateway.host, gateway.port, timeout=PATIENCE_S)

    def send(self, method, path, body=None, headers=None):
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        credential = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        self.connection.request(method, path, body, credential | (headers or {}))

    def receive(self):
        answer = self.connection.getresponse()
        return Answer(answer.status, answer.headers, answer.read())

    def ask(self, *request, **more):
        try:
            self.send(*request, **more)
            return self.receive()
        except BROKEN:
            self.connection.close()
            raise

    def expect(self, status, *request, says="", **more):
        answer = self.ask(*request, **more)
        is_expected = answer.status == status and says.encode() in answer.body
        assert is_expected, (request[:2], answer.status, answer.body[:500])
        if status >= 400 and answer.body:
            assert answer.headers["Content-Type"] == "application/problem+json" and answer.json()["status"] == status
        return answer

    def events(self, path, last_id=None):
        """Opens an event stream, and returns an iterator over the fields of its whole events."""
        self.send("GET", path, headers={"Last-Event-ID": last_id} if last_id else {})
        answer = self.connection.getresponse()
        assert answer.status == 200, answer.read()
        return events_of(answer)


def events_of(lines):
    fields = {}
    for line in lines:
        if line != b"\n":
            name, _, value = line.decode().removesuffix("\n").partition(": ")
            fields[name] = value
        elif fields.pop("", None) is None:
            yield fields
            fields = {}
