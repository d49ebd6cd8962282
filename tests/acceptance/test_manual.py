"""Runs the code blocks of README.md and docs/setup.md, and those that set a cluster up on a file and move it to etcd.

Two commands have stand-ins: `cargo` uses the programs already built, and `systemctl` runs etcd, or the unit's command
lines as its user.
"""

import os
import re
import shutil
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import PATIENCE_S, ROOT, until
from hosts import (
    assert_closed,
    code_blocks,
    finish,
    install_stand_ins,
    make_host,
    make_switch,
    setup_blocks,
    shell,
    start,
)

pytestmark = [pytest.mark.isolated, pytest.mark.needs("etcd", "curl", "jq", "openssl")]

CONFIG = "/etc/felix-uring/broker.toml"
SHARD = "stream/t1/default/events/0"
FIRST_PUBLISH = "published 1 record to stream/t1/default/events\nhello\n"
# The README's first publish leaves such variables.
LOCAL_VARIABLES = """export FELIX_BROKERS=127.0.0.1:5000 FELIX_SERVER_NAME=localhost
export FELIX_CA_FILE=first/ca.pem FELIX_CONFIG=first/peer.toml
"""
STAND_INS = {
    "cargo": """
        case "$*" in
            "build --release" | broker | "nextest run --workspace") ;; # steps of their own in CI
            "run --release -p felix-bench") exec felix-bench ;;
            "run --release -p felix-bench -- "*) shift 5; exec felix-bench "$@" ;;
            *) echo "the stand-in does not know: cargo $*" >&2; exit 1 ;;
        esac""",
    "systemctl": """
        unset "${!FELIX_@}" # a service does not inherit the caller's variables
        case "$*" in
            "enable --now felix-uring") ;;
            "kill --signal="*" felix-uring") kill -s "${2#*=}" $(cat pid); exit ;;
            "restart etcd")
                set -a; . /etc/default/etcd; : >etcd.log; etcd >>etcd.log 2>&1 &
                until grep -q 'ready to serve client' etcd.log; do kill -0 $!; sleep 0.1; done; exit ;;
            *) echo "the stand-in does not know: systemctl $*" >&2; exit 1 ;;
        esac
        unit() { sed -n "s|/usr/local/bin/||; s/^$1=-*//p" ../tuning/felix-uring.service; }
        ulimit -l unlimited 2>/dev/null || true
        as="setpriv --reuid $(unit User) --keep-groups"
        $as $(unit ExecStartPre)
        $as $(unit ExecStart) >&2 &
        echo $! >pid""",
}


def make_checkout(programs):
    """What the pages use of a checkout that has been built."""
    shutil.copytree(ROOT / "tuning", "tuning")
    release = Path("target/release").resolve()
    release.mkdir(parents=True)
    # Copies, because the package's user may be unable to reach the originals.
    for name in ("felix-uring", "felix-bench"):
        shutil.copy(programs / name, release)
    os.environ["PATH"] = f"{release}:{os.environ['PATH']}"
    install_stand_ins(STAND_INS)


def interrupt(process):
    os.killpg(process.pid, signal.SIGINT)
    finish(process)


class Terminal:
    """One shell, so that each block meets the variables and jobs that the blocks before it have left."""

    PROMPT = "the block has ended\n"

    def __init__(self, host=()):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.bash = subprocess.Popen([*host, "bash", "-ex"], text=True, start_new_session=True, **pipes)

    def run(self, block):
        """Returns what the block has printed."""
        print(f"{{\n{block}\n}} </dev/null; echo {self.PROMPT}", file=self.bash.stdin, flush=True)
        watchdog = threading.Timer(PATIENCE_S, os.killpg, [self.bash.pid, signal.SIGKILL])
        watchdog.daemon = True
        watchdog.start()
        printed = ""
        while (line := self.bash.stdout.readline()) != self.PROMPT:
            assert line, f"this block has failed or hangs:\n{block}\n{printed}"
            printed += line
        watchdog.cancel()
        return printed


def make_hosts():
    make_switch()
    return [make_host(number) for number in (1, 2, 3)]


def on_each(terminals, block):
    """Runs a block on all hosts at once, with `n` set to the host's number."""
    numbered = [block.replace("n=1\n", f"n={n}\n") for n in (1, 2, 3)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(Terminal.run, terminals, numbered))


def copy_to_hosts(pki):
    shell(f"for n in 1 2 3; do cp -r {pki}/broker-$n host-$n; mkdir host-$n/etc/default; done")


def leader(terminal):
    """The number of the host that leads the shard to which the manual publishes."""
    status = terminal.run(f"felix-uring cluster status --shard {SHARD}")
    return int(re.search(r"leader broker-(\d)", status)[1])


def stop_broker(host):
    pid = int(shell("cat pid", host))
    os.kill(pid, signal.SIGTERM)
    assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.takes(20)
def test_setup(programs):
    """From three empty hosts to a failover. The reader works on the first host, so that one shell runs every block."""
    make_checkout(programs)
    certificates, settings, install, etcd, init, enable, create, token, publish, freeze, thaw = setup_blocks()
    terminals = [Terminal(host) for host in make_hosts()]
    reader = terminals[0]
    reader.run(LOCAL_VARIABLES + certificates + settings)
    copy_to_hosts("host-1/pki")
    on_each(terminals, install)
    on_each(terminals, etcd)
    reader.run(LOCAL_VARIABLES + init)
    assert reader.run('echo "${FELIX_BROKERS-}${FELIX_CONFIG-}"') == "\n", "pki/env keeps another cluster's variables"
    on_each(terminals, enable)
    reader.run(create + token)
    assert reader.run(publish) == FIRST_PUBLISH
    assert_closed(2379, 2380)

    if leader(reader) != 1:
        reader.run(f"felix-uring cluster move {SHARD} --leader broker-1 --yes --wait")
    reader.run(freeze)
    until(lambda: leader(reader) != 1, "a failover")
    assert reader.run(publish) == FIRST_PUBLISH + "hello\n"
    reader.run(thaw + "felix-uring cluster status --wait")
    assert reader.run("felix-uring status --ready --wait").count(": ready") == 3
    measure(reader)


