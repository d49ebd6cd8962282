#!/usr/bin/env python3
"""Measures one build on this machine, and writes the tables and plots of docs/benchmarks.md and the README.

    bench/figures.py target/release/felix-bench DIR [SECTION...]

DIR lies on the disk that is to be measured, and needs 10 GB. The report of each run stays there and is used again, so
an interrupted call goes on where it stopped; empty DIR to measure again. A call takes about 30 minutes of an idle
machine. It needs felix-uring beside felix-bench, and what `peers`, `failover`, `--mtu` and bench/gateway.py need.
"""

import argparse
import itertools
import json
import math
import re
import shlex
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
PAGES = [ROOT / "README.md", ROOT / "docs/benchmarks.md"]
PLOTS = ROOT / "docs/plots"

SINGLES = "--payload-bytes 100 --batch 1 --connections 8 --in-flight 64"
WAITING = "--payload-bytes 100 --batch 1 --connections 500 --in-flight 1"
QUORUM = "--brokers 3 --replicas 3 --ack quorum --catalog etcd"
DEFERRED = " -- --group-deferred-acks"
SHARDS = 256
# The load tool calls a run sustained once every shard has received this many times its limit.
FILLS = 4
RETENTION_BYTES = 128 << 10
SUSTAINED_SECONDS = 8
ROUNDS = 3
# Publishes a second at which the CPUs are mostly idle, so that the latency is not a wait for them.
LIGHT_PUBLISHES = 200


@dataclass(frozen=True)
class Shape:
    name: str
    flags: str
    mtu: int = 1500


SHAPES = [
    Shape("singles, `quorum`", f"{SINGLES} {QUORUM}"),
    Shape("singles, one replica", SINGLES),
    Shape("batches, `quorum`", QUORUM),
    Shape("batches, one replica", ""),
]

# What the recommended set-up is measured with: three replicas at `quorum`.
QUORUM_SHAPES = [
    SHAPES[0],
    Shape("singles from 500 waiting clients, `quorum`", f"{WAITING} {QUORUM}"),
    SHAPES[2],
    Shape("batches at an MTU of 9000, `quorum`", QUORUM, mtu=9000),
]

# The shapes of `felix-bench peers`, by the names of its `--shapes`.
PEER_SHAPES = {
    "keyed-batches": "batches of 64 x 1 KiB, 256 shards",
    "batches": "the same to one shard",
    "keyed-8x64": "singles of 100 B, 512 in flight, 256 shards",
    "8x64": "the same to one shard",
    "keyed-500x1": "singles, 500 clients with one in flight, 256 shards",
    "16x1": "singles, 16 clients with one in flight",
    "1x1": "singles, one client with one in flight",
}
# Its `--systems` beside plain Redis, with the headings of their columns.
PEER_SYSTEMS = {"forwarded": "Forwarded", "direct": "Direct", "redis-tls": "Redis with TLS", "nats": "NATS"}
READ_SHAPES = {
    "replay": "a replay of fresh singles, 256 shards",
    "subscribers-batches": "live subscribers, batches",
    "gets-50x1": "gets of 100 B, 50 clients with one in flight",
    "gets-8x64": "the same, 512 in flight",
    "puts-50x1": "puts of 100 B, 50 clients with one in flight",
    "puts-8x64": "the same, 512 in flight",
}


