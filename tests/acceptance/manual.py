#!/usr/bin/env python3
"""Runs the code blocks of README.md and docs/setup.md, taken from the pages.

    tests/acceptance/manual.py [DIRECTORY OF THE BUILT PROGRAMS]

The manual's three hosts are namespaces with their own network, /etc and /var/lib, inside one that has no way out and
ends with this script. Two commands have stand-ins: `cargo` uses the programs already built, and `systemctl` runs the
unit's command lines as its user. The README's failover is run by failover.py.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 120
STAND_INS = {
    "cargo": """
        case "$*" in
            "build --release" | broker | "test --workspace") ;; # steps of their own in CI
            "run --release -p felix-bench") exec felix-bench ;;
            "run --release -p felix-bench -- "*) shift 5; exec felix-bench "$@" ;;
            *) echo "manual.py does not know: cargo $*" >&2; exit 1 ;;
        esac""",
    "systemctl": """
        [ "$*" = "enable --now felix-uring" ]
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


def python(program):
    return finish(subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True))


def interrupt(process):
    os.killpg(process.pid, signal.SIGINT)
    finish(process)


def make_host(number):
    """A host with the package's user. Returns the prefix that runs a command there."""
    home = Path(f"host-{number}").resolve()
    # In a user namespace there is no user but root.
    uid = 0 if Path("/proc/self/uid_map").read_text().split()[2] == "1" else 999
    holder = start(
        f"""mkdir -p {home}/etc {home}/lib; cd {home}
        printf 'root:x:0:0::/:\\nfelix-uring:x:{uid}:{uid}::/:\\n' >etc/passwd
        mount -n --bind etc /etc; mount -n --bind lib /var/lib
        echo up; exec sleep infinity""",
        ["unshare", "--net", "--mount"],
    )
    assert holder.stdout.readline() == "up\n"
    host = ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--wd"]
    shell(f"ip link add h{number} up master switch type veth peer name eth0 netns {holder.pid}")
    shell(f"ip link set lo up; ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up", host)
    return host


def set_up_cluster():
    certificates, settings, install, (enable,), (token, publish) = blocks("docs/setup.md").values()
    shell("ip link add switch up type bridge; ip address add 10.0.0.100/24 dev switch")
    shell("".join(certificates + settings))
    hosts = [make_host(number) for number in (1, 2, 3)]
    for number, host in enumerate(hosts, 1):
        shell(f"cp -r pki/broker-{number} host-{number}")
        shell("".join(install), host)
    for starting in [start(enable, host) for host in hosts]:
        finish(starting)
    shell(token)
    assert python(publish) == "0\nb'hello'\n"
    return hosts


def first_publish(commands, program):
    directory = os.path.abspath("first")
    cluster = start(commands.replace("/tmp/felix", directory))
    printed = ""
    while "ca_file" not in printed:
        printed += next(cluster.stdout)
    program = program.replace("/tmp/felix", directory)
    program = program.replace("127.0.0.1:5000", re.search(r"Client\(\W*([\d.:]+)", printed)[1])
    program = program.replace("…printed by cluster up…", re.search(r"eyJ[\w.-]+", printed)[0])
    assert python(program) == "0\nb'and again'\n"
    interrupt(cluster)


def run_by_hand(commands, host):
    """On an installed host, in place of its service; `status` is typed in a second terminal."""
    pid = int(shell("cat pid", host))
    os.kill(pid, signal.SIGTERM)
    assert os.waitpid(pid, 0)[1] == 0
    check, serve, status = commands.splitlines()
    shell(check, host)
    broker = start(serve, host)
    while subprocess.call([*host, "bash", "-c", status], stdout=subprocess.DEVNULL):
        assert broker.poll() is None
        time.sleep(0.2)
    interrupt(broker)


def run_pages():
    shell("ip link set lo up")
    readme = blocks("README.md")
    assert " 0 missing" in shell(*readme.pop("Two commands"))
    first_publish(*readme.pop("First publish"))
    run_by_hand(*readme.pop("Install and run"), set_up_cluster()[0])
    assert list(readme) == ["A failover"], f"code blocks that nothing runs: {readme}"
    print("ok: README.md and docs/setup.md")


def main():
    programs = Path(sys.argv[1] if len(sys.argv) > 1 else ROOT / "target/release")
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
        path = f"{release}:{os.environ['PATH']}:/usr/sbin"
        inner = [*isolate, sys.executable, Path(__file__).resolve(), "--isolated"]
        ran = subprocess.run(inner, cwd=work, env={"PATH": path}, stderr=subprocess.PIPE, timeout=600, check=False)
    return ran.returncode and ran.stderr.decode()


if __name__ == "__main__":
    sys.exit(run_pages() if sys.argv[1:] == ["--isolated"] and os.getpid() == 1 else main())
