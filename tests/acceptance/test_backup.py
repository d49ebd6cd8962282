"""Runs the code blocks of docs/backup.md, taken from the page, with each kind of catalog.

A leader is killed during a backup under load. Then all hosts are destroyed, and the published Python client compares a
restored cluster of another size with what was acknowledged.
"""

import contextlib
import json
import os
import re
import time
from pathlib import Path

import felix
import pytest
from harness import PATIENCE_S, patiently
from hosts import code_blocks, finish, shell, start
from installed import EVENTS, LOGS, Publisher, connect, install_host, make_pki

CACHE, GROUP = ("t1", "default", "primary"), (*EVENTS, 0, "readers")
NAMES = (("stream", "events", 1), ("stream", "logs", 3), ("cache", "primary", 3))
DIRECTORY = "/var/lib/felix-backup"
# With the default delays, the dead letter that is to be restored would take 71 s to make.
RETRY_DELAY = "0s"
PAGE = code_blocks("docs/backup.md")
UNUSED = set(PAGE)


def section(title):
    UNUSED.discard(title)
    return PAGE[title]


class Site:
    """Hosts with empty disks. The first one also runs etcd, and the operator's commands."""

    def __init__(self, catalog, hosts, cores, has_names):
        self.on_etcd = catalog == "etcd"
        self.numbers = range(1, hosts + 1)
        self.has_names = has_names
        for number in self.numbers:
            install_host(number, None)
            path = Path(f"host-{number}/etc/felix-uring/broker.toml")
            source = "etcds://10.0.0.1:2379/prod" if self.on_etcd else "/etc/felix-uring/catalog.toml"
            text = re.sub(r"(?m)^catalog =.*", f'catalog = "{source}"', path.read_text())
            path.write_text(re.sub(r"(?m)^cores =.*", f"cores = {cores}\noversubscribe = true", text))
        if self.on_etcd:
            self.run("""sed -i 's/,e2=.*//' /etc/default/etcd; systemctl restart etcd
                felix-uring cluster init --yes""")
        else:
            self.install_catalog(generation=1, leader="broker-3")
        for number in self.numbers:
            shell(f"ssh broker-{number} systemctl restart felix-uring")
        shell("felix-uring status --ready --wait " + " ".join(f"10.0.0.{it}:5002" for it in self.numbers))
        if self.on_etcd and has_names:
            self.run("felix-uring cluster create tenant/t1 --jwks-file pki/k1.jwks.json --yes")
            for kind, name, shards in NAMES:
                options = f"--shards {shards} --replicas 3 --yes --wait"
                self.run(f"felix-uring cluster create {kind}/t1/default/{name} {options}")
            self.run(
                f"felix-uring cluster set stream/t1/default/events --group-retry-delays {RETRY_DELAY} --yes --wait"
            )
            self.run("felix-uring cluster move stream/t1/default/events/0 --leader broker-3 --yes --wait")

    def install_catalog(self, generation, leader):
        text = f"generation = {generation}\n"
        for it in self.numbers:
            text += f'[[node]]\nid = "broker-{it}"\nclient = "10.0.0.{it}:5000"\ninternal = "10.0.0.{it}:5001"\n'
        if self.has_names:
            text += f'[[tenant]]\nid = "t1"\njwks_file = "{Path.cwd()}/pki/k1.jwks.json"\n'
            for kind, name, shards in NAMES:
                names = f'tenant = "t1"\nnamespace = "default"\nname = "{name}"\n'
                text += f'[[{kind}]]\n{names}shards = {shards}\nreplicas = 3\nconsistency = "quorum"\n'
                if name == "events":
                    text += f'group_retry_delays = ["{RETRY_DELAY}"]\n'
                for shard in range(shards):
                    text += f'[[assignment]]\nkind = "{kind}"\n{names}shard = {shard}\nleader = "{leader}"\n'
        for it in self.numbers:
            Path("catalog.new").write_text(text)
            os.rename("catalog.new", f"host-{it}/etc/felix-uring/catalog.toml")

    def start(self, script):
        offsite = f"RCLONE_CONFIG_OFFSITE_TYPE=alias RCLONE_CONFIG_OFFSITE_REMOTE={Path.cwd()}/bucket"
        export = PAGE["Making a backup"][0].splitlines()[0]
        host = Path("broker-1.enter").read_text().split()
        return start(f"cd {Path.cwd()}; export HOME=$PWD {offsite}; {export}\n{script}", host)

    def run(self, script):
        return finish(self.start(script))

    def fail_over(self):
        shell("kill -9 $(cat host-3/felix-uring.pid); rm host-3/felix-uring.pid")
        if not self.on_etcd:
            logs = "felix-uring log dump host-{}/lib/felix-uring --only stream/t1/default/events/0 --payload none"
            time.sleep(1)
            longest = max((1, 2), key=lambda it: shell(logs.format(it)).count("\n"))
            self.install_catalog(generation=2, leader=f"broker-{longest}")

    def destroy(self):
        shell("kill -9 $(cat host-*/*.pid etcd.pid); sleep 0.5; rm -rf host-* etcd.*")
        for number in self.numbers:
            shell(f"ip link delete h{number}")


