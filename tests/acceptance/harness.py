"""The cluster of a test: its directory, its addresses, its brokers, and every other process that the test starts.

`Cluster.up` leaves the brokers to `felix-uring cluster up`, as a first user does. `Cluster.serve` starts each one
itself, as an operator does, so that a test can choose its program, its address and its catalog.
"""

import contextlib
import json
import os
import random
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar

import felix
import jwt
import pytest

ROOT = Path(__file__).resolve().parents[2]
SCOPE = ("t1", "default")
# Only a failing test waits this long.
PATIENCE_S = 300
# Below the ephemeral ports, so that no client takes the port of a broker that is restarting.
CLIENT_PORT, INTERNAL_PORT, ADMIN_PORT, ETCD_PORT, ETCD_PEER_PORT = range(15000, 15005)
# By default a broker writes 256 MiB of zeros at its start, and polls for work before it sleeps.
FRUGAL = {"segment_bytes": "12MiB", "prewritten_segments": 1, "reserve_bytes": "64MiB", "spin_us": 0}
# These keep a busy host from causing a failover.
PATIENT_WITH_DISKS = {"disk_stall_ms": 60_000}
PATIENT_WITH_PEERS = {"suspect_after_ms": 10_000, "catalog_lease_s": 30}
PERMISSIONS = [
    *(f"{action}:stream:t1/*/*" for action in ("stream.publish", "stream.subscribe", "stream.trim", "group.manage")),
    *(f"{action}:cache:t1/*/*" for action in ("cache.read", "cache.write")),
]
DEBIAN_PACKAGES = {
    "etcd": "etcd-server",
    "etcdctl": "etcd-client",
    "go": "golang-go",
    "ip": "iproute2",
    "java": "default-jdk-headless",
    "node": "nodejs",
}
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))

Process = subprocess.Popen[Any]
# A table of a catalog file: its title and its keys.
Table = tuple[str, dict[str, Any]]
Result = TypeVar("Result")


def require(is_there: object, remedy: str) -> None:
    """Skips the test if something is missing. CI must have everything, so there the test fails."""
    __tracebackhide__ = True
    if is_there:
        return
    if os.environ.get("CI"):
        pytest.fail(remedy, pytrace=False)
    pytest.skip(remedy)


def require_programs(*names: str) -> None:
    __tracebackhide__ = True
    for name in names:
        package = DEBIAN_PACKAGES.get(name, name)
        require(shutil.which(name, path=PATH), f"{name} is not on the PATH: run `apt-get install {package}`")


def until(holds: Callable[[], Result], what: str, patience_s: float = PATIENCE_S) -> Result:
    """Returns the first true result. The pauses grow, because many conditions start a process each time."""
    began = time.monotonic()
    while not (result := holds()):
        waited_s = time.monotonic() - began
        assert waited_s < patience_s, f"timed out: {what}"
        time.sleep(min(0.02 + waited_s / 4, 0.5))
    return result


def patiently(call: Callable[..., Result], *arguments: object, **options: object) -> Result:
    """Repeats a call of the published client while a shard has no leader, as an application would."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return call(*arguments, **options)
        except felix.FelixError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def assert_same(found: Sized, expected: Sized) -> None:
    """For megabytes, of which pytest would take hours to compute the difference."""
    is_same = found == expected
    assert is_same, f"what was found, of length {len(found)}, is not what was expected, of length {len(expected)}"


def is_readable(file: IO[bytes] | int, timeout_s: float = PATIENCE_S) -> bool:
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(1000 * timeout_s))


def next_line(process: Process) -> str:
    """The process needs `bufsize=0`, or a line could wait in the buffer."""
    assert process.stdout and is_readable(process.stdout), "the program hangs"
    line: str = process.stdout.readline().decode()
    assert line, "the program has ended"
    return line.strip()


def publish_keyed(stream: str) -> str:
    """The command that publishes each line of its input with the whole line as its key."""
    require_programs("jq")
    return f"jq -Rc '{{key: ., payload: .}}' | felix-uring publish {stream} --from-json"


def parse_metrics(page: str, prefix: str) -> dict[str, float]:
    """Each metric without its prefix, summed over its labels. One that the page lacks reads as 0."""
    sums: dict[str, float] = defaultdict(float)
    for line in page.splitlines():
        if line and not line.startswith("#"):
            name, value = line.rsplit(" ", 1)
            sums[name.split("{")[0].removeprefix(prefix)] += float(value)
    return sums


def memory_mib(pid: int, field: str) -> float:
    """A field of the process's status, such as `RssAnon` or `VmHWM`."""
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def children_of(pid: int | str) -> list[int]:
    children: list[int] = []
    # The process, or one of its threads, may end meanwhile.
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                children += map(int, (task / "children").read_text().split())
    return children


