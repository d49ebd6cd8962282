#!/usr/bin/env python3
"""Lists the `pub` items that no other crate of the repository uses, and fails if there is one.

The compiler reports dead code only among the items that a crate keeps to itself. So an item without another user must be
`pub(crate)`, and the step `lint` then says whether it is used at all. The documented library is exempt. Items are matched
by name, so one with a common name, such as `new`, passes as used.
"""

import re
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LIBRARY = re.compile(r"(?:src/\w+|(?:bench|storage-uring|shard-executor)/src)/(?!main\.rs|tests/)")
# The sources of what `felix_uring` exports. Their items with `#[doc(hidden)]` are internal.
DOCUMENTED = re.compile(
    r"src/protocol/(wire/|permission/|ids|limits|units|version|host_port|tls_refusal)|src/server/tls/"
    r"|src/catalog/(auth/|(draft|fault|floor|jwks|model|parse|placement|routes|section|transition|watch)\.rs)"
)
ITEM = re.compile(
    r"^(?P<attributes>(?: *#\[.*\n)*) *pub (?:const |unsafe |async )*"
    r"(?P<kind>fn|const|static|struct|enum|trait|type) (?P<name>\w+)",
    re.MULTILINE,
)
COMMENT = re.compile(r"^ *//.*", re.MULTILINE)
EXPORT = re.compile(r"^ *pub use [^;]*;", re.MULTILINE)


def crate_of(path: str) -> str:
    """The folder of a library, or an empty text for the programs and the integration tests."""
    library = LIBRARY.match(path)
    return library[0] if library else ""


def unused_items(sources: dict[str, str]) -> Iterator[str]:
    words: dict[str, Counter[str]] = defaultdict(Counter)
    for path, text in sources.items():
        crate = crate_of(path)
        words[crate].update(re.findall(r"\w+", EXPORT.sub("", text) if crate else text))
    for path, text in sources.items():
        crate = crate_of(path)
        for item in ITEM.finditer(text if crate else ""):
            name = item["name"]
            is_documented = DOCUMENTED.match(path) and "doc(hidden)" not in item["attributes"]
            is_used = any(name in counts for other, counts in words.items() if other != crate)
            # Another crate can use a type without naming it, as the result of a function.
            is_in_signature = item["kind"] not in ("fn", "const", "static") and words[crate][name] > 1
            if not (is_documented or is_used or is_in_signature):
                line = text.count("\n", 0, item.start("name")) + 1
                yield f"{path}:{line}: no other crate uses `{name}`; make it pub(crate), or delete it"


def main() -> int:
    paths = subprocess.check_output(["git", "ls-files", "*.rs", ":!tests/acceptance"], cwd=ROOT, text=True).split()
    unused = list(unused_items({path: COMMENT.sub("", (ROOT / path).read_text()) for path in paths}))
    print(*unused, f"{len(unused)} items are pub without a user", sep="\n")
    return int(bool(unused))


if __name__ == "__main__":
    sys.exit(main())
