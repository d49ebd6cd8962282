#!/usr/bin/env python3
"""Runs the code blocks of README.md and docs/setup.md, and those that set a cluster up on a file and move it to etcd.

    tests/acceptance/manual.py [DIRECTORY OF THE BUILT PROGRAMS] [setup] [readme] [file]

The manual's three hosts are namespaces with their own network, /etc and /var/lib, inside one that has no way out and
ends with this script. Two commands have stand-ins: `cargo` uses the programs already built, and `systemctl` runs etcd,
or the unit's command lines as its user. It needs etcd and jq on the PATH.
"""

import http.client
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 120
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
            "build --release" | broker | "test --workspace") ;; # steps of their own in CI
            "run --release -p felix-bench") exec felix-bench ;;
            "run --release -p felix-bench -- "*) shift 5; exec felix-bench "$@" ;;
            *) echo "manual.py does not know: cargo $*" >&2; exit 1 ;;
        esac""",
    "systemctl": """
        unset "${!FELIX_@}" # a service does not inherit the caller's variables
        case "$*" in
            "enable --now felix-uring") ;;
            "kill --signal="*" felix-uring") kill -s "${2#*=}" $(cat pid); exit ;;
            "restart etcd")
                set -a; . /etc/default/etcd; : >etcd.log; etcd >>etcd.log 2>&1 &
                until grep -q 'ready to serve client' etcd.log; do kill -0 $!; sleep 0.1; done; exit ;;
            *) echo "manual.py does not know: systemctl $*" >&2; exit 1 ;;
        esac
        unit() { sed -n "s|/usr/local/bin/||; s/^$1=-*//p" ../tuning/felix-uring.service; }
        ulimit -l unlimited 2>/dev/null || true
        as="setpriv --reuid $(unit User) --keep-groups"
        $as $(unit ExecStartPre)
        $as $(unit ExecStart) >&2 &
        echo $! >pid""",
}


def blocks(page):
    """The code blocks of each section that has any."""
    sections = (ROOT / page).read_text().split("\n## ")
    found = {
        text.split("\n")[0]: re.findall(r"^```\w*\n(.*?)^```", text, re.DOTALL | re.MULTILINE) for text in sections
    }
    return {title: code for title, code in found.items() if code}


def start(script, host=()):
    return subprocess.Popen([*host, "bash", "-exc", script], stdout=subprocess.PIPE, text=True, start_new_session=True)


def finish(process):
    printed = process.communicate(timeout=PATIENCE_S)[0]
    assert process.returncode == 0, (process.args, printed)
    return printed


def shell(script, host=()):
    return finish(start(script, host))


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


def make_host(number):
    """A host with the package's user. Returns the prefix that runs a command there."""
    home = Path(f"host-{number}").resolve()
    # In a user namespace there is no user but root.
    uid = 0 if Path("/proc/self/uid_map").read_text().split()[2] == "1" else 999
    holder = start(
        f"""mkdir -p {home}/etc {home}/lib; cd {home}
        printf 'root:x:0:0::/:\\nfelix-uring:x:{uid}:{uid}::/:\\netcd:x:0:0::/:\\n' >etc/passwd
        mount -n --bind etc /etc; mount -n --bind lib /var/lib
        echo up; exec sleep infinity""",
        ["unshare", "--net", "--mount"],
    )
    assert holder.stdout.readline() == "up\n"
    host = ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--wd"]
    shell(f"ip link add h{number} up master switch type veth peer name eth0 netns {holder.pid}")
    shell(f"ip link set lo up; ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up", host)
    return host


def make_hosts():
    shell("ip link add switch up type bridge; ip address add 10.0.0.100/24 dev switch")
    return [make_host(number) for number in (1, 2, 3)]


def on_each(terminals, block):
    """Runs a block on all hosts at once, with `n` set to the host's number."""
    numbered = [block.replace("n=1\n", f"n={n}\n") for n in (1, 2, 3)]
    with ThreadPoolExecutor() as pool:
        list(pool.map(Terminal.run, terminals, numbered))


def copy_to_hosts(pki):
    shell(f"for n in 1 2 3; do cp -r {pki}/broker-$n host-$n; mkdir host-$n/etc/default; done")


def setup_blocks():
    return [block for section in blocks("docs/setup.md").values() for block in section]


def leader(terminal):
    """The number of the host that leads the shard to which the manual publishes."""
    status = terminal.run(f"felix-uring cluster status --shard {SHARD}")
    return int(re.search(r"leader broker-(\d)", status)[1])


def stop_broker(host):
    pid = int(shell("cat pid", host))
    os.kill(pid, signal.SIGTERM)
    assert os.waitpid(pid, 0)[1] == 0


