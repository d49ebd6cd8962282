#!/usr/bin/env python3
"""Counts the instructions that a record costs the event loops of three brokers, by step, with callgrind.

Needs valgrind and a release build of `sim`. The counts leave out QUIC, the cipher and the kernel.
Ends with status 1 if a scene exceeds its budget or cannot be counted.
"""

import argparse
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# Instructions a record on x86-64: about a tenth above the count, which leaves room for another compiler.
BUDGETS = {
    "file": 19_800,
    "etcd": 15_500,
    "file-4-cores": 21_000,
    "etcd-4-cores": 16_500,
    "one-record": 102_000,
    "subscribers": 21_600,
    "single": 7_400,
    "single-read": 11_600,
    "group": 85_000,
    "group-backlog": 85_000,
    "job": 7_500,
    "replay": 1_550,
    "get": 12_500,
    "put": 15_500,
}
# The most that a poll may cost behind a backlog, as a multiple of one at the end of the log.
BACKLOG_FACTOR = 1.3
# The functions `step_*` of src/sim/profile, in the order of a record's path.
STEPS = [
    "ingress_forwards",
    "leader_appends",
    "leader_ships",
    "followers_append",
    "followers_answer",
    "leader_commits",
    "ingress_acknowledges",
    "other",
]
SINGLE_STEPS = ["ingress_forwards", "leader_appends", "leader_commits", "ingress_acknowledges", "other"]
GROUP_STEPS = ["group_polls", "group_acks"]
READ_STEPS = ["serves"]
STEP_FUNCTION = re.compile(r"fn=felix_uring_sim::profile::step_(\w+)")


def inclusive_costs(profile: Path) -> Counter[str]:
    """A function's lines of cost are its own instructions and the inclusive ones of its calls."""
    costs: Counter[str] = Counter()
    step = None
    for line in profile.read_text().splitlines():
        if line.startswith("fn="):
            step = STEP_FUNCTION.fullmatch(line)
        elif step and line[:1].isdigit() and " " in line:
            costs[step[1]] += int(line.split()[1])
    return costs


def steps_of(scene: str) -> list[str]:
    if scene.startswith(("group", "job")):
        return GROUP_STEPS
    if scene in ("replay", "get", "put"):
        return READ_STEPS
    return SINGLE_STEPS if scene.startswith("single") else STEPS


def count(sim: Path, scene: str, directory: Path) -> dict[str, float]:
    """The instructions for each record, by step."""
    profile = directory / f"{scene}.callgrind"
    command = [
        "valgrind",
        "--quiet",
        "--tool=callgrind",
        "--toggle-collect=felix_uring_sim::profile::step_*",
        "--compress-strings=no",
        "--compress-pos=no",
        f"--callgrind-out-file={profile}",
        str(sim),
        f"--profile={scene}",
    ]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        sys.exit(f"the scene {scene} fails:\n{ran.stderr}")
    records = json.loads(ran.stdout)["records"]
    costs = inclusive_costs(profile)
    if missing := [step for step in steps_of(scene) if step != "other" and not costs[step]]:
        sys.exit(f"the profile of {scene} has no step {missing[0]}; {sim} must keep its symbols")
    return {step: costs[step] / records for step in steps_of(scene)}


def print_row(title: str, cells: list[str]) -> None:
    print(f"{title:<22}" + "".join(f"{cell:>14}" for cell in cells))


def print_table(counts: dict[str, dict[str, float]]) -> None:
    """Prints scenes that have the same steps."""
    print_row("", list(counts))
    for step in next(iter(counts.values())):
        print_row(step.replace("_", " "), [f"{steps[step]:,.0f}" for steps in counts.values()])
    print_row("sum", [f"{sum(steps.values()):,.0f}" for steps in counts.values()])
    print_row("budget", [f"{BUDGETS[scene]:,}" for scene in counts])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sim", type=Path, help="the simulator, such as target/release/sim")
    parser.add_argument("scenes", nargs="*", default=[], metavar="SCENE", help=f"default: {', '.join(BUDGETS)}")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the profiles there, for callgrind_annotate")
    options = parser.parse_args()
    scenes = options.scenes or list(BUDGETS)
    if unknown := [scene for scene in scenes if scene not in BUDGETS]:
        parser.error(f"there is no scene {unknown[0]}; choose from {', '.join(BUDGETS)}")
    if not shutil.which("valgrind"):
        parser.error("valgrind is not installed")
    if not (options.sim.is_file() and os.access(options.sim, os.X_OK)):
        parser.error(f"'{options.sim}' is not a program; name the simulator, which `cargo programs` builds")
    if options.keep:
        try:
            options.keep.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            parser.error(f"--keep needs a directory: {error}")

    with tempfile.TemporaryDirectory() as temporary, ThreadPoolExecutor(os.cpu_count()) as pool:
        directory = options.keep or Path(temporary)
        counted = pool.map(lambda scene: count(options.sim.resolve(), scene, directory), scenes)
        counts = dict(zip(scenes, counted, strict=True))

    for steps in (STEPS, SINGLE_STEPS, GROUP_STEPS, READ_STEPS):
        if table := {scene: costs for scene, costs in counts.items() if steps_of(scene) == steps}:
            print_table(table)
    if platform.machine() != "x86_64":
        print("BUDGETS NOT CHECKED: they are for x86-64")
        return 0
    exceeded = [scene for scene, costs in counts.items() if sum(costs.values()) > BUDGETS[scene]]
    if {"group", "group-backlog"} <= counts.keys():
        factor = counts["group-backlog"]["group_polls"] / counts["group"]["group_polls"]
        if factor > BACKLOG_FACTOR:
            exceeded.append(f"a poll behind a backlog, which costs {factor:.2f} times one at the end")
    if exceeded:
        print(f"over budget: {', '.join(exceeded)}; compare the steps with those of the commit before")
    return int(bool(exceeded))


if __name__ == "__main__":
    sys.exit(main())
