#!/usr/bin/env python3
"""Prints the licences of the crates that are linked into felix-uring and felix-bench on this host.

Build scripts, procedural macros and the dependencies of tests are not linked, and are left out.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.rs$)", re.IGNORECASE)
HEAD = """\
felix-uring and felix-bench contain the crates below, unmodified, and the Rust standard library (MIT OR Apache-2.0).
The numbers after a crate name the texts in the second half of this file.
"""
MIT = """\
Permission is hereby granted, free of charge, to any person obtaining a copy of this software and associated
documentation files (the "Software"), to deal in the Software without restriction, including without limitation the
rights to use, copy, modify, merge, publish, distribute, sublicense, and/or sell copies of the Software, and to permit
persons to whom the Software is furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all copies or substantial portions of the
Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR IMPLIED, INCLUDING BUT NOT LIMITED TO THE
WARRANTIES OF MERCHANTABILITY, FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL THE AUTHORS OR
COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER LIABILITY, WHETHER IN AN ACTION OF CONTRACT, TORT OR
OTHERWISE, ARISING FROM, OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS IN THE SOFTWARE."""

Package = dict[str, Any]


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, encoding="utf-8")


def linked() -> list[Package]:
    # The graph of `cargo metadata` also has optional dependencies that no feature of this build enables.
    tree = cargo("tree", "--workspace", "--edges=normal,no-proc-macro", "--prefix=none")
    names = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = cargo("metadata", "--format-version=1", f"--filter-platform={host()}")
    packages = json.loads(metadata)["packages"]
    return [it for it in packages if it["source"] and (it["name"], f"v{it['version']}") in names]


def host() -> str:
    version = subprocess.check_output(["rustc", "-vV"], cwd=ROOT, encoding="utf-8")
    return version.split("host: ")[1].split()[0]


def texts(package: Package) -> dict[str, str]:
    """The crate's licence files by name. For a crate without one, the standard text of a licence that it offers."""
    directory = Path(package["manifest_path"]).parent
    files = sorted(path for path in directory.rglob("*") if path.is_file() and LICENCE_FILE.match(path.name))
    found = {str(path.relative_to(directory)): path.read_text("utf-8", "replace").strip() for path in files}
    if any("/" not in name for name in found):
        return found
    offered = re.split(" OR |/", package["license"] or "")
    if "Apache-2.0" in offered:
        return {"standard text of Apache-2.0": (ROOT / "LICENSE").read_text("utf-8").strip(), **found}
    if "MIT" in offered:
        return {"standard text of MIT": f"Copyright (c) the authors of {package['name']}\n\n{MIT}", **found}
    sys.exit(f"licences.py: {package['name']} has no licence file, and no text of {package['license']} is known")


def main() -> None:
    numbers: dict[str, int] = {}
    lines = [HEAD]
    for package in linked():
        lines += [f"Crate: {package['name']}-{package['version']}", f"Licence: {package['license'] or 'see the texts'}"]
        if package["authors"]:
            lines.append(f"Authors: {', '.join(package['authors'])}")
        if package["repository"]:
            lines.append(f"Source: {package['repository']}")
        for name, text in texts(package).items():
            lines.append(f"Text {numbers.setdefault(text, len(numbers) + 1)}: {name}")
        lines.append("")
    for text, number in numbers.items():
        lines.append(f"{f' Text {number} ':=^80}\n\n{text}\n")
    sys.stdout.buffer.write("\n".join(lines).encode())


if __name__ == "__main__":
    main()
