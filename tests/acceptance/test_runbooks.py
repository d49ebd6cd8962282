#!/usr/bin/env python3
"""Runs the code blocks of docs/runbooks.md, taken from the page, while a publisher checks the cluster.

    tests/acceptance/runbooks.py [DIRECTORY OF THE BUILT PROGRAMS] [add] [ca] [close] [full] [letters] [deploy]

Each runbook gets a cluster on etcd of its own, on hosts like those of manual.py, and all run at once. `ssh` and
`systemctl` have stand-ins. It needs the published Python client, and etcd on the PATH.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import felix

sys.dont_write_bytecode = True
from manual import ROOT, assert_closed, finish, make_host, setup_blocks, shell, start

PATIENCE_S = 60
# A published client needs up to 15 s, by its own timeouts, to leave a broker that has gone.
LONGEST_PAUSE_S = 20
# A fourth broker takes a quarter of the records, and rewrites return about two thirds of that space. That must be well
# above the three segments that a broker prepares and the further one for which the health checks want room.
DISK = "512m"
EVENTS, LOGS = ("t1", "default", "events"), ("t1", "default", "logs")
SMALL = """
segment-bytes = "12MiB"
prewritten-segments = 1
reserve-bytes = "24MiB"
retention-grace-s = 1
"""
MAKE_DIRECTORIES = "mkdir -p -m 700 /etc/default /etc/felix-uring /var/lib/felix-uring /var/lib/etcd"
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
STAND_INS = {
    "ssh": """
        exec env -i PATH="$PWD/host-${1#broker-}/bin:$PATH" $(cat "$1.enter") bash -c "${*:2}" """,
    "systemctl": """
        unit=${*: -1}
        [ ! -e $unit.pid ] || kill $(cat $unit.pid)
        # The process holds the lock until it ends.
        exec 9>$unit.lock; flock 9
        ulimit -l unlimited 2>/dev/null || true
        touch $unit.log; from=$(wc -c <$unit.log)
        case $unit in
            etcd) set -a; . /etc/default/etcd; etcd >>$unit.log 2>&1 </dev/null & ;;
            felix-uring)
                [ ! -e /etc/felix-uring/environment ] || export $(cat /etc/felix-uring/environment)
                felix-uring serve --config /etc/felix-uring/broker.toml >>$unit.log 2>&1 </dev/null & ;;
        esac
        echo $! >$unit.pid
        # The unit of etcd waits until the member has joined.
        while [ $unit = etcd ] && ! tail -c +$((from + 1)) etcd.log | grep -q 'ready to serve client'; do sleep 0.1; done
        """,
}


def steps(title):
    """The code blocks of a section."""
    sections = (ROOT / "docs/runbooks.md").read_text().split("\n## ")[1:]
    found = {it.split("\n")[0]: re.findall(r"^ *```sh\n(.*?)^ *```", it, re.DOTALL | re.MULTILINE) for it in sections}
    assert list(found) == ["Before you start", *(title for title, _ in RUNBOOKS.values())], "a section is not run"
    return [textwrap.dedent(block) for block in found[title]]


def run_step(block):
    """Variables and functions last from step to step, as in one shell."""
    save = "{ export -p; declare -p nodes admins; declare -f; } >shell.state"
    # `set -e` overlooks a failure before a last `&&`.
    return shell(f"set +x; touch shell.state; . ./shell.state; set -x\n{block}\n[ $? = 0 ]; set +x; {save}")


def add_host(number, disk):
    """A host with nothing but its disk. Returns the prefix that runs a command there."""
    host = make_host(number)
    Path(f"broker-{number}.enter").write_text(" ".join(host))
    if disk:
        shell(f"mkdir /var/lib/felix-uring; mount -n -t tmpfs -o size={disk},mode=700 tmpfs /var/lib/felix-uring", host)
    return host


def make_pki():
    """The network, and the first step of docs/setup.md."""
    shell("ip link set lo up; ip link add switch up type bridge; ip address add 10.0.0.100/24 dev switch")
    shell(f"""{setup_blocks()[0]}
        felix-uring token --tenant t1 --key-file pki/k1.pem >token
        mkdir clients; cp pki/ca.pem clients""")


def install_host(number, disk):
    """As docs/setup.md does, but from the sample file, with small segments and a short grace period."""
    host, node, ip = add_host(number, disk), f"broker-{number}", f"10.0.0.{number}"
    sample = (ROOT / "tuning/broker.toml").read_text().replace("broker-1", node)
    sample = re.sub(r"(?m)^# (?=(catalog|admin)-)", "", sample)
    Path(f"pki/{node}/broker.toml").write_text(
        re.sub(r"(?m)^(catalog|admin-listen) =.*", "", sample)
        + textwrap.dedent(f"""
            catalog = "etcds://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/felix-uring/prod"
            admin-listen = "{ip}:5002"
            client-advertise = "{ip}:5000"
            internal-advertise = "{ip}:5001"
            """)
        + SMALL
    )
    etcd = setup_blocks()[3].replace("n=1\n", f"n={number}\n").replace("systemctl restart etcd", "")
    shell(f"{MAKE_DIRECTORIES}; cp ../pki/{node}/* /etc/felix-uring\n{etcd}", host)


def start_cluster():
    """On three installed hosts, with the variables of pki/env."""
    for starting in [start(f"ssh broker-{number} systemctl restart etcd") for number in (1, 2, 3)]:
        finish(starting)
    shell(""". pki/env
        felix-uring cluster init --name prod --yes
        for n in 1 2 3; do ssh broker-$n systemctl enable --now felix-uring; done
        felix-uring status --ready --wait 10.0.0.1:5002 10.0.0.2:5002 10.0.0.3:5002
        felix-uring cluster create tenant/t1 --jwks-file pki/k1.jwks.json --yes
        felix-uring cluster create stream/t1/default/events --shards 1 --replicas 3 --yes --wait
        felix-uring cluster create stream/t1/default/logs --shards 8 --replicas 3 --yes --wait""")
    run_step(*steps("Before you start"))


def set_up_cluster(disk=None):
    make_pki()
    for number in (1, 2, 3):
        install_host(number, disk)
    start_cluster()


def install_open_hosts(more_settings=""):
    """Three hosts whose etcd and admin ports need no credentials, as docs/setup.md of release 0.7.0 made them."""
    catalog = "etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/felix-uring/prod"
    shell(f"""ip link set lo up; ip link add switch up type bridge; ip address add 10.0.0.100/24 dev switch
        felix-uring certs --dir pki --node broker-1 --node broker-2 --node broker-3 --name felix.example --signing-key k1
        felix-uring token --tenant t1 --key-file pki/k1.pem >token
        mkdir clients; cp pki/ca.pem clients
        echo export FELIX_CATALOG={catalog} >pki/env""")
    for number in (1, 2, 3):
        host = add_host(number, None)
        shell(f"{MAKE_DIRECTORIES}; cp ../pki/ca.pem ../pki/broker-{number}/* /etc/felix-uring", host)
        settings = OPEN_BROKER.format(n=number, catalog=catalog) + SMALL + more_settings
        Path(f"host-{number}/etc/felix-uring/broker.toml").write_text(settings)
        Path(f"host-{number}/etc/default/etcd").write_text(OPEN_ETCD.format(n=number))


def connect(numbers=(1, 2, 3), ca="clients/ca.pem"):
    return felix.Client(
        [f"10.0.0.{number}:5000" for number in numbers],
        tenant_id="t1",
        token=Path("token").read_text().strip(),
        server_name="felix.example",
        ca_file=ca,
    )


class Publisher(threading.Thread):
    """Publishes all the time. It reconnects twice a second, so that it meets every certificate."""

    def __init__(self):
        super().__init__(daemon=True)
        self.acknowledged, self.times, self.last_error, self.is_ending = [], [time.monotonic()], None, False
        self.start()

    def run(self):
        while not self.is_ending:
            try:
                with connect() as client:
                    for _ in range(10):
                        payload = str(time.monotonic_ns()).encode()
                        self.acknowledged.append((client.publish(*EVENTS, payload), payload))
                        self.times.append(time.monotonic())
                        time.sleep(0.05)
            except felix.FelixError as error:
                self.last_error = error
                time.sleep(0.1)

    def wait_progress(self):
        began = time.monotonic()
        while self.times[-1] <= began:
            assert self.is_alive() and time.monotonic() < began + PATIENCE_S, f"no publish: {self.last_error}"
            time.sleep(0.05)

    def verify(self):
        """Every acknowledged record is at its offset. Returns the longest pause."""
        self.wait_progress()
        self.is_ending = True
        self.join()
        stored = {}
        with connect() as client, client.subscribe(*EVENTS, start="earliest") as events:
            while self.acknowledged[-1][0] not in stored:
                event = events.next_event(timeout=PATIENCE_S)
                stored[event.offset] = bytes(event.payload)
        lost = [offset for offset, payload in self.acknowledged if stored.get(offset) != payload]
        assert not lost, f"acknowledged and lost: {lost}"
        pause = max(later - earlier for earlier, later in zip(self.times, self.times[1:]))
        print(f"{len(self.acknowledged)} records verified, longest pause {pause:.1f} s")
        return pause


def run_without_downtime(blocks):
    publisher = Publisher()
    for block in blocks:
        run_step(block)
        publisher.wait_progress()
    assert publisher.verify() < LONGEST_PAUSE_S, publisher.last_error


def add_broker(blocks):
    set_up_cluster()
    add_host(4, None)
    publisher = Publisher()
    printed = [run_step(block) for block in blocks]
    assert printed[-1].endswith("published 1 record to stream/t1/default/events\n"), printed[-1]
    assert re.search(r"(?m)^\d+ +broker-4 +0 ", run_step("felix-uring cluster shards stream/t1/default/logs"))
    with connect([4]) as client:
        for key in range(64):
            client.publish(*LOGS, b"through the new broker", key=bytes([key]))
    assert publisher.verify() < LONGEST_PAUSE_S, publisher.last_error


def change_ca(blocks):
    set_up_cluster()
    shutil.copy("pki/ca.pem", "old-ca.pem")
    run_without_downtime(blocks)
    for number in (1, 2, 3):
        shell(f"for dir in clients host-{number}/etc/{{felix-uring,etcd}}; do cmp pki/ca.pem $dir/ca.pem; done")
        with connect([number]) as client:
            client.publish(*EVENTS, b"by the new CA")
        try:
            connect([number], ca="old-ca.pem")
        except felix.FelixError:
            continue
        raise AssertionError(f"broker-{number} still has a certificate of the old CA")
    run_step("felix-uring cluster status --check --wait")


def close_cluster(blocks):
    install_open_hosts("trusted-network = true\n")
    shell("echo export FELIX_TRUSTED_NETWORK=true >>pki/env")
    start_cluster()
    run_without_downtime(blocks)
    assert_closed(2479, 2480)
    shell("if grep trusted-network host-?/etc/felix-uring/broker.toml; then exit 1; fi")


def fill():
    """Publishes to `logs` until every broker that leads a shard of it has refused for a while."""
    payload, refused_since = os.urandom(256 << 10), None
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
    deadline, shards = time.monotonic() + LONGEST_PAUSE_S, list(range(8))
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


def empty_full_cluster(blocks):
    see, lag, lower_retention, remove_stream, check = blocks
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


def bring_back_dead_letters(blocks):
    find, read, redrive, discard = blocks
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
            while not re.search(r"(?m)^billing .* 1 +0$", run_step(find)):
                time.sleep(0.1)
            return record.offset

        bury(b"good job")
        assert "good job" in run_step(read)
        run_step(redrive)
        client.group_ack(*group, poll()[b"good job"].offset)
        run_step(discard.replace("--offset 17", f"--offset {bury(b'bad job')}"))
    assert re.search(r"(?m)^billing .* 0 +0$", run_step(find))


def recover_from_bad_deploy(blocks):
    look, skip, correct, replay = blocks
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
        while "5 EURO" not in (seen := run_step(look)):
            time.sleep(0.1)
        assert "pod-17" in seen, seen

        run_step(skip.replace("23", str(jobs[b"hangs"].offset)))
        run_step(correct.replace("17", str(jobs[b"5 EURO"].offset)))
        run_step(replay)
        replayed = []
        while batch := poll():
            replayed += [payload for payload, job in batch.items() if job.offset >= jobs[b"first"].offset]
        assert replayed == [b"first", b"refused", b"last", b"5 EUR"], replayed


RUNBOOKS = {
    "add": ("Adding a broker", add_broker),
    "ca": ("Changing the CA", change_ca),
    "close": ("Closing an open cluster", close_cluster),
    "full": ("Emptying a full cluster", empty_full_cluster),
    "letters": ("Bringing back dead letters", bring_back_dead_letters),
    "deploy": ("Recovering from a bad deploy", recover_from_bad_deploy),
}


def run_isolated(name, programs, script, title):
    """Runs `script --isolated name` in namespaces of its own. Returns whether it passed."""
    began = time.monotonic()
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        Path(work, "bin").mkdir()
        Path(work, "bin/felix-uring").symlink_to(programs.resolve() / "felix-uring")
        for program, text in STAND_INS.items():
            Path(work, "bin", program).write_text(f"#!/bin/bash -e{text}\n")
            Path(work, "bin", program).chmod(0o755)
        isolate = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
        isolate += ["--map-root-user"] if os.getuid() else []
        inner = [*isolate, sys.executable, Path(script).resolve(), "--isolated", name]
        path = f"{work}/bin:{os.environ['PATH']}:/usr/sbin"
        ran = subprocess.run(
            inner, cwd=work, env={"PATH": path}, capture_output=True, text=True, timeout=600, check=False
        )
        if ran.returncode:
            for log in sorted(Path(work).glob("host-*/felix-uring.log")):
                print(f"--- {log.parent.name}", *log.read_text().splitlines()[-15:], sep="\n")
            print(*ran.stderr.splitlines()[-50:], sep="\n")
    verdict = "FAILED" if ran.returncode else "ok"
    print(f"{verdict}: {title} in {time.monotonic() - began:.0f} s; {ran.stdout.strip()}", flush=True)
    return not ran.returncode


def main(args):
    if args[:1] == ["--isolated"] and os.getpid() == 1:
        title, run = RUNBOOKS[args[1]]
        try:
            return run(steps(title))
        except subprocess.TimeoutExpired:
            shell("set +x; . ./shell.state && felix-uring status --check $admins | grep -E '^node|problem' >&2 || true")
            raise
    if not shutil.which("etcd"):
        return "etcd is not on the PATH"
    programs, names = Path(args[0] if args else ROOT / "target/release"), args[1:] or list(RUNBOOKS)
    with ThreadPoolExecutor(len(names)) as pool:
        return not all(list(pool.map(lambda it: run_isolated(it, programs, __file__, RUNBOOKS[it][0]), names)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