def kill_tree(pid: int) -> None:
    children = children_of(pid)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    for child in children:
        kill_tree(child)


def flags_of(settings: dict[str, Any]) -> list[str]:
    return [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]


def table(title: str, name: str, **keys: object) -> Table:
    """The table of a stream, a cache or an assignment."""
    return title, {"tenant": SCOPE[0], "namespace": SCOPE[1], "name": name, **keys}


class Pauses(NamedTuple):
    stop_s: float
    start_s: float


class Broker:
    """What a test can do with a broker, whoever has started it."""

    def __init__(self, cluster: "Cluster", node: str, client: str, admin: str, data_dir: Path) -> None:
        self.cluster = cluster
        self.node = node
        self.client = client
        self.admin = admin
        self.data_dir = data_dir
        self.pid = 0

    def start(self) -> None:
        """The broker may not be ready when this returns."""
        raise NotImplementedError

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        """Returns once the process has ended."""
        raise NotImplementedError

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def restart(self) -> Pauses:
        """Stops the broker in order, starts it, and waits until it has caught up."""
        began = time.monotonic()
        self.stop()
        stopped = time.monotonic()
        self.start()
        self.wait_until("caught-up")
        return Pauses(stop_s=stopped - began, start_s=time.monotonic() - stopped)

    def wait_until(self, state: str) -> None:
        """`state` is `ready` or `caught-up`."""
        self.cluster.command("status", self.admin, f"--{state}", "--wait", f"--timeout={PATIENCE_S}s")

    def get(self, path: str) -> str:
        """A page of the admin port. It is empty if the broker is down, or answers with an error."""
        try:
            with HTTP.open(f"http://{self.admin}{path}", timeout=PATIENCE_S) as answer:
                return str(answer.read().decode())
        except OSError:
            return ""

    def metrics(self) -> dict[str, float]:
        """The metrics without `felix_`, and the anonymous memory as `memory_mib`."""
        page = self.get("/metrics")
        assert page, f"{self.node} serves no metrics"
        metrics = parse_metrics(page, "felix_")
        metrics["memory_mib"] = memory_mib(self.pid, "RssAnon")
        return metrics

    def connect(self, **changes: Any) -> felix.Client:
        """A published client that is given only this broker's address."""
        return felix.Client(**self.cluster.client_settings() | {"addrs": self.client} | changes)


class SupervisedBroker(Broker):
    """A child of `cluster up`. With a catalog file, that command ends when a broker does."""

    def __init__(self, cluster: "Cluster", facts: dict[str, Any]) -> None:
        data_dir = Path(cluster.facts["dir"], facts["node_id"], "data")
        super().__init__(cluster, facts["node_id"], facts["client"], facts["admin"], data_dir)
        self.pid = facts["pid"]

    def start(self) -> None:
        """`cluster up` starts all brokers that are down."""
        launcher = self.cluster.launcher
        assert launcher

        def find_process() -> int:
            for child in children_of(launcher.pid):
                with contextlib.suppress(OSError):
                    if self.client in Path(f"/proc/{child}/cmdline").read_text().split("\0"):
                        return child
            return 0

        if not find_process():
            launcher.send_signal(signal.SIGUSR1)
        self.pid = until(find_process, f"the start of {self.node}")

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        os.kill(self.pid, how)
        until(lambda: not Path(f"/proc/{self.pid}").exists(), f"the end of {self.node}")