class Runs:
    """Runs the load tool, and refuses to mix the reports of several builds or machines."""

    def __init__(self, program: Path, directory: Path) -> None:
        self.program = program
        self.directory = directory
        self.host: dict[str, Any] = {}

    def report(self, name: str, arguments: str, mtu: int = 1500) -> Any:
        path = self.directory / (re.sub(r"\W+", "-", name) + ".json")
        if not path.exists():
            print(f"felix-bench {arguments}", file=sys.stderr, flush=True)
            # A run that fails writes a report too, which must not be used.
            partial = path.with_suffix(".partial")
            places = ["--mtu", str(mtu), "--data-dir", str(self.directory / "data"), "--json", str(partial)]
            command, *flags = shlex.split(arguments)
            subprocess.run([str(self.program), command, *places, *flags], check=True)
            partial.rename(path)
        report = json.loads(path.read_text())
        if host := report.get("host"):
            self.host = self.host or host
            if any(host[key] != self.host[key] for key in ("commit", "cpu", "cpus", "kernel")):
                sys.exit(f"{path} is of another build or machine than the other reports: empty {self.directory}")
            if not host["optimised"]:
                sys.exit(f"{path} is of a debug build: use `cargo programs`")
        return report

    def plot(self, name: str) -> str:
        return str(self.directory / f"{name}.svg")

    def publish_plot(self, name: str) -> None:
        shutil.copyfile(self.plot(name), PLOTS / f"{name}.svg")


