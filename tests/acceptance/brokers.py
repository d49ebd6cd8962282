"""The brokers of a cluster: those that `cluster up` runs, and those that a test runs itself."""

import contextlib
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import felix
from harness import (
    HTTP,
    PATIENCE_S,
    children_of,
    flags_of,
    memory_mib,
    parse_metrics,
    until,
)

if TYPE_CHECKING:
    from clusters import Cluster

# Below the ephemeral ports, so that no client takes the port of a broker that is restarting.
CLIENT_PORT, INTERNAL_PORT, ADMIN_PORT, ETCD_PORT, ETCD_PEER_PORT = range(15000, 15005)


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
        settings: dict[str, Any] = self.cluster.client_settings() | {"addrs": self.client} | changes
        return felix.Client(**settings)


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
