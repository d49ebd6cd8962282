"""A real Prometheus with the shipped rules watches an idle cluster lose two followers: alerts.py BINARY."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from pathlib import Path

TUNING = Path(__file__).resolve().parents[2] / "tuning"
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def spawn(stack, *command):
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(process.terminate)
    return process


def start_prometheus(stack, work, targets):
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": [str(TUNING / "alerts.yml")],
        "scrape_configs": [{"job_name": "felix-uring", "static_configs": [{"targets": targets}]}],
    }
    Path(work, "prometheus.yml").write_text(json.dumps(config))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    files = [f"--config.file={work}/prometheus.yml", f"--storage.tsdb.path={work}/tsdb"]
    spawn(stack, "prometheus", *files, f"--web.listen-address={address}", "--log.level=error")
    return address


def wait_for(address, query):
    """The first series of a query, once it has one."""
    url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, IndexError), HTTP.open(url, timeout=10) as answer:
            return json.load(answer)["data"]["result"][0]["metric"]
        time.sleep(0.2)
    sys.exit(f"FAIL: no result for {query}")


def main(stack, binary):
    work = stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))
    shape = ["--nodes=3", "--replicas=3", "--json", "--", "--prewritten-segments=1"]
    cluster = spawn(stack, binary, "cluster", "up", f"--dir={work}/cluster", *shape)
    pids = {node["admin"]: node["pid"] for node in json.loads(cluster.stdout.readline())["nodes"]}
    # Only quotas that are set, and queues, have a series for the dashboard.
    catalog = Path(work, "cluster/catalog.toml")
    quotas = "".join(f"{it} = 1000000000\n" for it in ("in_bytes_per_s", "out_bytes_per_s", "stored_bytes"))
    edited = catalog.with_suffix(".new")
    text = catalog.read_text().replace("[[tenant]]\n", f"[[tenant]]\n{quotas}connections = 100\n")
    edited.write_text(text.replace("[[stream]]\n", "[[stream]]\nkeep_for = ['g']\nmax_backlog_bytes = '1MiB'\n"))
    edited.replace(catalog)
    prometheus = start_prometheus(stack, work, list(pids))
    subprocess.run([binary, "status", "--wait", "--timeout=2m", *pids], check=True, stdout=subprocess.DEVNULL)
    leader = wait_for(prometheus, "felix_replicated_shards_open > 0")["instance"]
    alert = f'alertname="FelixShardsWithoutQuorum", instance="{leader}"'
    wait_for(prometheus, f"absent(ALERTS{{{alert}}})")
    with contextlib.ExitStack() as stopped:
        for follower in pids.keys() - {leader}:
            os.kill(pids[follower], signal.SIGSTOP)
            stopped.callback(os.kill, pids[follower], signal.SIGCONT)
        wait_for(prometheus, f'ALERTS{{{alert}, alertstate="firing"}}')
    wait_for(prometheus, f"absent(ALERTS{{{alert}}})")
    for panel in json.loads((TUNING / "dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$instance", ".*").replace("$__rate_interval", "5m")
            wait_for(prometheus, query.removesuffix(" > 0"))
    print("alerts: the alert fired and ended, and every query of the dashboard has data")


if __name__ == "__main__":
    with contextlib.ExitStack() as cleanup:
        main(cleanup, sys.argv[1])