def measure(terminal):
    """The README's load, in the shell of the set-up. It is short and slow, so that a busy host can serve it."""
    (load,) = code_blocks("README.md")["Measure your cluster"]
    assert " 0 missing" in terminal.run(load.replace("--duration 10s", "--duration 1s --warmup 0s --rate 2k"))
    terminal.run("test -s run.svg")


@pytest.mark.takes(15)
def test_from_a_file_to_etcd(programs):
    """A cluster on a catalog file, whose operator runs `cluster init` by mistake and follows the broker's advice."""
    make_checkout(programs)
    certificates, _, install, etcd, init, enable, _, token, publish, _, _ = setup_blocks()
    settings, enable_and_wait = code_blocks("docs/catalog.md")["Setting up without etcd"]
    begin_import, finish_import = code_blocks("docs/cluster.md")["From a file to etcd, and back"]
    hosts = make_hosts()
    reader = Terminal()
    terminals = [Terminal(host) for host in hosts]
    reader.run(certificates + settings + token)
    copy_to_hosts("pki")
    on_each(terminals, install)
    on_each(terminals, enable_and_wait)
    assert reader.run(publish) == FIRST_PUBLISH

    on_each(terminals, etcd)
    used = "etcds://10.0.0.1:2379/felix-uring/prod"
    shell(init.replace("prod", "production"))
    stop_broker(hosts[0])
    flags = "--catalog-ca $etc/ca.pem --catalog-cert $etc/peer-cert.pem --catalog-key $etc/peer-key.pem"
    flags = flags.replace("$etc", "/etc/felix-uring")
    serve = f"setpriv --reuid felix-uring --keep-groups felix-uring serve --config {CONFIG} --catalog {used} {flags}"
    advice = shell(f"ulimit -l unlimited || true; {serve} 2>&1 || [ $? = 2 ]", hosts[0])
    assert "with the file again, and run `felix-uring cluster import` on an unused prefix" in advice, advice
    run_by_hand(*code_blocks("README.md")["Install and run"], hosts[0])
    open_admin = f"sed -i 's/127.0.0.1:5002/0.0.0.0:5002/; s/^# admin-/admin-/' {CONFIG}"
    for number, host in enumerate(hosts, 1):
        if number > 1:
            stop_broker(host)
        shell(f"{open_admin}; {enable}", host)
    shell(". pki/env; felix-uring status --wait 10.0.0.1:5002 10.0.0.2:5002 10.0.0.3:5002")

    reader.run(begin_import)
    imported = reader.run('echo "$FELIX_CATALOG"').strip()
    for number, host in enumerate(hosts, 1):
        stop_broker(host)
        shell(f"sed -i 's|^catalog =.*|catalog = \"{imported}\"|; s/^# catalog-/catalog-/' {CONFIG}; {enable}", host)
        shell(f"felix-uring status --ready --wait 10.0.0.{number}:5002")
    reader.run(finish_import + "felix-uring cluster status --wait")
    assert reader.run(publish) == FIRST_PUBLISH + "hello\n"


def first_publish(terminal, commands, program):
    """The cluster keeps a terminal of its own."""
    directory = os.path.abspath("first")
    cluster = start(commands.replace("/tmp/felix", directory))
    while "Ctrl-C" not in next(cluster.stdout):
        pass
    printed = terminal.run(program.replace("/tmp/felix", directory))
    assert printed == FIRST_PUBLISH.replace("hello\n", '{"shard":0,"offset":1}\nhello\nworld\n'), printed
    interrupt(cluster)


def failover(terminal, commands):
    printed = terminal.run(commands)
    leads = [row.split()[2:4] for row in printed.splitlines() if row.startswith("node-1 ")]
    assert [state for state, _ in leads] == ["live", "gone", "live"], printed
    assert leads[0][1] != "0" and leads[1][1] == "0", printed


def run_by_hand(commands, host):
    """On an installed host, in place of its service; `status` is typed in a second terminal."""
    check, serve, status = commands.splitlines()
    shell(check, host)
    broker = start(serve, host)

    def answers():
        assert broker.poll() is None, "the broker has ended"
        return subprocess.call([*host, "bash", "-c", status], stdout=subprocess.DEVNULL) == 0

    until(answers, "the broker's status")
    interrupt(broker)


@pytest.mark.takes(20)
def test_readme(programs):
    """From the top, in one shell."""
    make_checkout(programs)
    readme = code_blocks("README.md")
    terminal = Terminal()
    on_installed_hosts = ["Install and run", "Measure your cluster"]
    assert list(readme) == ["Two commands", "First publish", "A failover", *on_installed_hosts], list(readme)
    assert " 0 missing" in terminal.run(*readme["Two commands"])
    first_publish(terminal, *readme["First publish"])
    # The set-up's `pki/env` leaves such variables.
    terminal.run("export FELIX_CATALOG_CA=pki/ca.pem FELIX_ADMIN_CA=pki/ca.pem FELIX_ADMIN_TOKEN_FILE=pki/admin-token")
    failover(terminal, *readme["A failover"])
    # The other tests run the remaining blocks, which need installed hosts. No variable may be left for those.
    left = terminal.run('echo "${!FELIX_*}"').split()
    assert not left, f"these variables would override the next broker's configuration: {left}"
