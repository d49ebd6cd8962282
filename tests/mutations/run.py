"""Breaks the code one case at a time and expects the simulator, or the test a case names, to notice.

A case is caught by the first seed that fails under an invariant it names, or by its test; either must pass
without the mutation. All cases share one build of the simulator and one of the unit tests, kept in MUTATION_DIR
(default target/mutations). Replay one with
`MUTATION=NAME target/mutations/sim --no-kept --start SEED --seeds 1 --trace`.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

from patch import Case, patch, read_cases, write_tree

ROOT = Path(__file__).resolve().parents[2]
CASES = ROOT / "tests/mutations/cases"
WORK = Path(os.environ.get("MUTATION_DIR", ROOT / "target/mutations")).resolve()
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", WORK / "target")).resolve()
TIMEOUT = ["timeout", "600"]
OPT_LEVEL = os.environ.get("CARGO_PROFILE_DEV_OPT_LEVEL", "1")
# Its tests that run the event loop are a program of their own.
SIMULATOR = "felix-uring-sim"


def start(command: list[str], mutation: str = "") -> subprocess.Popen[str]:
    env = os.environ | {"MUTATION": mutation, "CARGO_TARGET_DIR": str(TARGET)}
    return subprocess.Popen(
        command, cwd=WORK / "tree", env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )


@cache
def run_unmutated(*command: str) -> str:
    """Returns the output of a command. If it fails without any mutation, no case can be judged."""
    process = start(list(command))
    output = process.communicate()[0]
    if process.returncode != 0:
        sys.exit(f"{output}\n{' '.join(command)} fails in {WORK / 'tree'} with no case chosen")
    return output


def cargo(*arguments: str) -> str:
    """All builds have one profile, so that they share dependencies and are incremental."""
    return run_unmutated("cargo", *arguments, "--profile=dev", f"--config=profile.dev.opt-level={OPT_LEVEL}")


def build_tests(packages: set[str]) -> dict[str, str]:
    """Builds the unit tests of the packages together. Returns the program of each."""
    arguments = ["--lib", "--test=suite", "--no-run", "--no-default-features"]
    arguments.append("--message-format=json-render-diagnostics")
    for package in sorted(packages):
        arguments += [f"--package={package}", f"--config=profile.dev.package.{package}.opt-level=0"]
    messages = [json.loads(line) for line in cargo("test", *arguments).splitlines() if line.startswith("{")]
    programs = {it["target"]["name"].replace("_", "-"): it["executable"] for it in messages if it.get("executable")}
    return programs | {SIMULATOR: programs["suite"]}


def copy_tree(cases: list[Case]) -> dict[str, str]:
    listed = subprocess.check_output(["git", "ls-files", "-zco", "--exclude-standard"], cwd=ROOT, text=True)
    files = {name: (ROOT / name).read_bytes() for name in listed.split("\0") if (ROOT / name).is_file()}
    sources = {name: content.decode() for name, content in files.items() if name.endswith(".rs")}
    rejected = patch(sources, cases)
    write_tree(WORK / "tree", files | {name: source.encode() for name, source in sources.items()})
    return rejected


def simulate(arguments: Sequence[str], first: int, count: int, mutation: str = "") -> subprocess.Popen[str]:
    seeds = ["--no-kept", f"--start={first}", f"--seeds={count}"]
    return start([*TIMEOUT, str(WORK / "sim"), *seeds, *arguments], mutation)


@cache
def passes(seed: int, *arguments: str) -> bool:
    process = simulate(arguments, seed, 1)
    process.communicate()
    return process.returncode == 0


def run_seeds(case: Case, options: argparse.Namespace) -> str:
    others: Counter[str] = Counter()
    hint = [] if case.seed is None else [(case.seed, 1)]
    for first, count in [*hint, (options.start, options.seeds)]:
        with simulate(case.sim, first, count, case.name) as process:
            assert process.stdout
            label = ""
            for line in process.stdout:
                if line.startswith("FAILED "):
                    label = line.removeprefix("FAILED ").partition(":")[0]
                    if options.show:
                        print(f"  {case.name}: {line[:240].rstrip()}")
                replay = re.search(r"replay: sim --no-kept --start (\d+)", line)
                if not replay:
                    continue
                if label in case.invariants and not passes(int(replay[1]), *case.sim):
                    label += " (also without the mutation)"
                if label in case.invariants:
                    process.terminate()
                    case.seed = int(replay[1])
                    return f"caught by {label} at seed {case.seed}"
                others[label] += 1
                if others.total() >= options.failures:
                    process.terminate()
                    break
    if others:
        return f"NOTICED ONLY BY {dict(others)}, not by {' '.join(case.invariants)}"
    if process.returncode not in (0, 1):
        return f"HUNG OR CRASHED (exit code {process.returncode})"
    return f"SURVIVED {options.seeds} seeds"


def run_test(case: Case, programs: dict[str, str]) -> str:
    package, name = case.test
    command = [*TIMEOUT, programs[package], name]
    run_unmutated(*command)
    output = start(command, case.name).communicate()[0]
    failed = re.findall(r"^test (\S+) +\.\.\. FAILED$", output, re.MULTILINE)
    return f"caught by {failed[0]}" if failed else f"SURVIVED {' '.join(case.test)}"


def write_seeds(cases: list[Case]) -> None:
    text = CASES.read_text()
    for case in cases:
        if case.seed is not None:
            head = rf"(?m)^(case {re.escape(case.name)}\ninvariants .*\n)(seed .*\n)?"
            text = re.sub(head, rf"\1seed {case.seed}\n", text)
    CASES.write_text(text)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add, env = parser.add_argument, os.environ.get
    add("names", nargs="*", metavar="NAME", help="cases to run (default: all)")
    add("--only", choices=["sim", "test"], help="only the cases for the simulator, or those that name a test")
    add("--start", type=int, default=0, help="first seed of a search")
    add("--seeds", type=int, default=env("SEEDS", "3000"), help="seeds a search may take")
    add("--failures", type=int, default=env("FAILURES", "25"), help="other failures that end a search")
    add("--jobs", type=int, default=os.cpu_count(), help="cases run at once")
    add("--show", action="store_true", default=bool(env("SHOW")), help="print each failure")
    add("--write-seeds", action="store_true", help="store the seeds found, to be tried first next time")
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    every = read_cases(CASES.read_text())
    if repeated := [name for name, count in Counter(case.name for case in every).items() if count > 1]:
        sys.exit(f"more than one case is named {', '.join(repeated)}")
    if unknown := set(options.names) - {case.name for case in every}:
        sys.exit(f"there is no case {', '.join(sorted(unknown))}")
    cases = [case for case in every if not options.names or case.name in options.names]
    cases = [case for case in cases if options.only in (None, "test" if case.test else "sim")]
    rejected = copy_tree(every)
    if not all(case.test for case in cases):
        cargo("build", f"--package={SIMULATOR}")
        shutil.copy(TARGET / "debug/sim", WORK / "sim")
    has_tests = any(case.test for case in cases)
    programs = build_tests({case.test[0] for case in every if case.test}) if has_tests else {}

    def is_caught(case: Case) -> bool:
        if case.name in rejected:
            verdict = f"DOES NOT APPLY: {rejected[case.name]}"
        else:
            verdict = run_test(case, programs) if case.test else run_seeds(case, options)
        print(f"{case.name}: {verdict}", flush=True)
        return verdict.startswith("caught")

    with ThreadPoolExecutor(options.jobs) as pool:
        missed = [case.name for case, caught in zip(cases, pool.map(is_caught, cases), strict=True) if not caught]
    if options.write_seeds:
        write_seeds(cases)
    print(f"caught {len(cases) - len(missed)}, missed {len(missed)}", *missed)
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
