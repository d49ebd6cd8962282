#!/usr/bin/env python3
"""Installs the .deb in a guest with systemd, and takes its units through a start, a reboot, an upgrade and a removal.

    tests/guests/systemd.py DEB KERNEL ROOT [EARLIER_DEB]

KERNEL is an unpacked kernel package, and ROOT a tar file of Debian with systemd. Unpacking it needs root.
The upgrade starts from EARLIER_DEB, or else from the same package under a lower version.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from emulator import HERE, Drive, Guest, boot

STREAM = "stream/t1/default/events"
QUEUE = "/sys/block/nvme0c0n1/queue"
AGENT_UNIT = """
[Unit]
# The tests see the units as the boot has left them.
After=multi-user.target
[Service]
ExecStart=/bin/sh /root/agent.sh
"""
CATALOG = """
[[node]]
id = "broker-1"
client = "127.0.0.1:5000"
internal = "127.0.0.1:5001"
[[tenant]]
id = "t1"
jwks_file = "k1.jwks.json"
[[stream]]
tenant = "t1"
namespace = "default"
name = "events"
"""
CLIENT = """
export FELIX_BROKERS=127.0.0.1:5000 FELIX_CA_FILE=/root/pki/ca.pem FELIX_SERVER_NAME=felix.example
export FELIX_AUTH_TOKEN=$(felix-uring token --tenant t1 --key-file /root/pki/k1.pem)
"""
GATEWAY_VARIABLES = """
FELIX_BROKERS=127.0.0.1:5000
FELIX_CA_FILE=/etc/felix-uring-gateway/ca.pem
FELIX_SERVER_NAME=felix.example
"""


def lower_version(deb: Path, work: Path) -> Path:
    files = work / "package"
    subprocess.run(["dpkg-deb", "--raw-extract", deb, files], check=True)
    subprocess.run(["sed", "-i", "/^Version:/s/$/~earlier/", files / "DEBIAN/control"], check=True)
    subprocess.run(["dpkg-deb", "-Znone", "--build", files, work / "earlier.deb"], check=True)
    return work / "earlier.deb"


def make_drive(work: Path, archive: Path, earlier: Path, deb: Path) -> Drive:
    root = work / "root"
    root.mkdir()
    subprocess.run(["tar", "-C", root, "--numeric-owner", "-xf", archive], check=True)
    shutil.copy(earlier, root / "root/earlier.deb")
    shutil.copy(deb, root / "root/new.deb")
    shutil.copy(HERE / "agent.sh", root / "root")
    (root / "root/catalog.toml").write_text(CATALOG)
    units = root / "etc/systemd/system"
    (units / "agent.service").write_text(AGENT_UNIT)
    (units / "multi-user.target.wants/agent.service").symlink_to("../agent.service")
    drive = Drive(work / "drive", "ext4", 512)
    drive.format(root)
    return drive


def unit_property(guest: Guest, name: str, unit: str = "felix-uring") -> str:
    return guest.run(f"systemctl show --value --property {name} {unit}").strip()


def publish_and_read(guest: Guest, records: list[str]) -> None:
    """Publishes the last of the records, and expects the stream to hold them all."""
    guest.run("felix-uring status --check --wait --timeout 2m 127.0.0.1:5002 || ! journalctl -u felix-uring")
    guest.run(f"{CLIENT} echo {records[-1]} | felix-uring publish {STREAM}")
    assert guest.run(f"{CLIENT} felix-uring consume {STREAM}").split() == records
    assert unit_property(guest, "NRestarts") == "0"


def test_install(guest: Guest) -> None:
    guest.run("dpkg -i /root/earlier.deb")
    assert unit_property(guest, "ActiveState") == "inactive"
    guest.run("""cd /root
        felix-uring certs --dir pki --node broker-1 --name felix.example --signing-key k1
        install -d -o felix-uring -m 700 /etc/felix-uring
        install -o felix-uring -m 600 -t /etc/felix-uring pki/broker-1/* pki/ca.pem pki/k1.jwks.json catalog.toml""")


def test_no_restart_after_a_wrong_configuration(guest: Guest) -> None:
    guest.run("systemctl start felix-uring || true")
    guest.wait_until("systemctl is-failed felix-uring")
    assert unit_property(guest, "ExecMainStatus") == "2"
    assert unit_property(guest, "NRestarts") == "0"


def test_start_in_the_sandbox(guest: Guest) -> None:
    guest.run("install -o felix-uring -m 600 /usr/share/felix-uring/broker.toml /etc/felix-uring")
    guest.run("systemctl enable --now felix-uring")
    publish_and_read(guest, ["started"])
    status = guest.run(f"cat /proc/{unit_property(guest, 'MainPID')}/status")
    user = guest.run("id -u felix-uring").strip()
    for line in (f"Uid:\t{user}\t", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"):
        assert line in status, status
    # The unit ignores the status of this check, so only the journal shows whether the sandbox lets it pass.
    guest.wait_until("journalctl -u felix-uring | grep 'this host can run felix-uring'")


def get_from_gateway(guest: Guest, path: str) -> str:
    """The guest has no curl."""
    request = rf"GET {path} HTTP/1.0\r\nAuthorization: Bearer $FELIX_AUTH_TOKEN\r\n\r\n"
    guest.wait_until("bash -c ': </dev/tcp/127.0.0.1/5080'")
    return guest.run(f"""{CLIENT} bash -c 'exec 3<>/dev/tcp/127.0.0.1/5080; printf "{request}" >&3; cat <&3'""")


def test_gateway(guest: Guest) -> None:
    guest.run(f"""install -D -m 644 /root/pki/ca.pem /etc/felix-uring-gateway/ca.pem
        echo '{GATEWAY_VARIABLES}' >/etc/default/felix-uring-gateway
        systemctl enable --now felix-uring-gateway""")
    answer = get_from_gateway(guest, f"/v1/{STREAM}/records?shard=0&from=0")
    assert " 200 OK" in answer and "started" in answer, answer
    guest.run("systemctl stop felix-uring-gateway")
    assert unit_property(guest, "Result", "felix-uring-gateway") == "success"


def test_restart_after_a_kill(guest: Guest) -> None:
    guest.run("systemctl kill --signal=KILL felix-uring")
    guest.wait_until('[ "$(systemctl show --value --property NRestarts felix-uring)" = 1 ]')
    guest.run("felix-uring status --check --wait --timeout 2m 127.0.0.1:5002")
    assert guest.run(f"{CLIENT} felix-uring consume {STREAM}") == "started\n"


def test_upgrade(guest: Guest) -> None:
    broker = unit_property(guest, "MainPID")
    guest.run("dpkg -i /root/new.deb")
    assert unit_property(guest, "MainPID") == broker, "the package has restarted the broker"
    assert guest.run(f"readlink /proc/{broker}/exe") == "/usr/bin/felix-uring (deleted)\n"
    assert unit_property(guest, "NeedDaemonReload") == "no"
    guest.run("systemctl stop felix-uring")
    assert unit_property(guest, "Result") == "success"
    guest.run("systemctl start felix-uring")
    publish_and_read(guest, ["started", "upgraded"])


def test_enable_tuning(guest: Guest) -> None:
    assert guest.run(f"cat {QUEUE}/rq_affinity") == "1\n"
    guest.run("systemctl enable --now felix-uring-tune")
    assert guest.run(f"cat {QUEUE}/rq_affinity") == "2\n"
    guest.run("""echo 'TUNE_OPTIONS="--cores 1-1 --data-dir /var/lib/felix-uring"' >/etc/default/felix-uring-tune""")


def test_after_a_reboot(guest: Guest) -> None:
    publish_and_read(guest, ["started", "upgraded", "rebooted"])
    before_reboot = guest.run("journalctl --boot -1 --output cat -u felix-uring")
    assert "Deactivated successfully" in before_reboot.rpartition("Started felix-uring")[2], before_reboot

    assert unit_property(guest, "ActiveState", "felix-uring-tune") == "active"
    # Interrupt 4 is the console's.
    assert guest.run(f"cat {QUEUE}/rq_affinity /proc/irq/4/smp_affinity_list").split() == ["2", "0"]
    tuned = unit_property(guest, "ActiveEnterTimestampMonotonic", "felix-uring-tune")
    assert int(tuned) <= int(unit_property(guest, "InactiveExitTimestampMonotonic"))


def test_removal(guest: Guest) -> None:
    broker = unit_property(guest, "MainPID")
    gateway = unit_property(guest, "MainPID", "felix-uring-gateway")
    assert gateway != "0", "the boot has not started the gateway"
    guest.run("dpkg --purge felix-uring")
    guest.run(f"[ ! -e /proc/{broker} ] && [ ! -e /proc/{gateway} ]")
    assert guest.run(f"cat {QUEUE}/rq_affinity") == "1\n"
    guest.run("ls /etc/felix-uring/broker.toml /var/lib/felix-uring/meta")


def main() -> None:
    deb, kernel, archive, *earlier = (Path(argument).resolve() for argument in sys.argv[1:])
    boots = [
        [
            test_install,
            test_no_restart_after_a_wrong_configuration,
            test_start_in_the_sandbox,
            test_gateway,
            test_restart_after_a_kill,
            test_upgrade,
            test_enable_tuning,
        ],
        [test_after_a_reboot, test_removal],
    ]
    # Not /tmp, which may be in memory.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        work = Path(directory)
        drive = make_drive(work, archive, earlier[0] if earlier else lower_version(deb, work), deb)
        for tests in boots:
            with boot(kernel, drive) as guest:
                print(f"Linux {guest.run('uname -r').strip()}, {guest.run('systemctl --version').splitlines()[0]}")
                for test in tests:
                    test(guest)
                    print(f"  {test.__name__}: passed", flush=True)
                guest.shut_down("systemctl reboot")
    print(f"systemd: {sum(map(len, boots))} passed, 0 failed")


if __name__ == "__main__":
    main()
