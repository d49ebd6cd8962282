"""Reads the cases and compiles all of them into one copy of the sources.

A case is `case NAME`, `invariants ...`, optionally `seed N` and `sim ARGUMENTS` or
`test PACKAGE FILTER` for unit tests, and one or more changes:
`file PATH`, then between `<<<` and `===` a text that occurs in the file exactly once, and between
`===` and `>>>` its replacement. A change must lie in a function body. In the copy that function has one body
for each case that changes it, and the environment variable MUTATION chooses among them at run time.
It may name several, with commas, to search for rare failures together.
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

# Relies on rustfmt: a body ends with a brace at the indentation of its `fn`.
FUNCTION = re.compile(
    r"^(?P<indent> *)(?:pub\S* |pub\(in \S+ )?(?P<const>const )?(?:async )?fn (?P<name>\w+)"
    r"(?:[^{;]|[{;] )*\{(?P<body>\n.*?)^(?P=indent)\}$",
    re.MULTILINE | re.DOTALL,
)


@dataclass
class Case:
    name: str
    invariants: list[str] = field(default_factory=list)
    test: list[str] = field(default_factory=list)
    sim: list[str] = field(default_factory=list)
    seed: int | None = None
    changes: list[tuple[str, str, str]] = field(default_factory=list)


def read_cases(text: str) -> list[Case]:
    cases: list[Case] = []
    lines, file = iter(text.splitlines()), ""
    for line in lines:
        word, _, rest = line.partition(" ")
        if word == "case":
            cases.append(Case(rest))
        elif word in ("invariants", "test", "sim"):
            setattr(cases[-1], word, rest.split())
        elif word == "seed":
            cases[-1].seed = int(rest)
        elif word == "file":
            file = rest
        elif word == "<<<":
            old = "\n".join(takewhile(lambda part: part != "===", lines))
            new = "\n".join(takewhile(lambda part: part != ">>>", lines))
            cases[-1].changes.append((file, old, new))
    return cases


def mutated_bodies(case: Case, sources: dict[str, str]) -> dict[tuple[str, int], str]:
    """The bodies that a case changes, by file and position of the function."""
    mutated: dict[str, str] = {}
    for file, old, new in case.changes:
        source = mutated.get(file, sources.get(file, ""))
        if source.count(old) != 1:
            raise ValueError(f"the text occurs {source.count(old)} times in {file}")
        mutated[file] = source.replace(old, new)
    bodies = {}
    for file, source in mutated.items():
        if FUNCTION.sub(signature, source) != FUNCTION.sub(signature, sources[file]):
            raise ValueError(f"a change in {file} lies outside a function body")
        for before, after in zip(FUNCTION.finditer(sources[file]), FUNCTION.finditer(source), strict=True):
            if before["body"] != after["body"]:
                bodies[file, before.start()] = after["body"]
    return bodies


def signature(function: re.Match[str]) -> str:
    return function.string[function.start() : function.start("body")]


def switch(function: re.Match[str], bodies: dict[str, str]) -> str:
    def arm(body: str) -> str:
        # Two copies of a closure have two types.
        is_opaque = "-> impl Iterator" in signature(function)
        return f"Box::new({{{body}}}) as Box<dyn Iterator<Item = _>>," if is_opaque else f"{{{body}}}"

    names = ", ".join(f'"{name}"' for name in bodies)
    arms = "".join(f"Some({at}) => {arm(body)} " for at, body in enumerate(bodies.values()))
    return (
        " static CASE: std::sync::LazyLock<Option<usize>> = std::sync::LazyLock::new(|| {"
        ' let chosen = std::env::var("MUTATION").ok()?;'
        f" [{names}].iter().position(|name| chosen.split(',').any(|it| it == *name)) }});"
        f" match *CASE {{ {arms}_ => {arm(function['body'])} }} "
    )


def drop_const(sources: dict[str, str], file: str, name: str) -> None:
    """A function that reads the environment is not const, and neither are its callers."""
    sources[file] = re.sub(rf"const (fn {name}\b)", r"\1", sources[file])
    call = re.compile(rf"\b{name}\(")
    for other in [other for other, source in sources.items() if call.search(source)]:
        for function in FUNCTION.finditer(sources[other]):
            if function["const"] and call.search(function["body"]):
                drop_const(sources, other, function["name"])


def patch(sources: dict[str, str], cases: list[Case]) -> dict[str, str]:
    """Puts the cases into `sources`. Returns those that do not apply, with the reason."""
    variants: dict[tuple[str, int], dict[str, str]] = defaultdict(dict)
    rejected, constant = {}, []
    for case in cases:
        try:
            for place, body in mutated_bodies(case, sources).items():
                variants[place][case.name] = body
        except ValueError as error:
            rejected[case.name] = str(error)
    for (file, start), bodies in sorted(variants.items(), reverse=True):
        source = sources[file]
        function = FUNCTION.match(source, start)
        assert function
        begin, end = function.span("body")
        sources[file] = source[:begin] + switch(function, bodies) + source[end:]
        if function["const"]:
            constant.append((file, function["name"]))
    for file, name in constant:
        drop_const(sources, file, name)
    return rejected


def write_tree(tree: Path, files: dict[str, bytes]) -> None:
    """Makes `tree` hold `files`. Unchanged files keep their times, so that builds are incremental."""
    for path in list(tree.rglob("*")):
        if path.is_file() and str(path.relative_to(tree)) not in files:
            path.unlink()
    for name, content in files.items():
        path = tree / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
