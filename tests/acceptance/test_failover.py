#!/usr/bin/env python3
"""The published clients follow failovers by themselves.

    tests/acceptance/failover.py [--binary FILE] [--felixctl FILE]

Needs etcd on the PATH. A killed leader stays down until the clients have found the next one.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time

import felix
from subscriber import Publisher, Subscriber, judge, say


def output(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=120, **options).stdout


class Cluster:
    def __init__(self, args, launcher):
        self.args, self.launcher = args, launcher
        self.facts = json.loads(launcher.stdout.readline())
        self.nodes = {node["node_id"]: node for node in self.facts["nodes"]}

    def scope(self):
        return self.facts["tenant"], self.facts["namespace"], self.facts["stream"]

    def client(self):
        facts, brokers = self.facts, [node["client"] for node in self.nodes.values()]
        return felix.Client(
            brokers, tenant_id=facts["tenant"], token=facts["token"], server_name="localhost", ca_file=facts["ca"]
        )

    def status(self, *flags):
        catalog = self.facts["catalog"]
        return json.loads(output(self.args.binary, "cluster", "status", "--json", "--catalog", catalog, *flags))

    def leader(self):
        return self.status("--shard", "stream/{}/{}/{}/0".format(*self.scope()))["state"]["leader"]["node"]

    def leader_by_felixctl(self, gone):
        facts = self.facts
        environment = os.environ | {
            "FELIX_BROKERS": ",".join(node["client"] for node in self.nodes.values()),
            "FELIX_AUTH_TOKEN": facts["token"],
            "FELIX_AUTH_TENANT": facts["tenant"],
            "FELIX_NAMESPACE": facts["namespace"],
            "FELIX_CA_FILE": facts["ca"],
            "FELIX_SERVER_NAME": "localhost",
            "FELIX_CLI_CONFIG": os.path.join(facts["dir"], "felixctl.toml"),
        }
        table = output(self.args.felixctl, "topology", facts["stream"], env=environment)
        assert gone not in table, table
        (row,) = (words for words in map(str.split, table.splitlines()) if words[:1] == ["0"])
        return row[1]

    def end(self, node_id, how):
        status = json.loads(output(self.args.binary, "status", "--json", self.nodes[node_id]["admin"]))
        os.kill(status["pid"], how)
        while os.path.exists(f"/proc/{status['pid']}"):
            time.sleep(0.05)


def follow_failovers(cluster):
    # A leader that returned could be taken for the result of the next failover.
    keep_leaders = ["cluster", "set", "cluster", "--return-after", "0s", "--yes"]
    output(cluster.args.binary, *keep_leaders, "--catalog", cluster.facts["catalog"])
    publisher, subscriber = Publisher(cluster), Subscriber(cluster)
    subscriber.start()
    publisher.start()
    publisher.wait_progress()
    for how in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
        old, began = cluster.leader(), time.monotonic()
        cluster.end(old, how)
        publisher.wait_progress(10)
        subscriber.wait_for(max(publisher.acked.values()))
        say(f"{how.name} to {old}: publisher and subscriber went on after {time.monotonic() - began:.1f} s")
        assert cluster.leader_by_felixctl(old) == cluster.leader() != old
        cluster.launcher.send_signal(signal.SIGUSR1)
        cluster.status("--wait", "--timeout", "60s")
    publisher.over = True
    publisher.join(60)
    subscriber.wait_for(max(publisher.acked.values()))
    subscriber.over = True
    subscriber.join(60)
    faults = judge(publisher, subscriber)
    assert not faults, faults
    say(f"ok: {len(subscriber.seen)} records without a gap; the application resumed {len(subscriber.resumes)} times")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--binary", default="target/release/felix-uring", type=os.path.abspath)
    parser.add_argument("--felixctl", default="felixctl")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        up = [args.binary, "cluster", "up", "--nodes", "3", "--catalog", "etcd", "--json", "--dir", f"{directory}/c"]
        with subprocess.Popen(up, stdout=subprocess.PIPE) as launcher:
            try:
                follow_failovers(Cluster(args, launcher))
            finally:
                launcher.terminate()
    return launcher.returncode


if __name__ == "__main__":
    sys.exit(main())
