"""The shipped rules by themselves, and with the dashboard in a real Prometheus that watches an idle cluster."""

import contextlib
import json
import os
import signal
import urllib.parse
from pathlib import Path

import pytest
from harness import HTTP, PATIENCE_S, ROOT, until

TUNING = ROOT / "tuning"


def start_prometheus(cluster):
    targets = [broker.admin for broker in cluster.brokers]
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": [str(TUNING / "alerts.yml")],
        "scrape_configs": [{"job_name": "felix-uring", "static_configs": [{"targets": targets}]}],
    }
    (cluster.work / "prometheus.yml").write_text(json.dumps(config))
    address = f"{cluster.new_host()}:15090"
    files = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]
    cluster.start_server("prometheus", ["prometheus", *files, f"--web.listen-address={address}", "--log.level=error"])
    return address


def wait_for(address, query):
    """The labels of the first series of a query, once it has one."""
    url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"

    def series():
        with contextlib.suppress(OSError), HTTP.open(url, timeout=PATIENCE_S) as answer:
            return json.load(answer)["data"]["result"]
        return []

    return until(series, f"a result for {query}")[0]["metric"]


@pytest.fixture
def prometheus(cluster):
    cluster.up(3, replicas=3)
    # Only quotas that are set, and queues, have a series for the dashboard.
    catalog = Path(cluster.env["FELIX_CATALOG"])
    quotas = "".join(f"{it} = 1000000000\n" for it in ("in_bytes_per_s", "out_bytes_per_s", "stored_bytes"))
    edited = catalog.with_suffix(".new")
    text = catalog.read_text().replace("[[tenant]]\n", f"[[tenant]]\n{quotas}connections = 100\n")
    edited.write_text(text.replace("[[stream]]\n", "[[stream]]\nkeep_for = ['g']\nmax_backlog_bytes = '1MiB'\n"))
    edited.replace(catalog)
    address = start_prometheus(cluster)
    cluster.command("status", "--wait", f"--timeout={PATIENCE_S}s", *(broker.admin for broker in cluster.brokers))
    return address


@pytest.mark.needs("promtool")
def test_rules(cluster):
    cluster.run(f"cd '{TUNING}'; promtool check rules alerts.yml; promtool test rules alerts.test.yml")


@pytest.mark.needs("prometheus")
@pytest.mark.takes(30)
def test_alert_for_two_lost_followers(cluster, prometheus):
    leader = wait_for(prometheus, "felix_replicated_shards_open > 0")["instance"]
    alert = f'alertname="FelixShardsWithoutQuorum", instance="{leader}"'
    wait_for(prometheus, f"absent(ALERTS{{{alert}}})")
    with contextlib.ExitStack() as stopped:
        for follower in cluster.brokers:
            if follower.admin != leader:
                os.kill(follower.pid, signal.SIGSTOP)
                stopped.callback(os.kill, follower.pid, signal.SIGCONT)
        wait_for(prometheus, f'ALERTS{{{alert}, alertstate="firing"}}')
    wait_for(prometheus, f"absent(ALERTS{{{alert}}})")


@pytest.mark.needs("prometheus")
def test_every_query_of_the_dashboard_has_data(prometheus):
    for panel in json.loads((TUNING / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$instance", ".*").replace("$__rate_interval", "5m")
            wait_for(prometheus, query.removesuffix(" > 0"))
