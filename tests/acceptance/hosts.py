"""Hosts for the tests with the marker `isolated`.

Such a test runs in a network namespace that has no way out, and as the first process of a process namespace, so that
all it starts ends with it. Each host is a further namespace with its own network, /etc and /var/lib.
"""

import functools
import http.client
import os
import pickle
import re
import signal
import ssl
import subprocess
import sys
import textwrap
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from clusters import Cluster
from harness import PATH, PATIENCE_S, ROOT, require, require_programs

# The command that runs its arguments on a host.
Host = Sequence[str]


@functools.cache
def may_unshare(*command: str) -> bool:
    return subprocess.run([*command, "true"], capture_output=True, check=False).returncode == 0


def unshare(*flags: str) -> list[str]:
    """The command that runs its arguments in new namespaces."""
    command = ["unshare", *flags, *(["--map-root-user"] if os.getuid() else [])]
    require(may_unshare(*command), "this needs namespaces: run it as root, or allow user namespaces")
    return command


def run_isolated(cluster: Cluster, test: Callable[..., None], arguments: dict[str, object]) -> None:
    """Calls `test` in a new interpreter. `bin` in its working directory comes first on its PATH."""
    require_programs("ip")
    isolate = unshare("--net", "--pid", "--kill-child", "--mount-proc")
    # The brokers of the manual run as another user.
    cluster.work.chmod(0o755)
    (cluster.work / "bin").mkdir()
    (cluster.work / "bin/felix-uring").symlink_to(cluster.program)
    (cluster.work / "test.pickle").write_bytes(pickle.dumps((test, arguments)))
    env = {"PATH": f"{cluster.work}/bin:{PATH}", "TMPDIR": str(cluster.work)}
    process = cluster.start_server("isolated", [*isolate, sys.executable, __file__], env=env)
    status = process.wait()
    lines = (cluster.work / "isolated.log").read_text(errors="replace").splitlines()
    tail = "\n".join(line[:2000] for line in lines[-80:])
    if status != 0:
        pytest.fail(tail, pytrace=False)
    print(tail)


def run_as_first_process() -> None:
    assert os.getpid() == 1, "not in a namespace of its own"
    # A shell's background job ignores SIGINT, and its children would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.umask(0o022)
    shell("ip link set lo up")
    test, arguments = pickle.loads(Path("test.pickle").read_bytes())
    test(**arguments)


def code_blocks(page: str) -> dict[str, list[str]]:
    """The code blocks of a page, by the titles of the sections that have any."""
    found = {}
    for section in (ROOT / page).read_text().split("\n## "):
        if blocks := re.findall(r"(?ms)^ *```\w*\n(.*?)^ *```", section):
            found[section.split("\n")[0]] = [textwrap.dedent(block) for block in blocks]
    return found


def setup_blocks() -> list[str]:
    return [block for section in code_blocks("docs/setup.md").values() for block in section]


def install_stand_ins(scripts: dict[str, str]) -> None:
    for name, script in scripts.items():
        Path("bin", name).write_text(f"#!/bin/bash -e{script}\n")
        Path("bin", name).chmod(0o755)


def start(script: str, host: Host = ()) -> subprocess.Popen[str]:
    return subprocess.Popen([*host, "bash", "-exc", script], stdout=subprocess.PIPE, text=True, start_new_session=True)


def finish(process: subprocess.Popen[str]) -> str:
    printed = process.communicate(timeout=PATIENCE_S)[0]
    assert process.returncode == 0, (process.args, printed)
    return printed


def shell(script: str, host: Host = ()) -> str:
    return finish(start(script, host))


def make_switch() -> None:
    """The network of the hosts, on which the test itself is 10.0.0.100."""
    shell("ip link add switch up type bridge; ip address add 10.0.0.100/24 dev switch")


def make_host(number: int) -> Host:
    """A host at 10.0.0.NUMBER with the package's user. Its commands run in the directory `host-NUMBER`."""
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
    assert holder.stdout and holder.stdout.readline() == "up\n"
    host = ["nsenter", f"--target={holder.pid}", "--net", "--mount", "--wd"]
    shell(f"ip link add h{number} up master switch type veth peer name eth0 netns {holder.pid}")
    shell(f"ip link set lo up; ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up", host)
    return host


def assert_closed(etcd_port: int, etcd_peer_port: int) -> None:
    """Without credentials, only the probes of the three hosts answer."""
    unverified = ssl.create_default_context()
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE

    def is_served(url: str) -> bool:
        try:
            urllib.request.urlopen(url, timeout=PATIENCE_S, context=unverified).close()
        except (OSError, http.client.HTTPException):
            return False
        return True

    guarded = ["5002/catalog", "5002/metrics", *(f"{port}/version" for port in (2379, 2380, etcd_port, etcd_peer_port))]
    for number in (1, 2, 3):
        assert is_served(f"http://10.0.0.{number}:5002/live")
        urls = [f"{scheme}://10.0.0.{number}:{rest}" for scheme in ("http", "https") for rest in guarded]
        served = list(filter(is_served, urls))
        assert not served, served


if __name__ == "__main__":
    run_as_first_process()
