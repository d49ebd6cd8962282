"""Runs the code blocks of docs/runbooks.md, taken from the page, while a publisher checks the cluster."""

import os
import re
import shutil
import time
from pathlib import Path

import felix
import pytest
from harness import PATIENCE_S, ROOT, until
from hosts import assert_closed, shell
from installed import (
    EVENTS,
    LOGS,
    LONGEST_PAUSE_S,
    MAKE_DIRECTORIES,
    SMALL,
    Publisher,
    add_host,
    connect,
    make_network,
    make_token,
    run_step,
    set_up_cluster,
    start_cluster,
    steps,
)

pytestmark = [pytest.mark.isolated, pytest.mark.needs("etcd", "etcdctl", "jq", "openssl")]

# A fourth broker takes a quarter of the records, and rewrites return about two thirds of that space. That must be well
# above the three segments that a broker prepares and the further one for which the health checks want room.
DISK = "512m"
OPEN_BROKER = """
cores = 1
node-id = "broker-{n}"
data-dir = "/var/lib/felix-uring"
catalog = "{catalog}"
client-listen = "10.0.0.{n}:5000"
internal-listen = "10.0.0.{n}:5001"
admin-listen = "10.0.0.{n}:5002"
client-cert = "/etc/felix-uring/client-cert.pem"
client-key = "/etc/felix-uring/client-key.pem"
internal-tls-cert = "/etc/felix-uring/peer-cert.pem"
internal-tls-key = "/etc/felix-uring/peer-key.pem"
internal-tls-ca = "/etc/felix-uring/ca.pem"
trusted-network = true
"""
OPEN_ETCD = """
ETCD_NAME=e{n}
ETCD_DATA_DIR=/var/lib/etcd/felix
ETCD_LISTEN_CLIENT_URLS=http://10.0.0.{n}:2379
ETCD_ADVERTISE_CLIENT_URLS=http://10.0.0.{n}:2379
ETCD_LISTEN_PEER_URLS=http://10.0.0.{n}:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=http://10.0.0.{n}:2380
ETCD_INITIAL_CLUSTER=e1=http://10.0.0.1:2380,e2=http://10.0.0.2:2380,e3=http://10.0.0.3:2380
ETCD_AUTO_COMPACTION_RETENTION=1h
"""


def install_open_hosts():
    """Three hosts whose etcd and admin ports need no credentials."""
    catalog = "etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/felix-uring/prod"
    make_network()
    nodes = "--node broker-1 --node broker-2 --node broker-3"
    shell(f"""felix-uring certs --dir pki {nodes} --name felix.example --signing-key k1
        echo export FELIX_CATALOG={catalog} FELIX_TRUSTED_NETWORK=true >pki/env""")
    make_token()
    for number in (1, 2, 3):
        host = add_host(number, None)
        shell(f"{MAKE_DIRECTORIES}; cp ../pki/ca.pem ../pki/broker-{number}/* /etc/felix-uring", host)
        settings = OPEN_BROKER.format(n=number, catalog=catalog) + SMALL
        Path(f"host-{number}/etc/felix-uring/broker.toml").write_text(settings)
        Path(f"host-{number}/etc/default/etcd").write_text(OPEN_ETCD.format(n=number))


def run_without_downtime(blocks):
    publisher = Publisher()
    for block in blocks:
        run_step(block)
        publisher.wait_progress()
    assert publisher.verify() < LONGEST_PAUSE_S, publisher.last_error


def test_every_section_is_run():
    titles = re.findall(r"(?m)^## (.*)", (ROOT / "docs/runbooks.md").read_text())
    assert titles == [
        "Before you start",
        "Adding a broker",
        "Changing the CA",
        "Closing an open cluster",
        "Emptying a full cluster",
        "Bringing back dead letters",
        "Recovering from a bad deploy",
    ], titles


@pytest.mark.takes(15)
def test_adding_a_broker():
    set_up_cluster()
    add_host(4, None)
    publisher = Publisher()
    printed = [run_step(block) for block in steps("Adding a broker")]
    assert printed[-1].endswith("published 1 record to stream/t1/default/events\n"), printed[-1]
    assert re.search(r"(?m)^\d+ +broker-4 +0 ", run_step("felix-uring cluster shards stream/t1/default/logs"))
    with connect([4]) as client:
        for key in range(64):
            client.publish(*LOGS, b"through the new broker", key=bytes([key]))
    assert publisher.verify() < LONGEST_PAUSE_S, publisher.last_error


@pytest.mark.takes(40)
def test_changing_the_ca():
    set_up_cluster()
    shutil.copy("pki/ca.pem", "old-ca.pem")
    run_without_downtime(steps("Changing the CA"))
    for number in (1, 2, 3):
        shell(f"for dir in clients host-{number}/etc/{{felix-uring,etcd}}; do cmp pki/ca.pem $dir/ca.pem; done")
        with connect([number]) as client:
            client.publish(*EVENTS, b"by the new CA")
        with pytest.raises(felix.FelixError):
            connect([number], ca="old-ca.pem")
    run_step("felix-uring cluster status --check --wait")


