"""A long-lived subscriber of the published Python client, while brokers restart and the shard moves.

Three brokers hold a stream of one shard. The faults are an orderly restart of the shard's leader, a kill of it, a
restart of a follower, and a move of the shard to another broker. Each happens at least once, and they are repeated
until --duration is over. numbered_records.py says what must hold.
"""

import json
import signal
import time

import pytest
from harness import table, until
from numbered_records import Traffic

SHARD = "stream:t1/default/events#0"
TABLES = [table("stream", "events", replicas=3), table("cache", "primary", replicas=3)]


def replica_of(broker):
    """A broker's status of its replica of the shard, which is empty while it lists none."""
    status = json.loads(broker.get("/status") or "{}")
    shards = [shard for core in status.get("cores", []) for shard in core.get("shards", [])]
    # A follower names the logs of a shard one by one.
    return next((shard for shard in shards if shard["shard"] in (SHARD, f"{SHARD}/stream")), {})


def restart(broker, how):
    broker.stop(how)
    broker.start()
    broker.wait_until("ready")


class Faults:
    def __init__(self, cluster, publisher):
        self.cluster = cluster
        self.publisher = publisher
        self.generation = 1

    def leader(self):
        """The broker that leads the shard at the newest generation."""

        def leads(broker):
            replica = replica_of(broker)
            return replica.get("role") == "leader" and replica["generation"] == self.generation

        return until(lambda: next(filter(leads, self.cluster.brokers), None), f"a leader at {self.generation}")

    def follower(self):
        leader = self.leader()
        return next(broker for broker in self.cluster.brokers if broker is not leader)

    def are_caught_up(self):
        ends = {replica_of(broker).get("durable_offset") for broker in self.cluster.brokers}
        return len(ends) == 1 and None not in ends

    def restart_leader(self):
        restart(self.leader(), signal.SIGTERM)

    def kill_leader(self):
        restart(self.leader(), signal.SIGKILL)

    def restart_follower(self):
        restart(self.follower(), signal.SIGTERM)

    def move_shard(self):
        """Gives the shard another leader at the next generation. The old one stays a replica."""
        # The next leader must have all that is acknowledged, and a leader that has not read the catalog yet would go
        # on acknowledging.
        self.publisher.pause()
        until(self.are_caught_up, "the followers have caught up")
        old = self.leader()
        new = self.follower()
        self.generation += 1
        replicas = [new.node, *(broker.node for broker in self.cluster.brokers if broker is not new)]
        place = {"leader": new.node, "replicas": replicas, "generation": self.generation}
        self.cluster.write_catalog([*TABLES, table("assignment", "events", kind="stream", shard=0, **place)])
        until(lambda: self.leader() is new and replica_of(old).get("role") != "leader", "the move")
        self.publisher.resume()

    def round(self):
        return self.restart_leader, self.kill_leader, self.restart_follower, self.move_shard, self.restart_leader


@pytest.mark.takes(15)
def test_restarts_and_a_move(cluster, sizes):
    cluster.serve(3, "file", tables=TABLES)
    traffic = Traffic(cluster)
    faults = Faults(cluster, traffic.publisher)
    end = time.monotonic() + sizes.get("duration", 0)
    while True:
        for fault in faults.round():
            fault()
            traffic.wait_progress()
            print(f"after {fault.__name__} the subscriber has {len(traffic.subscriber.seen)} records")
        if time.monotonic() >= end:
            break
    traffic.finish()
    for broker in cluster.brokers:
        broker.stop()
