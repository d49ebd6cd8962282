"""Drives a local cluster with the published command line, in its release and its preview, as its users would.

Every command is given to every broker once: one of them leads the shards, and the others forward or name it.
"""

import re
import subprocess
import uuid

import pytest
from clusters import EACH_BROKER
from harness import PATIENCE_S, is_readable, until

pytestmark = pytest.mark.long


class Felixctl:
    def __init__(self, cluster, program, brokers):
        self.cluster = cluster
        self.program = program
        self.env = {name: value for name, value in cluster.env.items() if not name.startswith("FELIX_")}
        self.env |= cluster.client_variables() | {
            "FELIX_BROKERS": ",".join(broker.client for broker in brokers),
            "FELIX_AUTH_TENANT": "t1",
            "FELIX_NAMESPACE": "default",
            "FELIX_CLI_CONFIG": str(cluster.work / "felixctl.toml"),
        }

    def start(self, arguments, stderr=None):
        return self.cluster.start(f'exec "{self.program}" {arguments}', env=self.env, stderr=stderr)

    def run(self, arguments):
        """Returns the exit status, and both outputs together."""
        process = self.start(arguments, stderr=subprocess.STDOUT)
        printed = process.communicate(timeout=PATIENCE_S)[0]
        return process.returncode, printed.decode(errors="replace")

    def expect(self, pattern, arguments):
        """The command must succeed, and print a match of `pattern`."""
        status, printed = self.run(arguments)
        assert status == 0 and re.search(pattern, printed), f"felixctl {arguments}: {status}\n{printed}"
        return printed

    def expect_refusal(self, pattern, arguments):
        status, printed = self.run(arguments)
        assert status != 0 and re.search(pattern, printed, re.IGNORECASE), f"felixctl {arguments}: {status}\n{printed}"


@pytest.fixture(params=EACH_BROKER)
def broker(request, cluster):
    return cluster.brokers[request.param]


@pytest.fixture(params=["felixctl", "felixctl_preview"], ids=["release", "preview"])
def ctl(request, cluster, broker):
    return Felixctl(cluster, request.getfixturevalue(request.param), [broker])


def test_topology(ctl):
    ctl.expect("events", "topology events")
    ctl.expect("primary", "topology --cache primary")
    ctl.expect_refusal("knows no stream", "topology absent")


def publish_five(ctl):
    ctl.expect(".", "pub events hello --count 3")
    ctl.expect(".", "pub events keyed --key k")
    ctl.expect("", "pub events unacked --ack none")


def test_publish_and_subscribe(ctl):
    publish_five(ctl)
    ctl.expect("hello", "sub events --from earliest --count 3")
    ctl.expect("offset", "sub events --from 0 --count 1 --json")
    ctl.expect("offset", "pub events once --idempotent --count 3 --json")


def test_cache(ctl):
    key = uuid.uuid4().hex
    ctl.expect_refusal("", f"cache get primary absent-{key}")
    ctl.expect("", f"cache put primary {key} value")
    ctl.expect("value", f"cache get primary {key}")
    ctl.expect("", f"cache del primary {key}")
    ctl.expect("", f"cache put sharded {key} watched")
    ctl.expect("watched", f"cache watch sharded --key {key} --from 0 --count 1")
    ctl.expect("watched", f"cache watch sharded --prefix {key} --retained --count 1")


def test_counter(ctl):
    key = uuid.uuid4().hex
    ctl.expect("5", f"counter add primary {key} 5")
    ctl.expect("-?2", f"counter add primary {key} -- -7")
    ctl.expect("-2", f"counter get primary {key}")


def test_group(ctl):
    group = f"events workers-{uuid.uuid4().hex}"
    ctl.expect(".", f"group create {group} --from latest")
    publish_five(ctl)
    # The shard and offset of each record. A claim adds the attempt.
    places = []

    def has_claimed_five():
        _, printed = ctl.run(f"group poll {group} --max {5 - len(places)} --wait-ms 5000")
        places.extend(dict.fromkeys(re.findall(r"(0:\d+):\d+", printed)))
        return len(places) == 5

    # The last publish has no answer, so the first poll may come before it.
    until(has_claimed_five, "five claims")
    first, second, retried, dead, _ = sorted(places, key=lambda place: int(place.split(":")[1]))
    ctl.expect("", f"group ack {group} {first}:1 {second}:1")
    ctl.expect("", f"group nack {group} {retried}:1")
    ctl.expect_refusal("claim", f"group nack {group} {retried}:1")
    ctl.expect(f"{retried}:2", f"group poll {group} --wait-ms 5000")
    ctl.expect("", f"group extend {group} {retried}:2 --for-ms 60000")
    ctl.expect("", f"group ack {group} {retried}:2")

    ctl.expect("", f"group dead-letters add {group} {dead}")
    ctl.expect(dead.split(":")[1], f"group dead-letters ls {group}")
    ctl.expect("", f"group dead-letters redrive {group} {dead}")
    ctl.expect(f"{dead}:1", f"group poll {group} --wait-ms 5000")
    ctl.expect("", f"group dead-letters add {group} {dead}")
    ctl.expect("", f"group dead-letters discard {group} {dead} --yes")

    ctl.expect(".", f"group describe {group}")
    ctl.expect("", f"group seek {group} earliest --yes")
    ctl.expect("0:0:1", f"group poll {group} --wait-ms 5000")
    ctl.expect("", f"group rm {group} --yes")


def test_inspect(ctl):
    ctl.expect(".", "pub events hello")
    ctl.expect("leader", "inspect shard events")
    ctl.expect("leader", "inspect shard sharded --cache --json")
    subscriber = ctl.start("sub events --from earliest")
    assert is_readable(subscriber.stdout)
    ctl.expect("local-cluster", "inspect subs events")
    subscriber.kill()


def test_bench(ctl):
    ctl.expect("P99", "bench ingest events --total 2000")
    ctl.expect("P99", "bench latency events --warmup 20 --total 200")
    ctl.expect(".", "bench fanout events --warmup 20 --total 200")
    ctl.expect("P99", "bench cache primary --warmup 20 --total 200")


@pytest.mark.parametrize("nodes", [1, 3])
def test_trim_of_the_preview(cluster, felixctl_preview, nodes):
    cluster.up(nodes, shards=6)
    ctl = Felixctl(cluster, felixctl_preview, cluster.brokers[-1:])
    # A record without a key goes to shard 0.
    ctl.expect(".", "pub sharded old --count 3")
    ctl.expect(".", "pub sharded kept")
    ctl.expect_refusal("4", "stream trim sharded --shard 0 --before 3 --expected-offset 3")
    ctl.expect("3", "stream trim sharded --shard 0 --before 3 --expected-offset 4 --headers note")
    ctl.expect("kept", "sub sharded --shard 0 --from earliest --count 1")
