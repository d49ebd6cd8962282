"""The published clients follow failovers by themselves. A leader stays down until they have found the next one."""

import signal
import time

import pytest
from numbered_records import Traffic
from test_felixctl import Felixctl

SHARD = "stream/t1/default/events/0"


def leader_by_felixctl(felixctl, gone):
    table = felixctl.expect("", "topology events")
    assert gone.node not in table, table
    (row,) = (words for words in map(str.split, table.splitlines()) if words[:1] == ["0"])
    return row[1]


@pytest.mark.long
@pytest.mark.takes(40)
def test_clients_follow_failovers(cluster, felixctl):
    cluster.up(3, "etcd", fails_over=True)
    # A leader that returned could be taken for the result of the next failover.
    cluster.command("cluster", "set", "cluster", "--return-after=0s", "--yes")
    command_line = Felixctl(cluster, felixctl, cluster.brokers)
    traffic = Traffic(cluster)
    for how in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
        old = cluster.leader(SHARD)
        began = time.monotonic()
        old.stop(how)
        traffic.wait_progress(10)
        print(f"{how.name} to {old.node}: publisher and subscriber went on after {time.monotonic() - began:.1f} s")
        assert leader_by_felixctl(command_line, old) == cluster.leader(SHARD).node != old.node
        old.start()
        cluster.command("cluster", "status", "--wait", "--timeout=5m")
    traffic.finish()
