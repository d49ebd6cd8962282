"""Turns samples of the brokers into microseconds a record by part of the broker.

A sample in user space counts for the part of its function, with whatever is inlined there; one in the kernel for
the system call it was taken in. The sum over the parts is the CPU time the brokers themselves report for the run,
so that the samples only have to say how it is divided.
"""

import collections
import json
import re
import sys

# The first that matches the name of the function.
PARTS = [
    ("event loop, polling, clocks", r"::turn::|::dispatch::|::context::|finds_work_soon|clock_gettime|Timespec|Instant|"
     r"glommio|shard_executor|crossbeam|may_receive"),
    ("QUIC and encryption", r"\bring::|ring_core|aes|gcm|quinn_|rustls|::quic::"),
    ("replication", r"::replication::|::peers::batches"),
    ("storage", r"storage_uring|host::storage|::logs::|crc32c"),
    ("frames, routes, forwarding", r"felix_uring_|crc32fast"),
    ("memory and collections", r"^_?mi_|alloc|memcpy|memmove|memset|memcmp|bytes::|hashbrown|drop_in_place"),
]
KERNEL_PARTS = [
    ("kernel: UDP send", r"sendmsg|sendmmsg|sendto|udp_send|ip_send|loopback_xmit"),
    ("kernel: UDP receive", r"recvmsg|recvmmsg|recvfrom"),
    ("kernel: disk writes", r"io_write|vfs_write|blk_|submit_bio|iomap|ext4|xfs|nvme|virtio_blk|virtblk"),
    ("kernel: io_uring, sleep and wake", r"io_uring|io_cqring|ppoll|epoll|futex|schedule|hrtimer|nanosleep|eventfd"),
    ("kernel: interrupts", r"irq|apic|softirq"),
]


def part_of(name, parts):
    for part, pattern in parts:
        if re.search(pattern, name):
            return part
    return None


def read_samples(path):
    """(pid, leaf, whether in the kernel, names of the chain) of each sample."""
    samples, pid, chain = [], None, []
    for line in open(path):
        if not line.strip():
            if pid is not None and chain:
                samples.append((pid, chain))
            pid, chain = None, []
        elif pid is None:
            pid = line.split()[0]
        else:
            found = re.match(r"\s*([0-9a-f]+) (.*) \((.*)\)$", line.rstrip())
            if found:
                chain.append((int(found[1], 16), found[2], found[3]))
    if pid is not None and chain:
        samples.append((pid, chain))
    return samples


def main():
    run, samples_path, brokers = sys.argv[1:4]
    run = json.load(open(run))
    samples = read_samples(samples_path)
    if not samples:
        sys.exit("profile.py: perf took no samples")

    def is_kernel(entry):
        return entry[2].startswith("[k") or entry[2].startswith("[guest") or entry[2] == "[unknown]" and entry[0] >> 63

    def part(chain):
        leaf = chain[0]
        if is_kernel(leaf):
            names = " ".join(entry[1] for entry in chain if is_kernel(entry))
            return part_of(names, KERNEL_PARTS) or "kernel: other"
        return part_of(leaf[1], PARTS) or "other"

    counts = collections.defaultdict(collections.Counter)
    for pid, chain in samples:
        counts[pid][part(chain)] += 1
    # Brokers were started in the order of the report.
    pids = brokers.split(",")
    accounts = run["brokers"]
    columns = [(account["role"], counts[pid], account["cpu_s_per_million_records"]) for account, pid in zip(accounts, pids)]
    parts = [name for name, _ in PARTS + KERNEL_PARTS] + ["kernel: other", "other"]
    print(f"\nCPU microseconds a record, {run['result']['records_per_s']:,.0f} records/s of "
          f"{run['workload']['payload_bytes']} B in batches of {run['workload']['batch']}")
    print(f"{'':34}" + "".join(f"{role:>12}" for role, _, _ in columns) + f"{'sum':>12}")
    for name in parts:
        cells = [per_million * count[name] / max(1, sum(count.values())) for _, count, per_million in columns]
        if sum(cells) > 0:
            print(f"{name:34}" + "".join(f"{cell:12.3f}" for cell in cells) + f"{sum(cells):12.3f}")
    totals = [per_million for _, _, per_million in columns]
    print(f"{'all':34}" + "".join(f"{total:12.3f}" for total in totals) + f"{sum(totals):12.3f}")
    print("samples".ljust(34) + "".join(f"{sum(count.values()):12d}" for _, count, _ in columns))


main()
