"""Loads three brokers with `felix-bench forward` while retention trims their logs and they are restarted in turn.

The run must end in one report and one plot, with every acknowledged record verified. Each broker has a host of its own.
"""

import json
import subprocess
import time
from pathlib import Path

import pytest
from clusters import Cluster
from harness import PATIENCE_S
from hosts import make_host, make_switch

STREAM = "stream/t1/default/load"
SHARDS = 12
PAYLOAD_BYTES = 1024
BATCH = 8
# A shard keeps the records of this share of the run, and of at most so many seconds.
KEPT_SHARE = 0.25
KEPT_S = 30


@pytest.fixture
def out(pytestconfig: pytest.Config) -> Path:
    return Path(pytestconfig.getoption("out"))


def await_healthy(cluster: Cluster) -> None:
    admins = [broker.admin for broker in cluster.brokers]
    cluster.command("status", "--check", "--wait", f"--timeout={PATIENCE_S}s", *admins)


def set_up(programs: Path, retention_bytes: int) -> Cluster:
    """The cluster needs no closing, because its processes end with the test's namespace."""
    make_switch()
    cluster = Cluster(programs, work=Path.cwd())
    cluster.network = "10.0.0"
    cluster.env["FELIX_TRUSTED_NETWORK"] = "true"
    cluster.prepare(3, fails_over=True, segment_bytes="32MiB", trusted_network="true")
    for number, broker in enumerate(cluster.brokers, 1):
        broker.enter = make_host(number)
    cluster.start_brokers()
    safety = "--replicas=3", "--consistency=quorum"
    cluster.manage("create", STREAM, f"--shards={SHARDS}", *safety, f"--retention-bytes={retention_bytes}")
    await_healthy(cluster)
    return cluster


def restart_in_turn(cluster: Cluster) -> None:
    """The rolling restart of docs/upgrading.md."""
    for broker in cluster.brokers:
        cluster.manage("drain", broker.node)
        broker.stop()
        broker.start()
        await_healthy(cluster)
        print(f"restarted {broker.node}", flush=True)
    cluster.manage("rebalance")


def check_report(path: Path, cluster: Cluster) -> None:
    report = json.loads(path.read_text())
    verify = report["verify"]
    assert report["unverified"]["records"] == 0, report["unverified"]
    assert verify["checked"] >= report["result"]["records"] > 0, verify
    assert not verify["findings"], verify
    for broker in cluster.brokers:
        assert any(warning.startswith(broker.node) for warning in report["warnings"]), report["warnings"]


@pytest.mark.release
@pytest.mark.isolated
@pytest.mark.needs("etcd")
@pytest.mark.timeout(0)
def test_load_with_retention_and_restarts(programs: Path, sizes: dict[str, int], out: Path) -> None:
    seconds = sizes.get("duration", 600)
    rate = sizes.get("rate", 5000)
    kept_s = min(KEPT_SHARE * seconds, KEPT_S)
    cluster = set_up(programs, int(rate * PAYLOAD_BYTES * kept_s / SHARDS))
    brokers = cluster.brokers
    report = out / "long-run.json"
    forward = f"""felix-bench forward {STREAM} --addr {",".join(broker.client for broker in brokers)}
        --admin {",".join(broker.admin for broker in brokers)} --rate {rate} --payload-bytes {PAYLOAD_BYTES}
        --batch {BATCH} --rounds 1 --duration {seconds}s"""
    load = subprocess.Popen([*forward.split(), "--json", str(report)], env=cluster.env)
    time.sleep(0.4 * seconds)
    restart_in_turn(cluster)
    assert load.poll() is None, "the load ended before the last restart; give it longer"
    status = load.wait(seconds + PATIENCE_S)
    subprocess.run(["felix-bench", "plot", report], env=cluster.env, check=True, timeout=PATIENCE_S)
    assert status == 0, f"felix-bench ended with {status}"
    check_report(report, cluster)
    trims = sum(broker.metrics()["storage_retention_raises_total"] for broker in brokers)
    assert trims > 0, "retention has trimmed nothing; give it longer"