def assert_closed(etcd_port, etcd_peer_port):
    """Without credentials, only the probes of the three hosts answer."""
    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE

    def is_served(url):
        try:
            urllib.request.urlopen(url, timeout=PATIENCE_S, context=unverified).close()
        except (OSError, http.client.HTTPException):
            return False
        return True

    guarded = ["5002/catalog", "5002/metrics", *(f"{port}/version" for port in (2379, 2380, etcd_port, etcd_peer_port))]
    for number in (1, 2, 3):
        assert is_served(f"http://10.0.0.{number}:5002/live")
        urls = [f"{scheme}://10.0.0.{number}:{rest}" for scheme in ("http", "https") for rest in guarded]
        assert not list(filter(is_served, urls))


def run_setup():
    """From three empty hosts to a failover. The reader works on the first host, so that one shell runs every block."""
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
    deadline = time.monotonic() + PATIENCE_S
    while leader(reader) == 1:
        assert time.monotonic() < deadline, "no failover"
        time.sleep(0.5)
    assert reader.run(publish) == FIRST_PUBLISH + "hello\n"
    reader.run(thaw + "felix-uring cluster status --wait")
    assert reader.run("felix-uring status --ready --wait").count(": ready") == 3
    measure(reader)


def measure(terminal):
    """The README's load, in the shell of the set-up. It is short and slow, so that a busy host can serve it."""
    (load,) = blocks("README.md")["Measure your cluster"]
    assert " 0 missing" in terminal.run(load.replace("--duration 10s", "--duration 1s --warmup 0s --rate 2k"))
    terminal.run("test -s run.svg")


def run_with_file():
    """A cluster on a catalog file, whose operator runs `cluster init` by mistake and follows the broker's advice."""
    certificates, _, install, etcd, init, enable, _, token, publish, _, _ = setup_blocks()
    settings, enable_and_wait = blocks("docs/catalog.md")["Setting up without etcd"]
    begin_import, finish_import = blocks("docs/cluster.md")["From a file to etcd, and back"]
    hosts = make_hosts()
    reader, terminals = Terminal(), [Terminal(host) for host in hosts]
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
    run_by_hand(*blocks("README.md")["Install and run"], hosts[0])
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
    while subprocess.call([*host, "bash", "-c", status], stdout=subprocess.DEVNULL):
        assert broker.poll() is None
        time.sleep(0.2)
    interrupt(broker)


def run_readme():
    """From the top, in one shell."""
    readme, terminal = blocks("README.md"), Terminal()
    on_installed_hosts = ["Install and run", "Measure your cluster"]
    assert list(readme) == ["Two commands", "First publish", "A failover", *on_installed_hosts], list(readme)
    assert " 0 missing" in terminal.run(*readme["Two commands"])
    first_publish(terminal, *readme["First publish"])
    # The set-up's `pki/env` leaves such variables.
    terminal.run("export FELIX_CATALOG_CA=pki/ca.pem FELIX_ADMIN_CA=pki/ca.pem FELIX_ADMIN_TOKEN_FILE=pki/admin-token")
    failover(terminal, *readme["A failover"])
    # The other parts run the remaining blocks, which need installed hosts. No variable may be left for those.
    left = terminal.run('echo "${!FELIX_*}"').split()
    assert not left, f"these variables would override the next broker's configuration: {left}"


PARTS = {"setup": run_setup, "readme": run_readme, "file": run_with_file}


def run_isolated(part, programs):
    """Returns the standard error of a part that failed."""
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        os.umask(0o022)
        os.chmod(work, 0o755)
        shutil.copytree(ROOT / "tuning", f"{work}/tuning")
        release = Path(work, "target/release")
        release.mkdir(parents=True)
        for name in ("felix-uring", "felix-bench"):
            shutil.copy(programs / name, release)
        for name, script in STAND_INS.items():
            (release / name).write_text(f"#!/bin/bash -e{script}\n")
            (release / name).chmod(0o755)
        isolate = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
        isolate += ["--map-root-user"] if os.getuid() else []
        env = {"PATH": f"{release}:{os.environ['PATH']}:/usr/sbin", "TMPDIR": work}
        inner = [*isolate, sys.executable, Path(__file__).resolve(), "--isolated", part]
        ran = subprocess.run(inner, cwd=work, env=env, stderr=subprocess.PIPE, timeout=600, check=False)
    return ran.returncode and ran.stderr.decode()


def main(args):
    if args[:1] == ["--isolated"] and os.getpid() == 1:
        shell("ip link set lo up")
        return PARTS[args[1]]()
    if not shutil.which("etcd"):
        return "etcd is not on the PATH"
    for part in args[1:] or PARTS:
        if failure := run_isolated(part, Path(args[0] if args else ROOT / "target/release")):
            return failure
        print(f"ok: {part}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