class Acknowledged:
    """Writes some of everything, and remembers the answers."""

    def __init__(self, client):
        self.events = {}
        self.logs = {}
        self.state = {}
        self.values = {}
        self.sums = {}
        self.dead = patiently(client.publish, *EVENTS, b"poison")
        self.events[self.dead] = b"poison"
        while not patiently(client.group_dead_letters, *GROUP):
            for record in client.group_poll(*GROUP, wait=0.3):
                client.group_nack(*GROUP, record)
        for number in range(60):
            key = f"key-{number % 20}"
            value = b"value %d" % number
            ops = [felix.CommitOp.publish("events", value), felix.CommitOp.put("events", key, value)]
            offset = client.commit(*EVENTS[:2], b"", ops).offset
            self.events[offset] = value
            self.state[key] = value, offset
            self.logs[value] = patiently(client.publish, *LOGS, value, key=value)
            patiently(client.cache_put, *CACHE, key, value)
            self.values[key] = value
            self.sums[key] = client.counter_add(*CACHE, key, number)
        client.cache_delete(*CACHE, "key-0")
        self.values["key-0"] = None
        for record in client.group_poll(*GROUP, max_records=10, wait=5):
            client.group_ack(*GROUP, record.offset)
            self.position = record.offset + 1
        self.early_end = offset + 1
        self.early_s = int(time.time()) + 1
        time.sleep(1.1)
        # Enough that a backup at 16 MiB/s takes four seconds.
        for _ in range(128):
            payload = os.urandom(256 << 10) + bytes(256 << 10)
            self.events[patiently(client.publish, *EVENTS, payload)] = payload

    def compare(self, client):
        """Returns the amount that the restore has added to the offsets of `events`."""
        stored = {}
        with patiently(client.subscribe, *EVENTS, start="earliest") as events:
            shift = events.next_event(timeout=PATIENCE_S).offset
        with patiently(client.subscribe, *EVENTS, start="earliest") as events:
            while max(self.events) not in stored:
                event = events.next_event(timeout=PATIENCE_S)
                stored[event.offset - shift] = bytes(event.payload)
        assert not [offset for offset, payload in self.events.items() if stored.get(offset) != payload]
        with patiently(client.subscribe_sharded, *LOGS, start="earliest") as events:
            records = [events.next_event(PATIENCE_S).event for _ in self.logs]
        first = min(it.offset for it in records)
        assert first > 0 and {bytes(it.payload): it.offset - first for it in records} == self.logs
        for key, value in self.values.items():
            state = patiently(client.state_get, *EVENTS, b"", key)
            assert (state.value, state.version - shift) == self.state[key]
            assert patiently(client.cache_get, *CACHE, key) == value
            assert patiently(client.counter_get, *CACHE, key) == self.sums[key]
        assert patiently(client.group_dead_letters, *GROUP) == [self.dead + shift]
        assert client.group_poll(*GROUP, max_records=1, wait=5)[0].offset == self.position + shift
        assert client.publish(*EVENTS, b"after the restore") > max(self.events) + shift
        print(f"{len(self.events) + len(self.logs)} records and {3 * len(self.values)} values compared")
        return shift


def has_begun_to_copy():
    # A file loses that name when it is complete.
    with contextlib.suppress(FileNotFoundError):
        return any(file.stat().st_size > 1 << 20 for file in Path("host-1/lib/felix-backup").rglob("*.partial"))
    return False


