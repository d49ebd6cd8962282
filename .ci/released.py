#!/usr/bin/env python3
"""Compiles the tests, examples, programs and load tool of released commits against today's libraries.

Usage: released.py [COMMIT...]    (default: all of .ci/released-commits)

Each commit is unpacked below the target directory. There its packages get new manifests, in which today's libraries
take the place of their own. All commits form one workspace, so that those libraries are checked only once.
"""

import json
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
INNER = {f"felix-uring-{name}" for name in ("broker", "protocol", "engine", "sim", "server", "client", "cli")}
LIBRARIES = {"felix-uring", "shard-executor", "storage-uring", *INNER}
# Code that runs on a core has to use the executor's own glommio.
FOLLOWS_TODAY = "glommio"
SECTIONS = {None: "dependencies", "dev": "dev-dependencies", "build": "build-dependencies"}

Table = dict[str, Any]


def metadata(workspace: Path) -> Table:
    command = ["cargo", "metadata", "--format-version=1", "--no-deps"]
    found: Table = json.loads(subprocess.check_output(command, cwd=workspace))
    return found


def toml(value: object) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{json.dumps(key)} = {toml(it)}" for key, it in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(toml, value)) + "]"
    return json.dumps(value)


def key_of(dependency: Table) -> str:
    return str(dependency["rename"] or dependency["name"])


def requirement(dependency: Table) -> Table:
    return {
        "package": dependency["name"],
        "version": dependency["req"],
        "features": dependency["features"],
        "default-features": dependency["uses_default_features"],
    }


def manifest(commit: str, package: Table, today: list[Table]) -> Table:
    """The manifest of a released package, with all its features on."""
    replaced = {it["name"]: {"path": str(Path(it["manifest_path"]).parent)} for it in today if it["name"] in LIBRARIES}
    executor = next(it for it in today if it["name"] == "shard-executor")
    replaced[FOLLOWS_TODAY] = next(requirement(it) for it in executor["dependencies"] if key_of(it) == FOLLOWS_TODAY)
    name = package["name"]
    automatic = dict.fromkeys(["autolib", "autobins", "autotests", "autoexamples", "autobenches"], False)
    tables: Table = {
        "package": {"name": f"{name}-{commit}", "version": package["version"], "edition": package["edition"]},
        "features": {feature: [] for feature in package["features"]} | {"default": []},
        "dependencies": {name: replaced[name]} if name in LIBRARIES else {},
    }
    tables["package"] |= automatic
    tables["features"]["default"] = [feature for feature in package["features"] if feature != "default"]
    for dependency in package["dependencies"]:
        key = key_of(dependency)
        tables.setdefault(SECTIONS[dependency["kind"]], {})[key] = replaced.get(key) or requirement(dependency)
    if "felix-uring-server" in tables["dependencies"]:
        tables["dependencies"]["felix-uring-cli"] = replaced["felix-uring-cli"]
    for target in package["targets"]:
        kind, entry = target["kind"][0], {"name": target["name"], "path": target["src_path"]}
        if kind in ("bin", "test", "example", "bench"):
            tables.setdefault(kind, []).append(entry)
        elif kind == "lib" and name not in LIBRARIES:
            tables["lib"] = entry
    return tables


def write_manifest(path: Path, tables: Table) -> None:
    path.write_text("".join(f"{key} = {toml(value)}\n" for key, value in tables.items()))


def unpack(commit: str, tree: Path, today: list[Table]) -> list[Path]:
    """Returns the directories of the commit's packages."""
    tree.mkdir(parents=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=tree, check=True)
    # The programs of 0.3.0 name `felix_uring::cli` by its place in an internal package, which it has left.
    for source in tree.rglob("*.rs"):
        if "felix_uring_server::cli" in (text := source.read_text()):
            source.write_text(text.replace("felix_uring_server::cli", "felix_uring_cli"))
    # A package that is nothing but a library is replaced whole, and Cargo refuses a manifest without targets.
    packages = [it for it in metadata(tree)["packages"] if any(target["kind"] != ["lib"] for target in it["targets"])]
    for package in packages:
        write_manifest(Path(package["manifest_path"]), manifest(commit, package, today))
    return [Path(package["manifest_path"]).parent for package in packages]


def compiles(tree: Path, target: Path) -> bool:
    command = ["cargo", "check", "--workspace", "--all-targets", "--keep-going", "--message-format=short"]
    return subprocess.run([*command, f"--target-dir={target}"], cwd=tree, check=False).returncode == 0


def main() -> None:
    lines = (ROOT / ".ci/released-commits").read_text().splitlines()
    commits = sys.argv[1:] or [line.split()[0] for line in lines if line and not line.startswith("#")]
    today = metadata(ROOT)
    target = Path(today["target_directory"]).resolve()
    workspace = target / "released"
    shutil.rmtree(workspace, ignore_errors=True)
    members = [
        str(directory.relative_to(workspace))
        for commit in commits
        for directory in unpack(commit, workspace / commit, today["packages"])
    ]
    # With the same profile, dependencies that are already compiled are used again.
    profile = {"dev": tomllib.loads((ROOT / "Cargo.toml").read_text())["profile"]["dev"]}
    write_manifest(workspace / "Cargo.toml", {"workspace": {"members": members, "resolver": "2"}, "profile": profile})
    shutil.copy(ROOT / "Cargo.lock", workspace)
    if not compiles(workspace, target):
        sys.exit("today's crates break released code; the paths above name its commit")
    print(f"the code of {', '.join(commits)} compiles")


if __name__ == "__main__":
    main()
