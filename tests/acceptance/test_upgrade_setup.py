#!/usr/bin/env python3
"""Upgrades a cluster that docs/setup.md of release 0.7.0 has built, by the steps of docs/upgrading.md.

    tests/acceptance/upgrade_setup.py OLD_DIR NEW_DIR

Each directory holds a `felix-uring`. The hosts are those of runbooks.py, and a publisher checks the cluster all the
time. It needs the published Python client, and etcd on the PATH.
"""

import os
import shutil
import sys
from pathlib import Path

sys.dont_write_bytecode = True
from manual import CONFIG, assert_closed, shell
from runbooks import (
    LONGEST_PAUSE_S,
    Publisher,
    install_open_hosts,
    run_isolated,
    run_step,
    start_cluster,
    steps,
)

ENVIRONMENT = "/etc/felix-uring/environment"


def install(program, place):
    """Installs the program on a host, or with "." on the operator's machine. Nothing is restarted."""
    shell(f"mkdir -p {place}/bin; ln -sfn '{program}' {place}/bin/felix-uring")


def restart(number):
    run_step(f"nodes=broker-{number} restart_brokers")


def assert_refuses_old_settings(new):
    for command in (f"serve --config {CONFIG} --check-config", f"serve --config {CONFIG}"):
        refusal = shell(f"ssh broker-1 '{new}' {command} 2>&1 || [ $? = 2 ]")
        for remedy in ("admin-token-file", "catalog-cert", "Closing an open cluster", "FELIX_TRUSTED_NETWORK=true"):
            assert remedy in refusal, refusal


def upgrade(new):
    old = Path("bin/felix-uring").resolve()
    install_open_hosts()
    start_cluster()
    publisher = Publisher()
    publisher.wait_progress()
    assert_refuses_old_settings(new)

    # One host takes the short way, which leaves the cluster open. Both releases start with that variable.
    shell(f"ssh broker-3 'echo FELIX_TRUSTED_NETWORK=true >{ENVIRONMENT}'")
    run_step(f"ssh broker-3 FELIX_TRUSTED_NETWORK=true felix-uring serve --config {CONFIG} --check-config")
    install(new, "host-3")
    run_step("""felix-uring cluster drain broker-3 --yes --wait
        ssh broker-3 systemctl restart felix-uring
        felix-uring status --check --wait $admins""")
    publisher.wait_progress()

    # The others close the cluster while they still run the old release, and then upgrade.
    for block in steps("Closing an open cluster"):
        run_step(block)
        publisher.wait_progress()
    shell(f"ssh broker-3 rm {ENVIRONMENT}")
    for place in (".", "host-1", "host-2"):
        install(new, place)
    run_step("restart_brokers")
    publisher.wait_progress()
    assert_closed(2479, 2480)

    # The way back needs no change of the settings.
    install(old, "host-1")
    restart(1)
    run_step("felix-uring cluster status --check --wait")
    assert publisher.verify() < LONGEST_PAUSE_S, publisher.last_error


def main(args):
    if len(args) != 2:
        return __doc__
    if args[0] == "--isolated" and os.getpid() == 1:
        return upgrade(args[1])
    if not shutil.which("etcd"):
        return "etcd is not on the PATH"
    old, new = map(Path, args)
    return not run_isolated(str(new.resolve() / "felix-uring"), old, __file__, "upgrade of the set-up")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