def back_up(site):
    with connect() as client:
        written = Acknowledged(client)
    publisher = Publisher()
    for _ in range(10):
        publisher.wait_progress()
    written.events.update(publisher.acknowledged[:])
    backup = site.start(section("Making a backup")[0].replace("create", "create --rate 16MiB"))
    while not has_begun_to_copy():
        assert backup.poll() is None
        time.sleep(0.02)
    site.fail_over()
    assert not list(Path("host-1/lib/felix-backup/manifests").iterdir()), "the backup ended before the failover"
    finish(backup)
    publisher.is_ending = True
    publisher.join()
    # Only the backup that met the failover leaves the site.
    copy, free = section("Copying to object storage")
    site.run(copy)
    service, _, alert = section("Every night")
    site.run("\n".join([*re.findall(r"Exec\w+=(.*)", service), alert]))
    assert len(json.loads(site.run(f"felix-uring backup list {DIRECTORY} --json"))["backups"]) == 2
    free_space(site, copy, free)
    return written


def free_space(site, copy, free):
    """On a second bucket: pruned backups go, and those of a directory that was lost stay."""
    copy, free = (it.replace("offsite:felix", "offsite:second") for it in (copy, free))
    prune = f"felix-uring backup prune {DIRECTORY} --keep 1 --yes\n"
    site.run(copy + free + prune + free)
    lose = f"rm -r {DIRECTORY}/*; sleep 1; felix-uring backup create {DIRECTORY} cache/t1/default/primary\n"
    site.run(f"{lose}{prune}{copy}if {free}then false; fi")
    assert json.loads(shell("felix-uring backup verify bucket/second --strict --json"))["backups"] == 2


@pytest.mark.isolated
@pytest.mark.needs("openssl", "rclone")
@pytest.mark.parametrize("catalog", [pytest.param("etcd", marks=pytest.mark.needs("etcd")), "file"])
@pytest.mark.takes(45)
def test_failover_loss_and_restore(catalog):
    make_pki()
    shell("""felix-uring certs --dir pki --node broker-4 --name felix.example --name 10.0.0.4
        cp pki/ca.pem pki/admin-token pki/broker-4; mkdir bucket""")
    site = Site(catalog, hosts=3, cores=1, has_names=True)
    written = back_up(site)
    site.destroy()
    shell("ip neighbour flush all")

    (restore_cluster,) = section("Restoring a cluster")
    (restore_file,) = section("With a catalog file")
    same_name, earlier = section("Restoring a stream")
    assert not UNUSED, f"sections that are not run: {UNUSED}"
    site = Site(catalog, hosts=4 if catalog == "etcd" else 2, cores=2, has_names=False)
    site.run(restore_cluster if site.on_etcd else f"{restore_cluster.splitlines()[0]}\n{restore_file}")
    with patiently(connect, site.numbers) as client:
        first_shift = written.compare(client)
        assert first_shift > max(written.events)
    if not site.on_etcd:
        return

    site.run("felix-uring cluster remove stream/t1/default/events --now --yes --wait")
    restore = same_name.splitlines()[-1]
    interrupted = f"""{restore} --rate 1MB &
        until felix-uring cluster list | grep 'being restored'; do sleep 0.1; done
        sleep 1; kill -9 $!"""
    site.run(f"{interrupted}\nfelix-uring cluster remove stream/t1/default/events --yes --wait\n{interrupted}")
    with connect() as client, pytest.raises(felix.NotFoundError):
        client.publish(*EVENTS, b"into a part of a restore")
    site.run(f"for delay in 0.{{1..9}}; do timeout -s KILL $delay {restore} || true; done")
    site.run(same_name)
    site.run(earlier.replace("2026-01-31T12:00:00Z", time.strftime("%FT%TZ", time.gmtime(written.early_s))))
    with connect() as client:
        assert written.compare(client) > first_shift + max(written.events)
        with client.subscribe(*EVENTS[:2], "events-before", start="earliest") as events:
            shift = events.next_event(timeout=PATIENCE_S).offset
        assert client.publish(*EVENTS[:2], "events-before", b"next") == shift + written.early_end
