"""Boots one of Debian's kernels under QEMU's software emulation, with an NVMe drive and no network device.

While the guest computes, its clock counts its instructions. A slow or busy host therefore makes a test take longer,
but the guest always sees the same processor. While the guest is idle, its clock follows the host's.
"""

import base64
import contextlib
import lzma
import re
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Only ends a guest that hangs. The guests need a few minutes.
HANG_S = 3600
KERNEL_OPTIONS = "quiet panic=-1 mitigations=off nokaslr tsc=reliable no_timer_check cryptomgr.notests"


@dataclass(frozen=True)
class Machine:
    emulator: str
    board: str
    processor: str
    # The name of its serial ports, without their number.
    serial: str
    # An instruction takes 2 to this power in ns of the guest's time. Its CPUs share those instructions.
    instruction_shift: int
    # Unpacked packages with busybox and the shared libraries, if the host's do not run on it.
    userland: Path | None = None


# That processor has instructions for AES and CRC, and none of the wider vectors, which are slow to emulate.
X86 = Machine("qemu-system-x86_64", "q35", "Westmere", "ttyS", instruction_shift=1)


@dataclass(frozen=True)
class Drive:
    image: Path
    file_system: str
    sector_bytes: int
    multipath: bool = True

    def format(self, contents: Path | None = None) -> None:
        """Makes a sparse image with a new file system. One of ext4 may start with the files of a directory."""
        with self.image.open("wb") as image:
            image.truncate(8 << 30)
        if self.file_system == "xfs":
            command = ["mkfs.xfs", "-q", "-s", f"size={self.sector_bytes}"]
        else:
            command = ["mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0"]
        if contents:
            command += ["-d", str(contents)]
        subprocess.run([*command, self.image], check=True)


class Guest:
    """A running guest, which executes shell scripts as root."""

    def __init__(self, emulator: subprocess.Popen[bytes]) -> None:
        assert emulator.stdin and emulator.stdout
        self.emulator = emulator
        self.requests = emulator.stdin
        self.answers = emulator.stdout
        assert self.answers.readline() == b"ready\n", "the guest did not boot"

    def send(self, script: str) -> None:
        self.requests.write(base64.b64encode(script.encode()) + b"\n")
        self.requests.flush()

    def run(self, script: str, status: int = 0) -> str:
        """Returns the standard output of the script, which stops at its first failing command."""
        self.send(script)
        answer = self.answers.readline()
        assert answer, f"the guest ended during: {script}"
        ended_with, *outputs = answer.split(b",")
        printed, errors = (base64.b64decode(output).decode(errors="replace") for output in outputs)
        assert int(ended_with) == status, f"status {int(ended_with)}, not {status}, of: {script}\n{printed}{errors}"
        return printed

    def wait_until(self, condition: str) -> None:
        """Waits for a command to succeed, for at most two minutes of the guest's time."""
        self.run(f"for _ in $(seq 240); do {condition} && exit; sleep 0.5; done; exit 1")

    def shut_down(self, command: str) -> None:
        """Runs a command that reboots or powers off. Both end the emulator."""
        self.send(command)
        assert self.emulator.wait() == 0


def add_modules(kernel: Path, root: Path, names: Sequence[str]) -> None:
    """Numbers the modules so that each is loaded after those that it needs. One without a file is built in."""
    files = {path.name.split(".")[0].replace("-", "_"): path for path in kernel.rglob("*.ko*")}
    added: list[str] = []

    def add(name: str) -> None:
        path = files.pop(name.replace("-", "_"), None)
        if path is None:
            return
        code = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
        for needed in re.findall(rb"\0depends=([\w,-]*)\0", code)[0].decode().split(","):
            add(needed)
        (root / f"modules/{len(added):02}-{name}.ko").write_bytes(code)
        added.append(name)

    for name in names:
        add(name)


def add_libraries(root: Path, program: Path) -> None:
    """Copies the shared libraries of one of the host's programs to where it looks for them."""
    # ldd fails for a script, which needs no libraries.
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    for library in re.findall(r"/(\S+) \(0x", listed):
        (root / library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(f"/{library}", root / library)


def installed(name: str) -> Path:
    path = shutil.which(name)
    assert path, f"there is no {name}"
    return Path(path)


def make_initramfs(work: Path, machine: Machine, kernel: Path, drive: Drive, programs: Sequence[Path]) -> Path:
    root = work / "root"
    for directory in ("bin", "data", "dev", "etc", "modules", "opt", "proc", "run", "sys", "tmp"):
        (root / directory).mkdir(parents=True)
    if machine.userland:
        shutil.copy(machine.userland / "usr/bin/busybox", root / "bin")
        shutil.copytree(machine.userland / "usr/lib", root / "lib", symlinks=True)
    else:
        shutil.copy(installed("busybox"), root / "bin")
    shutil.copy(HERE / "init.sh", root / "init")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    add_modules(kernel, root, ["crc32c_generic", "nvme", drive.file_system])
    for program in [HERE / "agent.sh", *programs]:
        shutil.copy(program, root / "opt")
        if not machine.userland:
            add_libraries(root, program)
    pack = "chmod -R a+rX . && find . | busybox cpio -o -H newc -R 0:0 >../initramfs"
    subprocess.run(pack, shell=True, cwd=root, check=True, capture_output=True)
    return work / "initramfs"


@contextlib.contextmanager
def boot(kernel: Path, drive: Drive, programs: Sequence[Path] = (), machine: Machine = X86) -> Iterator[Guest]:
    """`kernel` is an unpacked kernel package. The guest loses its power when the block ends."""
    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        console = work / "console"
        console.touch()
        sectors = f"logical_block_size={drive.sector_bytes},physical_block_size={drive.sector_bytes}"
        ports = f"console={machine.serial}0 agent_port={machine.serial}1"
        storage = f"nvme_core.multipath={drive.multipath:d} file_system={drive.file_system}"
        options = [
            ("-machine", machine.board),
            ("-accel", "tcg"),
            ("-icount", f"shift={machine.instruction_shift}"),
            ("-cpu", machine.processor),
            ("-smp", "2"),
            ("-m", "2048"),
            ("-nic", "none"),
            ("-display", "none"),
            ("-kernel", str(next(kernel.glob("boot/vmlinuz-*")))),
            ("-initrd", str(make_initramfs(work, machine, kernel, drive, programs))),
            ("-append", f"{KERNEL_OPTIONS} {ports} {storage}"),
            ("-serial", f"file:{console}"),
            ("-chardev", "stdio,id=agent"),
            ("-serial", "chardev:agent"),
            ("-drive", f"id=image,file={drive.image},format=raw,if=none,cache=unsafe"),
            # A drive in a subsystem may have several controllers, which is what multipath is for.
            ("-device", "nvme-subsys,id=subsystem"),
            ("-device", "nvme,serial=drive,subsys=subsystem"),
            ("-device", f"nvme-ns,drive=image,{sectors}"),
        ]
        command = [machine.emulator, "-nodefaults", "-no-reboot"]
        command += [word for option in options for word in option]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as emulator:
            watchdog = threading.Timer(HANG_S, emulator.kill)
            watchdog.start()
            try:
                yield Guest(emulator)
            except Exception as error:
                error.add_note(f"The guest's console:\n{console.read_text(errors='replace')}")
                raise
            finally:
                watchdog.cancel()
                emulator.kill()
