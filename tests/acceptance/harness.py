"""What all acceptance tests use: waiting, required tools, and views of processes, metrics and catalog files."""

import contextlib
import os
import select
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Sized
from pathlib import Path
from typing import IO, Any, TypeVar

import felix
import pytest

ROOT = Path(__file__).resolve().parents[2]
SCOPE = ("t1", "default")
# Only a failing test waits this long.
PATIENCE_S = 300
DEBIAN_PACKAGES = {
    "etcd": "etcd-server",
    "etcdctl": "etcd-client",
    "go": "golang-go",
    "ip": "iproute2",
    "java": "default-jdk-headless",
    "node": "nodejs",
}
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))

Process = subprocess.Popen[Any]
# A table of a catalog file: its title and its keys.
Table = tuple[str, dict[str, Any]]
Result = TypeVar("Result")


def require(is_there: object, remedy: str) -> None:
    """Skips the test if something is missing. CI must have everything, so there the test fails."""
    __tracebackhide__ = True
    if is_there:
        return
    if os.environ.get("CI"):
        pytest.fail(remedy, pytrace=False)
    pytest.skip(remedy)


def require_programs(*names: str) -> None:
    __tracebackhide__ = True
    for name in names:
        package = DEBIAN_PACKAGES.get(name, name)
        require(shutil.which(name, path=PATH), f"{name} is not on the PATH: run `apt-get install {package}`")


def until(holds: Callable[[], Result], what: str, patience_s: float = PATIENCE_S) -> Result:
    """Returns the first true result. The pauses grow, because many conditions start a process each time."""
    began = time.monotonic()
    while not (result := holds()):
        waited_s = time.monotonic() - began
        assert waited_s < patience_s, f"timed out: {what}"
        time.sleep(min(0.02 + waited_s / 4, 0.5))
    return result


def patiently(call: Callable[..., Result], *arguments: object, **options: object) -> Result:
    """Repeats a call of the published client while a shard has no leader, as an application would."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return call(*arguments, **options)
        except felix.FelixError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def assert_same(found: Sized, expected: Sized) -> None:
    """For megabytes, of which pytest would take hours to compute the difference."""
    is_same = found == expected
    assert is_same, f"what was found, of length {len(found)}, is not what was expected, of length {len(expected)}"


def is_readable(file: IO[bytes] | int, timeout_s: float = PATIENCE_S) -> bool:
    poll = select.poll()
    poll.register(file, select.POLLIN)
    return bool(poll.poll(1000 * timeout_s))


def next_line(process: Process) -> str:
    """The process needs `bufsize=0`, or a line could wait in the buffer."""
    assert process.stdout and is_readable(process.stdout), "the program hangs"
    line: str = process.stdout.readline().decode()
    assert line, "the program has ended"
    return line.strip()


def publish_keyed(stream: str) -> str:
    """The command that publishes each line of its input with the whole line as its key."""
    require_programs("jq")
    return f"jq -Rc '{{key: ., payload: .}}' | felix-uring publish {stream} --from-json"


def parse_metrics(page: str, prefix: str) -> dict[str, float]:
    """Each metric without its prefix, summed over its labels. One that the page lacks reads as 0."""
    sums: dict[str, float] = defaultdict(float)
    for line in page.splitlines():
        if line and not line.startswith("#"):
            name, value = line.rsplit(" ", 1)
            sums[name.split("{")[0].removeprefix(prefix)] += float(value)
    return sums


def memory_mib(pid: int, field: str) -> float:
    """A field of the process's status, such as `RssAnon` or `VmHWM`."""
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def children_of(pid: int | str) -> list[int]:
    children: list[int] = []
    # The process, or one of its threads, may end meanwhile.
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                children += map(int, (task / "children").read_text().split())
    return children


def kill_tree(pid: int) -> None:
    children = children_of(pid)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    for child in children:
        kill_tree(child)


def flags_of(settings: dict[str, Any]) -> list[str]:
    return [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]


def table(title: str, name: str, **keys: object) -> Table:
    """The table of a stream, a cache or an assignment."""
    return title, {"tenant": SCOPE[0], "namespace": SCOPE[1], "name": name, **keys}
