//! Settings that cost throughput or latency when left alone. Warnings only.

use std::path::Path;

use shard_executor::topology::Placement;

use super::facts::HostFacts;
use super::{Check, KernelVersion, PreflightInput, Remedy};

pub(super) fn check_udp_buffers(facts: &dyn HostFacts, input: &PreflightInput) -> Check {
    let wanted = input.udp_buffer_bytes;
    let settings = ["net.core.rmem_max", "net.core.wmem_max"];
    let values = settings.map(|name| {
        (
            name,
            facts
                .sysctl(name)
                .and_then(|value| value.trim().parse::<u64>().ok()),
        )
    });
    let show = |(name, value): &(&str, Option<u64>)| match value {
        Some(value) => format!("{name} {value}"),
        None => format!("{name} not visible"),
    };
    let current = values.iter().map(show).collect::<Vec<_>>().join(", ");
    let check = Check::ok("udp-buffers", current, format!("{wanted} bytes each"));
    if values
        .iter()
        .all(|(_, value)| value.is_none_or(|value| value >= wanted))
    {
        return check;
    }
    let sysctls = format!("net.core.rmem_max={wanted} net.core.wmem_max={wanted}");
    check.warn(
        "the kernel caps UDP socket buffers below what is asked for; bursts are dropped and sent \
         again",
        Remedy::new(
            format!("sysctl -w {sysctls} (tuning/felix-uring.sysctl.conf keeps it)"),
            "a unit cannot set it: use /etc/sysctl.d/",
            "set it on the container's host",
        ),
    )
}

pub(super) fn check_governor(facts: &dyn HostFacts, placed: Option<&Placement>) -> Check {
    let needed = "performance";
    let cpus = placed
        .map(|placement| placement.data.as_slice())
        .unwrap_or_default();
    let known: Vec<(usize, String)> = cpus
        .iter()
        .filter_map(|&cpu| facts.governor(cpu).map(|g| (cpu, g)))
        .collect();
    match known.iter().find(|(_, governor)| governor.trim() != needed) {
        None if known.is_empty() => Check::ok("cpu-governor", "not exposed", needed),
        None => Check::ok("cpu-governor", needed, needed),
        Some((cpu, governor)) => {
            let current = format!("{} (CPU {cpu})", governor.trim());
            Check::ok("cpu-governor", current, needed).warn(
                "the frequency follows the load with a delay; wakes and tails get slower",
                Remedy::new(
                    "cpupower frequency-set -g performance, or tuning/tune.sh --apply",
                    "a unit cannot set it",
                    "set it on the container's host",
                ),
            )
        }
    }
}

pub(super) fn check_huge_pages(facts: &dyn HostFacts) -> Check {
    let needed = "madvise or never";
    match facts.huge_pages() {
        None => Check::ok("huge-pages", "not exposed", needed),
        Some(mode) if mode == "always" => Check::ok("huge-pages", mode, needed).warn(
            "the kernel may stop a core to assemble huge pages, and each core takes more memory",
            Remedy::new(
                "echo madvise > /sys/kernel/mm/transparent_hugepage/enabled, or tuning/tune.sh \
                 --apply",
                "a unit cannot set it",
                "set it on the container's host",
            ),
        ),
        Some(mode) => Check::ok("huge-pages", mode, needed),
    }
}

/// A note for hosts on which a kernel worker writes most commits. It is no warning, because the cost on real drives is
/// not known.
pub(super) fn note_kernel_workers(facts: &dyn HostFacts, dir: &Path) -> Option<Check> {
    let kernel = KernelVersion::parse(&facts.kernel_release())?;
    let place = facts.probe_directory(dir).ok()?;
    let advice = kernel_worker_advice(kernel, &place.file_system)?;
    let current = format!("{}: {advice}", dir.display());
    let needed = "nothing; see \"Kernel workers\" in tuning.md";
    Some(Check::ok("kernel-workers", current, needed))
}

/// Follows the table in `docs/internals/tested-hosts.md`.
fn kernel_worker_advice(kernel: KernelVersion, file_system: &str) -> Option<&'static str> {
    match ((kernel.major, kernel.minor), file_system) {
        ((..=5, _), "ext4" | "xfs") => Some(
            "a kernel worker may write every commit to an NVMe drive with multipath; \
             booting with nvme_core.multipath=N avoids that",
        ),
        ((6, _) | (7, ..=2), "xfs") => Some(
            "on xfs a kernel worker writes many commits, and may interrupt the data core; \
             ext4 avoids that on Linux 6.1 and 6.12",
        ),
        (_, "xfs") => Some(
            "on xfs a kernel worker writes many commits on the data core's CPU, \
             unless it is mounted with lazytime",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_workers_get_the_remedy_that_helps_on_that_kernel() {
        let advice = |release, file_system| {
            kernel_worker_advice(KernelVersion::parse(release).unwrap(), file_system)
        };
        assert!(advice("5.10.0", "ext4").unwrap().contains("multipath=N"));
        let on_6 = advice("6.12.0", "xfs").unwrap();
        assert!(on_6.contains("ext4 avoids") && !on_6.contains("lazytime"));
        assert!(advice("7.3.0", "xfs").unwrap().contains("lazytime"));
        assert_eq!(advice("6.12.0", "ext4"), None);
    }
}
