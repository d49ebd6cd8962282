"""Clusters on the hosts of hosts.py, installed as docs/setup.md says, and a publisher that checks them.

`ssh` and `systemctl` have stand-ins.
"""

import itertools
import re
import subprocess
import textwrap
import threading
import time
from pathlib import Path

import felix
from harness import PATIENCE_S, ROOT
from hosts import (
    code_blocks,
    finish,
    install_stand_ins,
    make_host,
    make_switch,
    setup_blocks,
    shell,
    start,
)

# A published client needs up to 15 s, by its own timeouts, to leave a broker that has gone.
LONGEST_PAUSE_S = 20
EVENTS, LOGS = ("t1", "default", "events"), ("t1", "default", "logs")
SMALL = """
segment-bytes = "12MiB"
prewritten-segments = 1
reserve-bytes = "24MiB"
retention-grace-s = 1
spin-us = 0
"""
MAKE_DIRECTORIES = "mkdir -p -m 700 /etc/default /etc/felix-uring /var/lib/felix-uring /var/lib/etcd"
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
            felix-uring) felix-uring serve --config /etc/felix-uring/broker.toml >>$unit.log 2>&1 </dev/null & ;;
        esac
        echo $! >$unit.pid
        # The unit of etcd waits until the member has joined.
        has_joined() { tail -c +$((from + 1)) etcd.log | grep -q 'ready to serve client'; }
        while [ $unit = etcd ] && ! has_joined; do sleep 0.2; done
        """,
}


def steps(title):
    """The code blocks of a runbook."""
    return code_blocks("docs/runbooks.md")[title]


def run_step(block):
    """Variables and functions last from step to step, as in one shell."""
    save = "{ export -p; declare -p nodes admins; declare -f; } >shell.state"
    try:
        # `set -e` overlooks a failure before a last `&&`.
        return shell(f"set +x; touch shell.state; . ./shell.state; set -x\n{block}\n[ $? = 0 ]; set +x; {save}")
    except subprocess.TimeoutExpired:
        shell("set +x; . ./shell.state && felix-uring status --check $admins | grep -E '^node|problem' >&2 || true")
        raise


def add_host(number, disk):
    """A host with nothing but its disk. Returns the prefix that runs a command there."""
    host = make_host(number)
    Path(f"broker-{number}.enter").write_text(" ".join(host))
    if disk:
        shell(f"mkdir /var/lib/felix-uring; mount -n -t tmpfs -o size={disk},mode=700 tmpfs /var/lib/felix-uring", host)
    return host


def make_network():
    install_stand_ins(STAND_INS)
    make_switch()


def make_token():
    """Writes what `connect` reads."""
    shell("felix-uring token --tenant t1 --key-file pki/k1.pem >token; mkdir clients; cp pki/ca.pem clients")


def make_pki():
    """The network, and the first step of docs/setup.md."""
    make_network()
    shell(setup_blocks()[0])
    make_token()


def install_host(number, disk):
    """As docs/setup.md does, but from the sample file, with small segments and a short grace period."""
    host = add_host(number, disk)
    node = f"broker-{number}"
    ip = f"10.0.0.{number}"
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
        self.acknowledged = []
        self.times = [time.monotonic()]
        self.last_error = None
        self.is_ending = False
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
        pause = max(later - earlier for earlier, later in itertools.pairwise(self.times))
        print(f"{len(self.acknowledged)} records verified, longest pause {pause:.1f} s")
        return pause
