#!/usr/bin/env python3
"""Runs the code blocks of docs/runbooks.md, taken from the page, while a publisher checks the cluster.

    tests/acceptance/runbooks.py [DIRECTORY OF THE BUILT PROGRAMS] [add] [ca] [etcd] [full]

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
from manual import ROOT, finish, make_host, shell, start

PATIENCE_S = 60
# A published client needs up to 15 s, by its own timeouts, to leave a broker that has gone.
LONGEST_PAUSE_S = 20
# A fourth broker takes a quarter of the records, and rewrites return about two thirds of that space. That must be well
# above the three segments that a broker prepares and the further one for which the health checks want room.
DISK = "512m"
EVENTS, LOGS = ("t1", "default", "events"), ("t1", "default", "logs")
STAND_INS = {
    "ssh": """
        exec env -i PATH="$PATH" $(cat "$1.enter") bash -c "${*:2}" """,
    "systemctl": """
        unit=${*: -1}
        [ ! -e $unit.pid ] || kill $(cat $unit.pid)
        # The process holds the lock until it ends.
        exec 9>$unit.lock; flock 9
        ulimit -l unlimited 2>/dev/null || true
        touch $unit.log; from=$(wc -c <$unit.log)
        case $unit in
            etcd) set -a; . /etc/default/etcd; etcd >>$unit.log 2>&1 </dev/null & ;;
            felix-uring) felix-uring serve --config /etc/felix-uring/broker.toml >>$unit.log 2>&1 </dev/null & ;;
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
    return shell(f"set +x; touch shell.state; . ./shell.state; set -x\n{block}\nset +x; {save}")


def add_host(number, disk):
    """A host with nothing but its disk. Returns the prefix that runs a command there."""
    host = make_host(number)
    Path(f"broker-{number}.enter").write_text(" ".join(host))
    if disk:
        shell(f"mkdir /var/lib/felix-uring; mount -n -t tmpfs -o size={disk},mode=700 tmpfs /var/lib/felix-uring", host)
    return host


def install_host(number, disk):
    """As docs/setup.md does, with small segments and a short grace period."""
    host, node, ip = add_host(number, disk), f"broker-{number}", f"10.0.0.{number}"
    sample = (ROOT / "tuning/broker.toml").read_text().replace("broker-1", node)
    Path(f"pki/{node}/broker.toml").write_text(
        re.sub(r"(?m)^(catalog|admin-listen) =.*", "", sample)
        + textwrap.dedent(f"""
            catalog = "etcd://10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379/felix-uring/prod"
            admin-listen = "{ip}:5002"
            client-advertise = "{ip}:5000"
            internal-advertise = "{ip}:5001"
            segment-bytes = "12MiB"
            prewritten-segments = 1
            reserve-bytes = "24MiB"
            retention-grace-s = 1
            """)
    )
    etcd = re.search(r"(?ms)^ETCD_NAME=.*?(?=^END)", (ROOT / "docs/setup.md").read_text())[0].replace("$n", str(number))
    shell(
        f"""echo etcd:x:0:0::/: >>/etc/passwd
        mkdir -p -m 700 /etc/default /etc/felix-uring /var/lib/felix-uring /var/lib/etcd
        cp ../pki/ca.pem ../pki/{node}/* /etc/felix-uring
        echo '{etcd}' >/etc/default/etcd""",
        host,
    )


def set_up_cluster(disk=None):
    shell("ip link set lo up; ip link add switch up type bridge; ip address add 10.0.0.100/24 dev switch")
    shell("""felix-uring certs --dir pki --node=broker-{1,2,3} --name felix.example --signing-key k1
        felix-uring token --tenant t1 --key-file pki/k1.pem >token
        mkdir clients; cp pki/ca.pem clients""")
    for number in (1, 2, 3):
        install_host(number, disk)
    for starting in [start(f"ssh broker-{number} systemctl restart etcd") for number in (1, 2, 3)]:
        finish(starting)
    (preamble,) = steps("Before you start")
    shell(f"""{preamble.splitlines()[0]}
        felix-uring cluster init --name prod --yes
        for n in 1 2 3; do ssh broker-$n systemctl enable --now felix-uring; done
        felix-uring status --ready --wait 10.0.0.1:5002 10.0.0.2:5002 10.0.0.3:5002
        felix-uring cluster create tenant/t1 --jwks-file pki/k1.jwks.json --yes
        felix-uring cluster create stream/t1/default/events --shards 1 --replicas 3 --yes --wait
        felix-uring cluster create stream/t1/default/logs --shards 8 --replicas 3 --yes --wait""")
    run_step(preamble)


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
    set_up_cluster()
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
    run_without_downtime(blocks)
    for number in (1, 2, 3):
        shell(f"cmp pki-new/ca.pem host-{number}/etc/felix-uring/ca.pem; cmp pki-new/ca.pem clients/ca.pem")
        with connect([number]) as client:
            client.publish(*EVENTS, b"by the new CA")
        try:
            connect([number], ca="pki/ca.pem")
        except felix.FelixError:
            continue
        raise AssertionError(f"broker-{number} still has a certificate of the old CA")


def secure_etcd(blocks):
    run_without_downtime(blocks)
    for number in (1, 2, 3):
        assert ":2379" not in shell(f"ssh broker-{number} ss -ltn")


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


RUNBOOKS = {
    "add": ("Adding a broker", add_broker),
    "ca": ("Changing the CA", change_ca),
    "etcd": ("etcd with TLS and a password", secure_etcd),
    "full": ("Emptying a full cluster", empty_full_cluster),
    "letters": ("Bringing back dead letters", bring_back_dead_letters),
}


def run_isolated(name, programs, script, title):
    """Returns whether it passed."""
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
