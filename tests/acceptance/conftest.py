"""The options of the acceptance tests, their order, and the fixture `cluster`, which owns all processes and files.

    pip install -r tests/acceptance/requirements.txt
    pytest tests/acceptance -n 6

`pytest tests/acceptance --help` lists the options, and pytest.toml the markers.
"""

import inspect
import os
import threading
from collections import Counter
from pathlib import Path

import pytest

pytest.register_assert_rewrite("brokers", "clusters", "gateways", "harness", "numbered_records")

from clusters import Cluster
from harness import PATIENCE_S, ROOT, require, require_programs
from hosts import run_isolated

TIMEOUT_S = 3 * PATIENCE_S
# The cluster that a test has left for the next one, and their group.
KEPT_CLUSTER = pytest.StashKey[Cluster | None]()
KEPT_FOR = pytest.StashKey[str]()
NEXT_ITEM = pytest.StashKey[pytest.Item | None]()
HAS_FAILED = pytest.StashKey[bool]()


def seconds_of(text):
    """A number of seconds, or of minutes or hours with `m` or `h`."""
    return int(text.rstrip("smh")) * {"m": 60, "h": 3600}.get(text[-1:], 1)


def absolute_path(text):
    return Path(text).resolve()


# Each test names its own default, which suits CI.
SIZES = {
    "jobs": (int, "jobs of test_gateway_faults, test_operated_queue, test_work_queue and test_workers"),
    "shards": (int, "shards of test_workers"),
    "job_seconds": (float, "the length of a job of test_workers"),
    "max_pause": (float, "the seconds that a publish of test_gateway_faults may take; needs an idle host"),
    "duration": (seconds_of, "the length of test_service, test_subscriber and test_long_run, as 30s, 10m or 1h"),
    "rate": (int, "requests a second of test_service, and records a second of test_long_run"),
    "max_subscriptions": (int, "that limit in test_service; an hour at --rate 15 goes with 1400"),
    "stops": (int, "stops of brokers in test_stops"),
    "burst": (int, "publishes that test_stops sends at once"),
    "pause": (float, "the longest pause between the bursts of test_stops, in seconds"),
    "count": (int, "how often test_churn opens and closes each thing"),
    "lines": (int, "lines that test_shell publishes over a killed leader"),
    "examples": (int, "examples that schemathesis generates for each operation in test_gateway"),
}


def pytest_addoption(parser):
    paths = parser.getgroup("paths", "programs under test")

    def add_path(flag, default, text):
        paths.addoption(flag, type=absolute_path, default=default, metavar="DIR", help=text)

    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "felix-uring")
    published = os.environ.get("PUBLISHED", cache / "published")
    add_path("--programs", ROOT / "target/release", "holds felix-uring and felix-bench (default: target/release)")
    add_path("--released", None, "holds the felix-uring of the last release")
    add_path("--issuer", ROOT / "target/issuer", "the npm prefix that has oidc-provider (default: target/issuer)")
    add_path("--published", published, "holds the builds of the published Rust client and felixctl")
    add_path("--out", ROOT / "target", "gets long-run.json and long-run.svg (default: target)")

    sizes = parser.getgroup("sizes", "sizes for longer runs, which then have no time limit")
    for name, (kind, text) in SIZES.items():
        sizes.addoption(f"--{name.replace('_', '-')}", type=kind, help=text)
    sizes.addoption("--defaults", action="store_true", default=None, help="test_gateway_limits lowers no limit")


def sizes_of(config):
    given = {name: config.getoption(name) for name in (*SIZES, "defaults")}
    return {name: value for name, value in given.items() if value is not None}


def set_up_of(item):
    """The function that starts the cluster which this test shares, or None."""
    marker = item.get_closest_marker("shares_cluster")
    return marker and marker.kwargs["set_up"]


def group_of(item):
    """The tests of a group run one after another, in one worker."""
    set_up = set_up_of(item)
    return f"{item.path.stem}.{set_up.__name__}" if set_up else item.nodeid


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    seconds = Counter()
    for item in items:
        estimate = item.get_closest_marker("takes")
        seconds[group_of(item)] += estimate.args[0] if estimate else 1
        if set_up_of(item):
            item.add_marker(pytest.mark.xdist_group(group_of(item)))
        item.add_marker(pytest.mark.timeout(0 if sizes_of(config) else TIMEOUT_S))
    items.sort(key=lambda item: (-seconds[group_of(item)], group_of(item)))