class ServedBroker(Broker):
    """A child of the test. Each start takes the cluster's program and these attributes as they are then."""

    def __init__(self, cluster: "Cluster", number: int) -> None:
        node = f"node-{number}"
        self.ip = f"{cluster.network}.{number}"
        super().__init__(cluster, node, f"{self.ip}:{CLIENT_PORT}", f"{self.ip}:{ADMIN_PORT}", cluster.work / node)
        self.internal = f"{self.ip}:{INTERNAL_PORT}"
        self.catalog = cluster.env["FELIX_CATALOG"]
        self.pki = cluster.work / "pki" / node
        # A command that enters the broker's network namespace.
        self.enter: Sequence[str] = ()

    def start(self) -> None:
        settings = {
            "data_dir": self.data_dir,
            "catalog": self.catalog,
            "client_listen": self.client,
            "internal_listen": self.internal,
            "admin_listen": self.admin,
            "client_cert": self.pki / "client-cert.pem",
            "client_key": self.pki / "client-key.pem",
        }
        flags = *self.peer_flags(), *flags_of(settings | self.cluster.settings)
        self.process = self.cluster.start_server(self.node, [*self.enter, self.cluster.program, "serve", *flags])
        self.pid = self.process.pid

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.process.send_signal(how)
        status = self.process.wait(PATIENCE_S)
        assert how == signal.SIGKILL or status == 0, f"{self.node} has stopped with status {status}"

    def peer_flags(self) -> list[str]:
        """The broker's identity among its peers, which `backup` and `cluster verify` can borrow."""
        identity = {
            "node_id": self.node,
            "internal_tls_ca": self.cluster.ca,
            "internal_tls_cert": self.pki / "peer-cert.pem",
            "internal_tls_key": self.pki / "peer-key.pem",
        }
        return flags_of(identity)