def table(head: list[str], rows: Iterable[list[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in [head, *rows]]
    lines.insert(1, "|---" * len(head) + "|")
    return "\n".join(lines)


def count(value: float) -> str:
    """Rounds to three digits, which is more than two runs agree on."""
    return f"{float(f'{value:.3g}'):,.0f}"


def millis(micros: float) -> str:
    return f"{micros / 1000:.1f} ms" if micros < 10_000 else f"{micros / 1000:,.0f} ms"


def spread(values: dict[str, float]) -> str:
    return f"{values['median']:.2f} ({values['min']:.2f} to {values['max']:.2f})"


def spread_of(values: Iterable[float]) -> str:
    known = sorted(values)
    return spread({"median": statistics.median(known), "min": known[0], "max": known[-1]})


def short_run(runs: Runs, shape: Shape, shards: int) -> Any:
    flags = f"{shape.flags} --shards {shards} --rounds {ROUNDS} --duration 1s --warmup 500ms"
    return runs.report(f"short {shape.name} {shards}", f"forward {flags}")


def full_run(runs: Runs, shape: Shape) -> Any:
    flags = f"{shape.flags} --shards {SHARDS} --rounds {ROUNDS} --duration 2s --warmup 1s --no-probe"
    return runs.report(f"full {shape.name}", f"forward {flags}", shape.mtu)


def full_rates(runs: Runs, shape: Shape) -> list[float]:
    return [each["records_per_s"] for each in full_run(runs, shape)["rounds"]]


def quorum(runs: Runs) -> str:
    rows = []
    for shape in QUORUM_SHAPES:
        rates = full_rates(runs, shape)
        half = int(float(f"{statistics.median(rates) / 2:.3g}"))
        flags = f"{shape.flags} --shards {SHARDS} --rate {half} --rounds {ROUNDS} --warmup 1s --duration 3s --no-probe"
        rounds = runs.report(f"half {shape.name}", f"forward {flags}", shape.mtu)["rounds"]
        full = f"{count(statistics.median(rates))} ({count(min(rates))} to {count(max(rates))})"
        latencies = [millis(statistics.median(each["latency_us"][key] for each in rounds)) for key in ("p50", "p99")]
        rows.append([shape.name.removesuffix(", `quorum`"), full, count(half), *latencies])
    return table(["Records", "Records a second", "Half of that", "p50 at half", "p99 at half"], rows)


def sustained_run(runs: Runs, shape: Shape, number: int) -> Any:
    """A run at full speed, until the retained data has turned over and for some seconds more."""
    short = short_run(runs, shape, SHARDS)
    records = FILLS * SHARDS * RETENTION_BYTES / short["workload"]["payload_bytes"]
    # Retention and the verifying subscriber slow a run, and some shards fill later than others.
    expected = short["result"]["records_per_s"] / 2
    seconds = math.ceil(1.25 * records / expected) + SUSTAINED_SECONDS
    flags = f"{shape.flags} --shards {SHARDS} --retention {RETENTION_BYTES} --rounds 1 --no-probe"
    name = f"sustained {shape.name} {number}"
    report = runs.report(name, f"forward {flags} --duration {seconds}s")["sustained"]
    if report["rate_ratio"] is None:
        sys.exit(f"{name}: the data did not turn over in {seconds} s; is the machine idle?")
    return report


def sustained(runs: Runs) -> str:
    """Batches are left out: they reach their limit during the warm-up, so there is no rate before the first trim."""
    rows = []
    for shape in (shape for shape in SHAPES if SINGLES in shape.flags):
        rounds = [sustained_run(runs, shape, number) for number in range(ROUNDS)]
        written = statistics.median(report["turned_over"]["device_bytes_per_payload_byte"] for report in rounds)
        rows.append([shape.name, spread_of(report["rate_ratio"] for report in rounds), f"{written:.2f}"])
    return table(["Records", "Share of the rate before the first trim", "Device bytes a payload byte"], rows)


def latency(runs: Runs) -> str:
    rows = []
    for shape in SHAPES:
        rate = LIGHT_PUBLISHES * short_run(runs, shape, SHARDS)["workload"]["batch"]
        flags = f"{shape.flags} --shards {SHARDS} --rate {rate} --rounds {ROUNDS} --warmup 2s --duration 2s --no-probe"
        rounds = runs.report(f"light {shape.name}", f"forward {flags}")["rounds"]
        rows.append([shape.name, millis(statistics.median(each["latency_us"]["p50"] for each in rounds))])
    return table(["Records", f"p50 at {LIGHT_PUBLISHES} publishes a second"], rows)


def cost(runs: Runs) -> str:
    rows = []
    for shape, shards in itertools.product(SHAPES, (1, SHARDS)):
        report = short_run(runs, shape, shards)
        cpu_us = sum(broker["cpu_s_per_million_records"] for broker in report["brokers"])
        ratio = report["limits"]["ratio_spread"]
        rows.append([shape.name, str(shards), f"{cpu_us:.1f} us", spread(ratio)])
    return table(["Records", "Shards", "CPU time a record, all brokers", "Share of the relay's rate"], rows)


def peers_report(runs: Runs) -> Any:
    systems = ",".join([*PEER_SYSTEMS, "redis"])
    arguments = f"--shapes {','.join(PEER_SHAPES)} --systems {systems} --rounds {ROUNDS} --duration 1s --warmup 300ms"
    return runs.report("peers", f"peers {arguments} --plot {runs.plot('peers')}")


def peer_results(runs: Runs) -> dict[str, Any]:
    """The result of each system, by the name of the shape and then of the system."""
    shapes = zip(PEER_SHAPES, peers_report(runs)["shapes"], strict=True)
    return {name: {system["system"]: system for system in shape["systems"]} for name, shape in shapes}


def summary(runs: Runs) -> str:
    results = peer_results(runs)

    def times(shape: str) -> str:
        return f"{results[shape]['forwarded']['ratio_to_redis']['median']:.1f}"

    rate = count(statistics.median(full_rates(runs, QUORUM_SHAPES[0])))
    return (
        f"Three brokers and their load on [a virtual machine of 2 CPUs](#measured) store **{rate} records a second** of 100 B at `quorum`.\n"
        f"With one replica and a sync before each answer, a forwarded publish reaches {times('keyed-batches')} times the rate of Redis Streams with batches,\n"
        f"{times('keyed-8x64')} times with pipelined records, {times('keyed-500x1')} times with 500 clients that each wait for their answer, and {times('1x1')} times with one such client."
    )


def peers(runs: Runs) -> str:
    results = peer_results(runs)
    runs.publish_plot("peers")
    rows = [
        [PEER_SHAPES[name], *(spread(systems[system]["ratio_to_redis"]) for system in PEER_SYSTEMS)]
        for name, systems in results.items()
    ]
    return table(["Rate as a multiple of Redis's", *PEER_SYSTEMS.values()], rows)


def peer_details(runs: Runs) -> str:
    forwarded = (systems["forwarded"]["rounds"] for systems in peer_results(runs).values())
    loads = [statistics.median(each["load_cpus"] for each in rounds) for rounds in forwarded]
    versions = " and ".join(f"{program} {version}" for program, version in peers_report(runs)["versions"].items())
    return (
        f"The peers are {versions}. In the forwarded runs, the load tool takes {min(loads):.0%} to {max(loads):.0%} of one\n"
        "CPU, depending on the shape."
    )


def groups(runs: Runs) -> str:
    command = "peers --shapes group-backlog,group-live --systems direct,redis --rounds 3"
    rows = []
    for title, name, flags in ("the default", "groups", ""), ("`group-deferred-acks`", "groups-deferred", DEFERRED):
        shapes = runs.report(name, command + flags)["shapes"]
        for phase, shape in zip(("behind a backlog", "live"), shapes, strict=True):
            ours, _redis = shape["systems"]
            rate = count(ours["records_per_s"]["median"])
            rows.append([f"{phase}, with {title}", spread(ours["ratio_to_redis"]), rate])
    return table(["Workers", "Rate as a multiple of Redis's", "Records a second"], rows)


def reads(runs: Runs) -> str:
    flags = f"--systems direct,redis-tls,redis --rounds {ROUNDS} --duration 1s --warmup 300ms"
    shapes = runs.report("reads", f"peers --shapes {','.join(READ_SHAPES)} {flags}")["shapes"]
    rows = []
    for title, shape in zip(READ_SHAPES.values(), shapes, strict=True):
        systems = {system["system"]: system for system in shape["systems"]}
        ratios = [spread(systems[name]["ratio_to_redis"]) for name in ("direct", "redis-tls")]
        rows.append([title, *ratios, count(systems["direct"]["records_per_s"]["median"])])
    return table(["Rate as a multiple of Redis's", "Direct", "Redis with TLS", "Direct, a second"], rows)


def gateway(runs: Runs) -> str:
    commit = short_run(runs, SHAPES[0], SHARDS)["host"]["commit"]
    programs = runs.program.parent
    if commit not in subprocess.check_output([programs / "felix-uring", "--version"], text=True):
        sys.exit(f"{programs}/felix-uring is not of commit {commit}: use `cargo programs`")
    path = runs.directory / "gateway.md"
    if not path.exists():
        script = ROOT / "bench/gateway.py"
        path.write_bytes(subprocess.check_output([script, programs, "--data-dir", runs.directory / "data"]))
    return path.read_text().strip()


def replay(runs: Runs) -> str:
    rows = []
    for (name, flags), shards in itertools.product([("singles", SINGLES), ("batches", "")], (1, SHARDS)):
        rounds = "--rounds 7 --duration 1s --warmup 200ms --no-probe"
        command = f"forward {flags} --shards {shards} --replay {rounds} -- --recent-bytes 4MiB"
        report = runs.report(f"replay {name} {shards}", command)["replay"]
        rows.append([name, str(shards), f"{report['replay_mb_per_s']['median']:.1f}", spread(report["publish_ratio"])])
    return table(["Records", "Shards", "Replayed, MB/s", "Share of the publish rate that remains"], rows)


def sweep(runs: Runs) -> str:
    runs.report("sweep", f"sweep --duration 1s --warmup 300ms --plot {runs.plot('sweep')}")
    runs.publish_plot("sweep")
    return "![Latency against throughput](plots/sweep.svg)"


def failover(runs: Runs) -> str:
    report = runs.report("failover", "failover --kills 10")
    others = report["operation_pause_s"]
    kinds = {
        "publishes": [report["publisher_pause_s"]],
        "running subscriptions": [report["subscriber_pause_s"]],
        "the slowest of caches, counters, commits, groups and new subscriptions": list(others.values()),
    }
    rows = [
        [kind, *(f"{max(pause[key] for pause in pauses):.2f} s" for key in ("median", "max"))]
        for kind, pauses in kinds.items()
    ]
    return table(["Pause of", "Median", "Worst"], rows)


def tenants(runs: Runs) -> str:
    report = runs.report("tenants", "tenants --kinds get,read,publish,publish-large,put --rounds 3")
    rows = []
    for row in report["kinds"]:
        name = f"`{row['kind']}`" + (", forwarded" if row["forwarded"] else "")
        rows.append([name, millis(row["p99_alone_us"]["median"]), millis(row["p99_us"]["median"])])
    return table(["The noisy tenant's requests", "The quiet tenant's p99 alone", "Beside them"], rows)


def other_work(runs: Runs) -> str:
    def median(command: str, figure: Callable[[Any], float]) -> float:
        """For a command that has no rounds of its own."""
        name = command.split()[0]
        return statistics.median(figure(runs.report(f"{name} {number}", command)) for number in range(ROUNDS))

    def highest(report: Any, key: str) -> float:
        return float(max(broker[key] for broker in report["brokers"]))

    replicate = f"replicate --behind 256MiB --rounds {ROUNDS}"
    subscribe = f"subscribe --subscribers 10 --rounds {ROUNDS} --duration 1s"
    cache = "cache --duration 2s"
    idle = "idle --duration 5s"
    catch_up = runs.report("replicate", replicate)["mb_per_s"]
    deliveries = runs.report("subscribe", subscribe)["result"]["deliveries_per_s"]
    operations = median(cache, lambda report: report["result"]["operations_per_s"])
    mebibytes = median(idle, lambda report: highest(report, "resident_bytes")) / (1 << 20)
    percent = median(idle, lambda report: highest(report, "cpu_percent"))
    results = {
        replicate: f"the third of three replicas catches up at {count(catch_up)} MB/s",
        cache: f"{count(operations)} forwarded operations/s, with one replica",
        subscribe: f"{count(deliveries)} deliveries/s of 1 KiB, with one replica",
        idle: f"1,000 shards of 3 replicas take {mebibytes:.0f} MiB and {percent:.1f} % of a CPU on each broker",
    }
    return table(["Command", "Result"], ([f"`{command}`", text] for command, text in results.items()))


def machine(runs: Runs) -> str:
    host = short_run(runs, SHAPES[0], SHARDS)["host"]
    hardware = f"{host['cpus']} CPUs ({host['cpu']}), Linux {host['kernel'].split('-')[0]} and {host['file_system']}"
    return f"The figures are of commit {host['commit']}, on {hardware}."


SECTIONS: dict[str, Callable[[Runs], str]] = {
    section.__name__: section
    for section in (
        summary,
        peers,
        peer_details,
        machine,
        quorum,
        cost,
        latency,
        sustained,
        groups,
        reads,
        replay,
        gateway,
        sweep,
        failover,
        tenants,
        other_work,
    )
}


def write_section(name: str, text: str) -> None:
    """Replaces what stands between `<!-- figures: NAME -->` and `<!-- end -->`, in the page that has them."""
    pattern = re.compile(rf"(<!-- figures: {name} -->\n).*?(<!-- end -->)", re.DOTALL)
    for page in PAGES:
        content, found = pattern.subn(lambda match: f"{match[1]}{text}\n{match[2]}", page.read_text())
        if found:
            page.write_text(content)
            return
    sys.exit(f"no page has a place for the section {name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=Path, help="a release build of felix-bench")
    parser.add_argument("directory", type=Path, help="for the brokers' data and the reports")
    parser.add_argument("sections", nargs="*", help=f"some of {', '.join(SECTIONS)} (default: all)")
    args = parser.parse_args()
    if unknown := set(args.sections) - set(SECTIONS):
        parser.error(f"there is no section {', '.join(sorted(unknown))}")
    (args.directory / "data").mkdir(parents=True, exist_ok=True)
    runs = Runs(args.program.resolve(), args.directory.resolve())
    for name in args.sections or SECTIONS:
        try:
            write_section(name, SECTIONS[name](runs))
        except subprocess.CalledProcessError as error:
            sys.exit(f"{name}: the load tool ended with status {error.returncode}; see its output above")


if __name__ == "__main__":
    main()