@pytest.mark.takes(40)
def test_closing_an_open_cluster():
    install_open_hosts()
    start_cluster()
    run_without_downtime(steps("Closing an open cluster"))
    assert_closed(2479, 2480)
    shell("if grep trusted-network host-?/etc/felix-uring/broker.toml; then exit 1; fi")


def fill():
    """Publishes to `logs` until every broker that leads a shard of it has refused for a while."""
    payload = os.urandom(256 << 10)
    refused_since = None
    with connect() as client:
        while refused_since is None or time.monotonic() < refused_since + 1.5:
            try:
                client.publish(*LOGS, payload, key=os.urandom(8))
                refused_since = None
            except felix.FelixError:
                refused_since = refused_since or time.monotonic()
                time.sleep(0.05)
    run_step("if felix-uring status --check $admins; then exit 1; fi")


def consume():
    """Disks do not fill at the same instant, so a leadership may still be moving."""
    deadline = time.monotonic() + LONGEST_PAUSE_S
    shards = list(range(8))
    with connect() as client:
        while shards:
            group = (*LOGS, shards[-1], "readers")
            try:
                (record,) = client.group_poll(*group, max_records=1, wait=5)
                client.group_ack(*group, record.offset)
                shards.pop()
            except felix.FelixError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)
        with client.subscribe(*EVENTS, start="earliest") as events:
            assert events.next_event(timeout=PATIENCE_S).offset == 0


@pytest.mark.takes(100)
def test_emptying_a_full_cluster():
    see, lag, lower_retention, remove_stream, check = steps("Emptying a full cluster")
    set_up_cluster(DISK)
    add_host(4, DISK)
    publisher = Publisher()
    publisher.wait_progress()
    fill()
    assert "full" in run_step(see).lower()
    consume()
    assert "readers" in run_step(lag)
    run_step(lower_retention)
    publisher.wait_progress()
    run_step("felix-uring cluster set stream/t1/default/logs --retention-bytes 0 --yes --wait")
    for remedy in ("".join(steps("Adding a broker")), remove_stream + check):
        fill()
        run_step(remedy)
        publisher.wait_progress()
    publisher.verify()


@pytest.mark.takes(15)
def test_bringing_back_dead_letters():
    find, read, redrive, discard = steps("Bringing back dead letters")
    set_up_cluster()
    run_step("felix-uring cluster set stream/t1/default/events --group-retry-delays 0s --yes --wait")
    group = (*EVENTS, 0, "billing")
    with connect() as client:

        def poll():
            return {bytes(it.payload): it for it in client.group_poll(*group, max_records=9, wait=5)}

        def bury(payload):
            client.publish(*EVENTS, payload)
            for _ in range(5):
                record = poll()[payload]
                client.group_nack(*group, record)
            until(lambda: re.search(r"(?m)^billing .* 1 +0$", run_step(find)), "a dead letter")
            return record.offset

        bury(b"good job")
        assert "good job" in run_step(read)
        run_step(redrive)
        client.group_ack(*group, poll()[b"good job"].offset)
        run_step(discard.replace("--offset 17", f"--offset {bury(b'bad job')}"))
    assert re.search(r"(?m)^billing .* 0 +0$", run_step(find))


@pytest.mark.takes(15)
def test_recovering_from_a_bad_deploy():
    look, skip, correct, replay = steps("Recovering from a bad deploy")
    set_up_cluster()
    queue = "--keep-for billing --max-backlog-bytes 1MiB --group-max-attempts 1 --group-visibility-timeout 10m"
    run_step(f"felix-uring cluster create stream/t1/default/jobs --shards 3 --replicas 3 {queue} --yes --wait")
    stream = "t1", "default", "jobs"
    group = (*stream, 0, "billing")
    with connect() as client:

        def poll():
            return {bytes(it.payload): it for it in client.group_poll(*group, consumer="pod-17", wait=5)}

        for payload in b"first", b"refused", b"5 EURO", b"hangs", b"last":
            client.publish(*stream, payload)
        jobs = poll()
        for payload in b"refused", b"5 EURO":
            client.group_nack(*group, jobs[payload])
        for payload in b"first", b"last":
            client.group_ack(*group, jobs[payload].offset)
        until(lambda: "5 EURO" in run_step(look), "the dead letters")
        seen = run_step(look)
        assert "pod-17" in seen, seen

        run_step(skip.replace("23", str(jobs[b"hangs"].offset)))
        run_step(correct.replace("17", str(jobs[b"5 EURO"].offset)))
        run_step(replay)
        replayed = []
        while batch := poll():
            replayed += [payload for payload, job in batch.items() if job.offset >= jobs[b"first"].offset]
        assert replayed == [b"first", b"refused", b"last", b"5 EUR"], replayed