def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        require_programs(*marker.args)


def pytest_pyfunc_call(pyfuncitem):
    if not pyfuncitem.get_closest_marker("isolated"):
        return None
    fixtures = pyfuncitem.funcargs
    arguments = {name: fixtures[name] for name in inspect.signature(pyfuncitem.function).parameters}
    run_isolated(fixtures["cluster"], pyfuncitem.function, arguments)
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        item.stash[HAS_FAILED] = True
        if cluster := (item.funcargs or {}).get("cluster"):
            report.sections.extend(cluster.log_tails())
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item, nextitem):
    item.stash[NEXT_ITEM] = nextitem


def pytest_sessionfinish(session):
    # Only a run that ends early leaves one.
    if cluster := take_kept_cluster(session):
        cluster.close(in_order=False)


def take_kept_cluster(session):
    cluster = session.stash.get(KEPT_CLUSTER, None)
    session.stash[KEPT_CLUSTER] = None
    return cluster


@pytest.fixture(autouse=True)
def cluster(request, programs):
    """A directory and addresses for one cluster, which the test starts with `up` or `serve`.

    With the marker `shares_cluster` it runs already. A test that fails does not pass its cluster on, so its damage
    cannot fail the next test.
    """
    item = request.node
    cluster = take_kept_cluster(request.session)
    # The test for which the cluster was kept may have been skipped.
    if cluster and request.session.stash[KEPT_FOR] != group_of(item):
        cluster.close(in_order=False)
        cluster = None
    if not cluster:
        cluster = Cluster(programs)
        cluster.run_set_up(set_up_of(item))

    # The time limit cannot interrupt a call into the published client. The loss of its brokers ends that call.
    (limit_s,) = item.get_closest_marker("timeout").args
    watchdog = threading.Timer(limit_s + 1, cluster.kill_processes)
    watchdog.daemon = True
    if limit_s:
        watchdog.start()
    yield cluster
    watchdog.cancel()

    # A test that was interrupted has no next item.
    has_passed = NEXT_ITEM in item.stash and HAS_FAILED not in item.stash
    next_item = item.stash.get(NEXT_ITEM, None)
    if has_passed and next_item and group_of(next_item) == group_of(item):
        cluster.end_test()
        request.session.stash[KEPT_FOR] = group_of(item)
        request.session.stash[KEPT_CLUSTER] = cluster
    else:
        cluster.close(in_order=has_passed)


@pytest.fixture(scope="session")
def sizes(pytestconfig):
    """The sizes that the command line gives, by the names of SIZES."""
    return sizes_of(pytestconfig)


@pytest.fixture(scope="session")
def programs(pytestconfig):
    directory = pytestconfig.getoption("programs")
    require((directory / "felix-uring").exists(), f"{directory} has no felix-uring: run `cargo programs`")
    return directory


@pytest.fixture(scope="session")
def released(pytestconfig):
    directory = pytestconfig.getoption("released")
    is_there = directory and (directory / "felix-uring").exists()
    require(is_there, "build felix-uring at the tag of the last release, and give its directory as --released")
    return directory


@pytest.fixture(scope="session")
def published(pytestconfig):
    """Finds a program below --published, or says how to build it there."""
    directory = pytestconfig.getoption("published")

    def find(path, build):
        require((directory / path).exists(), f"there is no {directory / path}: run `{build.format(directory)}`")
        return directory / path

    return find


@pytest.fixture(scope="session")
def felixctl(published):
    install = "cargo install felixctl@0.6.2 --locked --ignore-rust-version --root {}/felixctl"
    return published("felixctl/bin/felixctl", install)


@pytest.fixture(scope="session")
def felixctl_preview(published):
    install = "cargo install felixctl@0.7.0-preview.2 --locked --ignore-rust-version --root {}/felixctl-preview"
    return published("felixctl-preview/bin/felixctl", install)