class Cluster:
    def __init__(self, programs: Path, work: Path | None = None) -> None:
        self.program = programs / "felix-uring"
        # Not /tmp, which may be in memory.
        self.work = work or Path(tempfile.mkdtemp(prefix="felix-acceptance-", dir="/var/tmp"))
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("FELIX_")}
        self.env["PATH"] = f"{programs}:{PATH}"
        self.brokers: list[Any] = []
        self.launcher: Process | None = None
        # Callbacks for the end of the test, which must stop its threads.
        self.at_end = contextlib.ExitStack()
        self._claims: list[socket.socket] = []
        # Servers are killed at the end. Commands must end when they are asked to.
        self._servers: list[Process] = []
        self._commands: list[Process] = []
        self._shared_servers = 0
        self._next_host = 101
        # Loopback addresses of its own let clusters use the same ports.
        self.network = self._claim(lambda: f"127.{random.randrange(2, 255)}.{random.randrange(255)}")

    def _claim(self, draw: Callable[[], Result]) -> Result:
        """Draws until it has something that no other test on the host has. An abstract socket holds the claim."""
        claim = socket.socket(socket.AF_UNIX)
        self._claims.append(claim)
        while True:
            drawn = draw()
            with contextlib.suppress(OSError):
                claim.bind(f"\0felix-uring-acceptance-{drawn}")
                return drawn

    def new_host(self) -> str:
        """A loopback address that nothing else uses."""
        self._next_host += 1
        return f"{self.network}.{self._next_host - 1}"

    def new_port(self) -> int:
        """A free port of 127.0.0.1. It lies below those of `cluster up` and of clients, so a restart finds it free."""

        def draw() -> int:
            while True:
                port = random.randrange(6000, 9900)
                with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
                    return port

        return self._claim(draw)

    # Starting brokers

    def _choose_settings(self, catalog: str, fails_over: bool, settings: dict[str, Any]) -> None:
        self.settings: dict[str, Any] = FRUGAL | PATIENT_WITH_DISKS | settings
        if catalog == "etcd":
            require_programs("etcd")
            if not fails_over:
                self.settings = PATIENT_WITH_PEERS | self.settings

    def up(
        self,
        nodes: int,
        catalog: str = "file",
        *,
        shards: int | None = None,
        replicas: int | None = None,
        fails_over: bool = False,
        **settings: object,
    ) -> None:
        """Runs `cluster up`, and gives later commands the variables of its `env`. `settings` are the brokers'."""
        self._choose_settings(catalog, fails_over, settings)
        shape = {"nodes": nodes, "catalog": catalog, "shards": shards, "replicas": replicas}
        flags = flags_of({name: value for name, value in shape.items() if value})
        # The file `env` has to quote the directory's name.
        command = [self.program, "cluster", "up", "--dir=it's here", "--json", f"--ready-timeout-s={PATIENCE_S}"]
        self.launcher = self.start_server("up", [*command, *flags, "--", *flags_of(self.settings)], is_read=True)
        assert self.launcher.stdout
        line = self.launcher.stdout.readline()
        assert line, "the cluster did not start"
        self.facts_file = self.work / "up.json"
        self.facts_file.write_bytes(line)
        self.facts: dict[str, Any] = json.loads(line)
        self.brokers = [SupervisedBroker(self, node) for node in self.facts["nodes"]]
        self.token: str = self.facts["token"]
        self.ca = Path(self.facts["ca"])
        self.signing_key = Path(self.facts["signing_key"])
        variables = self.run(f'. "{self.facts["env"]}"; env -0').decode().split("\0")
        for variable in variables:
            name, _, value = variable.partition("=")
            if name.startswith("FELIX_"):
                self.env[name] = value

    def serve(self, nodes: int, catalog: str = "etcd", *, tables: Iterable[Table] = (), **options: Any) -> None:
        """Starts brokers with the tenant t1. A catalog file also gets `tables`. For `options` see `prepare`."""
        self.prepare(nodes, catalog, **options)
        if catalog == "file":
            self.write_catalog(tables)
        self.start_brokers()

    def prepare(self, nodes: int, catalog: str = "etcd", *, fails_over: bool = False, **settings: object) -> None:
        """Does what comes before the first start of the brokers, except to write a catalog file."""
        self._choose_settings(catalog, fails_over, settings)
        self._is_on_etcd = catalog == "etcd"
        self.env["FELIX_CATALOG"] = self._start_etcd() if self._is_on_etcd else str(self.work / "catalog.toml")
        self.ca = self.work / "pki/ca.pem"
        self.signing_key = self.work / "pki/k1.pem"
        self.brokers = [ServedBroker(self, number) for number in range(1, nodes + 1)]
        self.command("certs", "--dir=pki", "--signing-key=k1", *(f"--node={broker.node}" for broker in self.brokers))
        grants = [f"--perm={permission}" for permission in PERMISSIONS]
        self.token = self.command("token", "--tenant=t1", "--key-file", self.signing_key, "--ttl=7d", *grants).strip()
        if self._is_on_etcd:
            until(lambda: self.attempt("cluster", "init", "--yes").returncode == 0, "etcd")

    def _start_etcd(self) -> str:
        client, peer = (f"{self.network}.100:{port}" for port in (ETCD_PORT, ETCD_PEER_PORT))
        settings = {
            "listen_client_urls": f"http://{client}",
            "advertise_client_urls": f"http://{client}",
            "listen_peer_urls": f"http://{peer}",
            "initial_advertise_peer_urls": f"http://{peer}",
            "initial_cluster": f"default=http://{peer}",
        }
        self.start_server("etcd", ["etcd", *flags_of(settings)])
        return f"etcd://{client}/felix-uring/acceptance"

    def write_catalog(self, tables: Iterable[Table], path: str | None = None) -> None:
        """Replaces a catalog file, in one step, with the brokers, the tenant and `tables`."""
        nodes = [("node", {"id": it.node, "client": it.client, "internal": it.internal}) for it in self.brokers]
        lines = ["generation = 1"]
        for title, keys in [*nodes, ("tenant", {"id": "t1", "jwks_file": "pki/k1.jwks.json"}), *tables]:
            lines += [f"[[{title}]]", *(f"{key} = {json.dumps(value)}" for key, value in keys.items())]
        draft = self.work / "catalog.next"
        draft.write_text("\n".join(lines) + "\n")
        draft.replace(path or self.env["FELIX_CATALOG"])

    def start_brokers(self) -> None:
        for broker in self.brokers:
            broker.start()

        def are_ready() -> bool:
            for broker in self.brokers:
                assert broker.process.poll() is None, f"{broker.node} has ended"
            return all(broker.get("/ready") for broker in self.brokers)

        def have_joined() -> bool:
            joined = json.loads(self.command("cluster", "status", "--json"))["brokers"]
            return [broker["state"] for broker in joined] == ["live"] * len(self.brokers)

        until(are_ready, "ready brokers")
        if self._is_on_etcd:
            until(have_joined, "live brokers")
            self.manage("create", "tenant/t1", "--jwks-file=pki/k1.jwks.json")
        self.env |= self.client_variables()

    def add_broker(self) -> ServedBroker:
        """Starts a further broker beside those of `serve`."""
        broker = ServedBroker(self, len(self.brokers) + 1)
        self.command("certs", "--dir=pki", f"--node={broker.node}")
        self.brokers.append(broker)
        broker.start()
        broker.wait_until("ready")
        return broker

    # Processes

    def start_server(
        self, name: str, command: Sequence[object], *, is_read: bool = False, env: dict[str, str] | None = None
    ) -> Process:
        """Its output goes to `NAME.log`; with `is_read`, only standard error does."""
        # The variables of the test's commands would override a server's settings.
        env = env or {name: value for name, value in self.env.items() if not name.startswith("FELIX_")}
        with (self.work / f"{name}.log").open("a") as log:
            stdout = subprocess.PIPE if is_read else log
            self._servers.append(
                subprocess.Popen(list(map(str, command)), cwd=self.work, env=env, stdout=stdout, stderr=log)
            )
        return self._servers[-1]

    def start(self, script: str, **options: Any) -> Process:
        """Starts a script of Bash, with three pipes unless `options`, which are those of Popen, say otherwise."""
        options = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE) | {"env": self.env} | options
        self._commands.append(subprocess.Popen(["bash", "-eo", "pipefail", "-c", script], cwd=self.work, **options))
        return self._commands[-1]

    def run(self, script: str, given: bytes = b"", status: int = 0, says: str = "") -> bytes:
        """Returns the standard output of a script. Standard error must contain `says`."""
        process = self.start(script)
        printed, errors = process.communicate(given, timeout=PATIENCE_S)
        if process.returncode != status or says not in errors.decode():
            raise AssertionError(
                f"`{script}` should end with {status} and say {says!r}, but has ended with {process.returncode}\n"
                f"{printed[-4000:].decode(errors='replace')}\n{errors[-4000:].decode(errors='replace')}"
            )
        return bytes(printed)

    def attempt(self, *words: object, given: str = "") -> subprocess.CompletedProcess[str]:
        """Runs `felix-uring` without a shell."""
        command = list(map(str, [self.program, *words]))
        return subprocess.run(
            command, cwd=self.work, env=self.env, input=given, text=True, capture_output=True, check=False
        )

    def command(self, *words: object) -> str:
        """Like `attempt`, for a command that must succeed. Returns its standard output."""
        ran = self.attempt(*words)
        assert ran.returncode == 0, f"{words}: {ran.stdout}{ran.stderr}"
        return ran.stdout

    # Administration

    def manage(self, *words: str) -> None:
        self.command("cluster", *words, "--yes", "--wait", f"--timeout={PATIENCE_S}s")

    def create(self, kind: str, name: str, shards: int = 1) -> None:
        safety = f"--replicas={len(self.brokers)}", "--consistency=quorum"
        self.manage("create", f"{kind}/t1/default/{name}", f"--shards={shards}", *safety)

    def wait_until_healthy(self) -> None:
        self.command("cluster", "status", "--check", "--wait", f"--timeout={PATIENCE_S}s")

    def _state_of(self, shard: str) -> Any:
        return json.loads(self.command("cluster", "status", "--shard", shard, "--json"))["state"]

    def _leader_in(self, state: Any) -> Any:
        node = (state.get("leader") or {}).get("node")
        return next((broker for broker in self.brokers if broker.node == node), None)

    def leader(self, shard: str) -> Any:
        """The broker that etcd names as the leader of a shard such as `stream/t1/default/events/0`, or None."""
        return self._leader_in(self._state_of(shard))

    def replaceable_leader(self, shard: str) -> Any:
        """The leader of a shard, once an in-sync replica could take over from it."""

        def find() -> Any:
            state = self._state_of(shard)
            return state["phase"] == "open" and state["in_sync"] and self._leader_in(state)

        return until(find, "a leader with an in-sync replica")

    def group_total(self, stream: str, group: str, column: str) -> int:
        """A column of `group describe`, summed over the shards."""
        shards = json.loads(self.command("group", "describe", stream, group, "--json"))["shards"]
        return sum(shard[column] for shard in shards)

    # Clients

    def client_settings(self, entry: int = 0) -> dict[str, Any]:
        """The arguments of a published client that knows all brokers, and dials the one with that index first."""
        addrs = [broker.client for broker in self.brokers[entry:] + self.brokers[:entry]]
        ca_file = str(self.ca)
        return {"addrs": addrs, "tenant_id": "t1", "token": self.token, "server_name": "localhost", "ca_file": ca_file}

    def connect(self, entry: int = 0) -> felix.Client:
        return felix.Client(**self.client_settings(entry))

    def sign(self, claims: dict[str, Any], **headers: str) -> str:
        """A token with exactly these claims, signed with the key of the tenant t1."""
        return jwt.encode(claims, jwt.Key.load(self.signing_key.read_bytes(), "EdDSA"), "EdDSA", headers)

    def client_variables(self) -> dict[str, str]:
        """What the shell commands need to reach the brokers."""
        return {
            "FELIX_BROKERS": ",".join(broker.client for broker in self.brokers),
            "FELIX_AUTH_TOKEN": self.token,
            "FELIX_SERVER_NAME": "localhost",
            "FELIX_CA_FILE": str(self.ca),
        }

    # For the fixture

    def run_set_up(self, set_up: "Callable[[Cluster], None] | None") -> None:
        """The servers that `set_up` starts outlive `end_test`."""
        if set_up:
            with self._closed_on_failure():
                set_up(self)
        self._shared_servers = len(self._servers)

    def end_test(self) -> None:
        """Ends what a test that has passed leaves behind."""
        with self._closed_on_failure():
            self.at_end.close()
            self._stop_commands()
            while len(self._servers) > self._shared_servers:
                server = self._servers.pop()
                server.kill()
                server.wait()

    def close(self, in_order: bool) -> None:
        """Ends all processes, and deletes the directory. With `in_order`, `cluster up` must stop in order."""
        with self._closed_on_failure():
            self.at_end.close()
            if in_order:
                self._stop_commands()
            if in_order and self.launcher:
                self.launcher.terminate()
                assert self.launcher.wait(PATIENCE_S) == 0, "the cluster did not stop in order"
        self._destroy()

    def kill_processes(self) -> None:
        for process in reversed(self._servers + self._commands):
            if process.poll() is None:
                kill_tree(process.pid)

    def log_tails(self) -> list[tuple[str, str]]:
        """The name and the last lines of each log."""
        tails = []
        for pattern in ("*.log", "*/node-*/broker.log", "host-*/felix-uring.log"):
            for log in sorted(self.work.glob(pattern)):
                lines = log.read_text(errors="replace").splitlines()
                lines = [line[:400] for line in lines if "retention has deleted" not in line]
                if lines and log.name != "etcd.log":
                    tails.append((str(log.relative_to(self.work)), "\n".join(lines[-15:])))
        return tails

    def _stop_commands(self) -> None:
        while self._commands:
            command = self._commands[-1]
            command.terminate()
            command.wait(PATIENCE_S)
            self._commands.pop()

    @contextlib.contextmanager
    def _closed_on_failure(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            for name, tail in self.log_tails():
                print(f"--- {name}\n{tail}", file=sys.stderr)
            self._destroy()
            raise

    def _destroy(self) -> None:
        self.kill_processes()
        for process in self._servers + self._commands:
            process.wait()
        for claim in self._claims:
            claim.close()

        # A killed process that is not our own child may still create a file.
        def is_deleted() -> bool:
            shutil.rmtree(self.work, ignore_errors=True)
            return not self.work.exists()

        until(is_deleted, f"the deletion of {self.work}")


def one_broker(cluster: Cluster) -> None:
    cluster.up(1, shards=6)


def three_brokers(cluster: Cluster) -> None:
    cluster.up(3, shards=6)


# Parameters for a test that runs by way of each broker of two shared clusters. Each is the index of its broker.
EACH_BROKER = [
    pytest.param(0, id="1-of-1", marks=pytest.mark.shares_cluster(set_up=one_broker)),
    *(pytest.param(n, id=f"{n + 1}-of-3", marks=pytest.mark.shares_cluster(set_up=three_brokers)) for n in range(3)),
]
