#!/usr/bin/env python3
"""Runs the code blocks of docs/containers.md with Podman, and checks what they promise.

    tests/guests/container.py TARBALL ROOT

TARBALL comes from tuning/package.sh. ROOT is a tar file of a minimal Debian, which stands in for both base images;
the package ca-certificates must be in its cache of apt.
It needs root, and podman, runc, podman-compose and etcd on the PATH. Podman gets a storage of its own, and runs in
namespaces that have no way out and end with this script.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
PATIENCE_S = 600
STREAM = "stream/t1/default/events"
# crun refuses hosts that mix both versions of cgroups, and Podman's default limits may exceed the host's.
CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""


class Page:
    """Runs the page's code blocks, and other scripts with the variable and the function that those define."""

    def __init__(self) -> None:
        text = (ROOT / "docs/containers.md").read_text()
        self.definitions = "\n".join(re.findall(r"^(?:confined=|client\(\)).*", text, re.MULTILINE))
        self.blocks = dict(
            re.findall(r"^## ([^\n]*)\n(?:(?!^## ).)*?^```sh\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
        )

    def run(self, script: str, status: int = 0) -> str:
        print(script, flush=True)
        command = ["bash", "-eo", "pipefail", "-c", f"{self.definitions}\n{script}"]
        ended = subprocess.run(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, timeout=PATIENCE_S, check=False
        )
        assert ended.returncode == status, f"status {ended.returncode}, not {status}, after printing:\n{ended.stdout}"
        return ended.stdout

    def compose(self, script: str) -> str:
        return self.run(f"cd tuning/container\n{script}")

    def json(self, script: str) -> Any:
        return json.loads(self.compose(script))


def isolate(work: Path) -> None:
    """Keeps Podman's files, and those that the page writes, out of the host's directories."""
    for directory in ("/run", "/dev/shm"):
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    # The overlays take the mount points that the host lacks.
    for directory in ("/etc", "/var/lib"):
        upper = tempfile.mkdtemp(dir=work)
        layers = f"lowerdir={directory},upperdir={upper},workdir={tempfile.mkdtemp(dir=work)}"
        os.chmod(upper, 0o755)
        subprocess.run(["mount", "-t", "overlay", "-o", layers, "overlay", directory], check=True)
    for directory in ("/etc/felix-uring", "/var/lib/felix-uring", "/var/lib/containers"):
        Path(directory).mkdir(exist_ok=True)
        subprocess.run(["mount", "--bind", tempfile.mkdtemp(dir=work), directory], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    (work / "containers.conf").write_text(CONTAINERS_CONF)
    os.environ["CONTAINERS_CONF"] = str(work / "containers.conf")
    for name in [name for name in os.environ if name.startswith("FELIX_")]:
        del os.environ[name]


def make_bases(page: Page, root: Path) -> None:
    containerfile = (ROOT / "tuning/container/Containerfile").read_text()
    base = re.findall(r"^ARG BASE_IMAGE=(.*)", containerfile, re.MULTILINE)[0]
    page.run(f"podman import --quiet --change ENV=PATH=/usr/local/bin:/usr/bin '{root}' {base}")
    Path("etcd").mkdir()
    Path("etcd/Containerfile").write_text(f"FROM {base}\nCOPY etcd /usr/local/bin/\n")
    page.run('cp "$(command -v etcd)" etcd; podman build --quiet -t localhost/etcd etcd')
    os.environ["ETCD_IMAGE"] = "localhost/etcd"


def test_main_job(page: Page) -> None:
    printed = page.run(page.blocks["Can this host run it?"])
    print(printed)
    assert re.search(r"^verification +[1-9]", printed, re.MULTILINE), printed


def test_confinement(page: Page) -> None:
    status = page.run("podman run --rm $confined --entrypoint cat localhost/felix-uring /proc/self/status")
    for line in ("Uid:\t10001\t", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"):
        assert line in status, status
    refusal = page.run("podman run --rm $confined --entrypoint unshare localhost/felix-uring --user true 2>&1", 1)
    assert "Function not implemented" in refusal, refusal
    # Without this, the tests above would not show that the filter is what lets a broker run.
    report = json.loads(page.run("podman run --rm localhost/felix-uring check --json", 6))
    assert [check["name"] for check in report["checks"] if check["status"] == "fail"] == ["io_uring"], report


def test_health_check_fails_without_a_broker(page: Page) -> None:
    page.run("podman run -d --name idle --entrypoint sleep localhost/felix-uring infinity")
    page.run("podman healthcheck run idle", 1)


def test_other_base(page: Page) -> None:
    build = page.blocks["Build the image"].replace("localhost/felix-uring", "other --build-arg BASE_IMAGE=$ETCD_IMAGE")
    page.run(build)
    page.run("podman run --rm --entrypoint sh other -c 'etcd --version && felix-uring --version'")


def commands_below(page: Page, parent: str) -> list[str]:
    """The commands of the program that have no subcommands, by its help."""
    section = re.search(r"^Commands:\n((?:.+\n)+)", page.run(f"podman exec idle {parent} --help"), re.MULTILINE)
    names = re.findall(r"^  ([a-z-]+)", section[1], re.MULTILINE) if section else []
    children = [f"{parent} {name}" for name in names if name != "help"]
    return [command for child in children for command in commands_below(page, child)] or [parent]


def test_every_command(page: Page) -> None:
    """In the image `other`, which has an etcd for `cluster up`."""
    script = ROOT / "tests/guests/every_command.sh"
    printed = page.run(f"podman run --rm $confined -v '{script}:/script:ro' --entrypoint sh other /script")
    commands = commands_below(page, "felix-uring")
    missing = [name for name in commands if not re.search(rf"^{name}\b", printed, re.MULTILINE)]
    assert not missing, f"add these to {script.name}: {missing}"


def test_authorities(page: Page) -> None:
    bundle = page.run("podman run --rm --entrypoint cat localhost/felix-uring /etc/ssl/certs/ca-certificates.crt")
    assert bundle.count("BEGIN CERTIFICATE") > 50


def test_health_check_with_admin_tls(page: Page) -> None:
    Path("tls.sh").write_text(
        "felix-uring certs --dir . --node a\n"
        """printf '[[node]]\\nid = "a"\\nclient = "127.0.0.1:5000"\\ninternal = "127.0.0.1:5001"\\n' >catalog.toml\n"""
        "echo 0123456789abcdef >token\n"
        "exec felix-uring serve --node-id a --catalog catalog.toml --data-dir data --prewritten-segments 1 "
        "--admin-cert a/client-cert.pem --admin-key a/client-key.pem\n"
    )
    variables = "-e FELIX_ADMIN_LISTEN=0.0.0.0:5002 -e FELIX_ADMIN_CA=ca.pem -e FELIX_ADMIN_TOKEN_FILE=token"
    page.run(
        f"podman run -d --name tls $confined {variables} -v $PWD/tls.sh:/tls.sh:ro "
        "--entrypoint sh localhost/felix-uring -e /tls.sh"
    )
    wait_until_healthy(page, "tls")
    page.run("podman exec tls felix-uring status localhost:5002; podman stop tls")


def wait_until_healthy(page: Page, container: str) -> None:
    page.run(f"for _ in $(seq 120); do podman healthcheck run {container} && exit; sleep 1; done; exit 1")


def test_cluster(page: Page) -> None:
    assert page.run(page.blocks["Three brokers and a first publish"]).endswith("\nhello\n")
    page.run("podman run --rm --network host localhost/felix-uring status --ready 172.29.50.11:5002")
    wait_until_healthy(page, "felix_gateway_1")
    page.compose(page.blocks["A failover"])

    # The page's broker may lead nothing that is written, so the stream's leader is killed too.
    page.compose(f"seq 1000 | client publish {STREAM}")
    leader = page.json(f"client cluster status --shard {STREAM}/0 --json")["state"]["leader"]["node"]
    container = f"felix_{leader}_1"
    page.run(f"podman healthcheck run {container}; podman kill {container}")
    page.compose(f"seq 1001 2000 | client publish {STREAM}")
    records = ["hello", "again", *map(str, range(1, 2001))]
    assert page.compose(f"client consume {STREAM}").split() == records

    page.compose("podman-compose down; podman-compose up -d")
    assert page.compose(f"client consume {STREAM}").split() == records
    page.compose("podman-compose down --volumes")


def test_host_network(page: Page) -> None:
    """One broker with a catalog file, at the address of the first host of docs/setup.md."""
    page.run("ip address add 10.0.0.1/32 dev lo")
    node = 'id = "broker-1"\nclient = "10.0.0.1:5000"\ninternal = "10.0.0.1:5001"\n'
    Path("/etc/felix-uring/catalog.toml").write_text(f"[[node]]\n{node}")
    Path("/etc/felix-uring/broker.toml").write_text(
        'node-id = "broker-1"\n'
        'catalog = "/etc/felix-uring/catalog.toml"\n'
        'client-listen = "10.0.0.1:5000"\n'
        'internal-listen = "10.0.0.1:5001"\n'
        'admin-token-file = "/etc/felix-uring/admin-token"\n'
    )
    Path("/etc/felix-uring/admin-token").write_text("0123456789abcdef\n")
    page.run(page.blocks["Pinned cores and the host's network"])
    token = "--admin-token-file /etc/felix-uring/admin-token"
    page.run(f"podman exec felix-uring felix-uring status --wait --timeout 5m {token} 10.0.0.1:5002")
    page.run("podman healthcheck run felix-uring")
    threads = page.run("podman exec felix-uring sh -c 'cat /proc/1/task/*/status'")
    placed = re.findall(r"^Name:\t(\S+).*?^Cpus_allowed_list:\t(\S+)", threads, re.DOTALL | re.MULTILINE)
    assert ("core0-1", "1") in placed and ("felix-uring", "0") in placed, placed
    page.run("podman kill felix-uring; podman wait felix-uring; podman start felix-uring")
    wait_until_healthy(page, "felix-uring")
    page.run("podman stop felix-uring")
    assert page.run("podman wait felix-uring") == "0\n"


def run_in_namespaces(tarball: Path, root: Path, work: Path) -> None:
    isolate(work)
    os.chdir(work)
    shutil.copytree(ROOT / "tuning/container", "tuning/container")
    Path("target/dist").mkdir(parents=True)
    shutil.copy(tarball, "target/dist")
    page = Page()
    tests = [
        test_main_job,
        test_confinement,
        test_health_check_fails_without_a_broker,
        test_other_base,
        test_every_command,
        test_authorities,
        test_health_check_with_admin_tls,
        test_cluster,
        test_host_network,
    ]
    try:
        make_bases(page, root)
        page.run(page.blocks["Build the image"])
        for test in tests:
            test(page)
    except Exception:
        page.run("for name in $(podman ps -a --format '{{.Names}}'); do podman logs --names --tail 20 $name >&2; done")
        raise
    finally:
        # This also removes their cgroups, which outlive the namespaces.
        page.run("podman pod rm --all --force --time 0; podman rm --all --force --time 0")
    print(f"container: {len(tests)} passed, 0 failed")


def main() -> None:
    paths = [Path(argument).resolve() for argument in sys.argv[1:]]
    if len(paths) == 3:
        run_in_namespaces(*paths)
        return
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # The shell is the namespace's first process, and reaps the monitors that Podman leaves behind.
        reaper = ["bash", "-c", '"$@"; exit', "reaper"]
        status = subprocess.call([*unshare, *reaper, sys.executable, __file__, *paths, work])
    sys.exit(status)


if __name__ == "__main__":
    main()
