"""The cluster of a test: its directory, its addresses, its brokers, and every other process that the test starts.

`Cluster.up` leaves the brokers to `felix-uring cluster up`, as a first user does. `Cluster.serve` starts each one
itself, as an operator does, so that a test can choose its program, its address and its catalog.
"""

import contextlib
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import felix
import jwt
import pytest
from brokers import ETCD_PEER_PORT, ETCD_PORT, ServedBroker, SupervisedBroker
from harness import (
    PATH,
    PATIENCE_S,
    Process,
    Result,
    Table,
    flags_of,
    kill_tree,
    require_programs,
    until,
)

# By default a broker writes 256 MiB of zeros at its start, and polls for work before it sleeps.
FRUGAL = {"segment_bytes": "12MiB", "prewritten_segments": 1, "reserve_bytes": "64MiB", "spin_us": 0}
# These keep a busy host from causing a failover.
PATIENT_WITH_DISKS = {"disk_stall_ms": 60_000}
PATIENT_WITH_PEERS = {"suspect_after_ms": 10_000, "catalog_lease_s": 30}
PERMISSIONS = [
    *(f"{action}:stream:t1/*/*" for action in ("stream.publish", "stream.subscribe", "stream.trim", "group.manage")),
    *(f"{action}:cache:t1/*/*" for action in ("cache.read", "cache.write")),
]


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
                if lines and log.name not in ("etcd.log", "isolated.log"):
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
