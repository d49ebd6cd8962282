#!/usr/bin/env python3
"""Runs programs for 64-bit ARM in an emulator, with pages of 4 KiB and of 16 KiB.

    tests/guests/arm.py PROGRAMS USERLAND KERNEL_4K KERNEL_16K

PROGRAMS is the directory of felix-uring and felix-bench. The others are unpacked packages of Debian for arm64.
The emulator keeps the host's memory order, so it cannot show a fault that needs a weaker one.
"""

import json
import sys
import tempfile
from pathlib import Path

from emulator import Drive, Guest, Machine, boot
from kernels import run_tests, test_check, test_kill_and_read_back, test_main_job


def test_report_names_the_processor(guest: Guest) -> None:
    """Reads the report of `test_main_job`."""
    host = json.loads(guest.run("cat /tmp/run.json"))["host"]
    assert "Neoverse" in host["cpu"], host


def main() -> None:
    programs, userland, small_pages, large_pages = (Path(argument).resolve() for argument in sys.argv[1:])
    # The programs are not optimised, so the processor has to be faster than that of the other guests.
    machine = Machine(
        "qemu-system-aarch64", "virt,gic-version=3", "neoverse-n1", "ttyAMA", instruction_shift=0, userland=userland
    )
    tools = [userland / "usr/bin" / name for name in ("prlimit", "setpriv")]
    copied = [programs / "felix-uring", programs / "felix-bench", *tools]
    tests = [test_check, test_main_job, test_report_names_the_processor, test_kill_and_read_back]
    hosts = [(small_pages, 4), (large_pages, 16)]
    for kernel, page_kib in hosts:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
            drive = Drive(Path(work) / "drive", "ext4", 512)
            drive.format()
            with boot(kernel, drive, copied, machine) as guest:
                assert guest.run("grep -m1 KernelPageSize /proc/self/smaps").split()[1] == str(page_kib)
                print(f"Linux {guest.run('uname -rm').strip()}, pages of {page_kib} KiB")
                run_tests(guest, tests)
    print(f"arm: {len(hosts) * len(tests)} passed, 0 failed")


if __name__ == "__main__":
    main()
