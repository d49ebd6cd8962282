//! Describes the host on which a run was measured.

use std::ffi::CString;
use std::fs::read_to_string;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use procfs::{CpuInfo, Current, Meminfo};

use super::model::Host;
use crate::cpu::{CpuPlan, usable_cpus};

/// Describes this host. A field that cannot be determined stays empty.
pub(crate) fn describe_host(data_dir: &Path, plan: &CpuPlan) -> Host {
    let mut placement = plan.brokers.clone();
    placement.push(vec![plan.client]);
    Host {
        name: line("/proc/sys/kernel/hostname"),
        cpu: CpuInfo::current()
            .ok()
            .and_then(|info| processor_name(&info))
            .unwrap_or_default(),
        cpus: usable_cpus().len() as u64,
        kernel: line("/proc/sys/kernel/osrelease"),
        memory_bytes: Meminfo::current().map_or(0, |memory| memory.mem_total),
        file_system: file_system(data_dir),
        data_dir: data_dir.display().to_string(),
        commit: commit(),
        started_at: utc_now(),
        placement,
        optimised: !cfg!(debug_assertions),
    }
}

/// An ARM kernel gives no name, only the numbers of the designer and of the design.
fn processor_name(info: &CpuInfo) -> Option<String> {
    if let Some(name) = info.model_name(0) {
        return Some(name.to_owned());
    }
    let implementer = info.get_field(0, "CPU implementer")?;
    let part = info.get_field(0, "CPU part")?;
    let name = match (implementer, part) {
        ("0x41", "0xd08") => "Arm Cortex-A72",
        ("0x41", "0xd0c") => "Arm Neoverse N1",
        ("0x41", "0xd49") => "Arm Neoverse N2",
        ("0x41", "0xd40") => "Arm Neoverse V1",
        ("0x41", "0xd4f") => "Arm Neoverse V2",
        _ => return Some(format!("ARM implementer {implementer}, part {part}")),
    };
    Some(name.to_owned())
}

fn line(path: &str) -> String {
    read_to_string(path).unwrap_or_default().trim().to_string()
}

/// The present moment as `2025-01-31T12:00:00Z`.
pub(crate) fn utc_now() -> String {
    let format =
        time::macros::format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z");
    time::OffsetDateTime::now_utc()
        .format(format)
        .unwrap_or_default()
}

/// The git commit of the build, with `+` for uncommitted changes; empty when built outside a checkout.
pub(crate) fn commit() -> String {
    felix_uring_protocol::version::commit().to_owned()
}

fn file_system(dir: &Path) -> String {
    let Ok(path) = CString::new(dir.as_os_str().as_bytes()) else {
        return String::new();
    };
    // SAFETY: an all-zero `statfs` is a valid value, the path ends with a zero, and the call only
    // writes into the buffer.
    let found = unsafe {
        let mut found: libc::statfs = std::mem::zeroed();
        (libc::statfs(path.as_ptr(), &mut found) == 0).then_some(found.f_type)
    };
    match found {
        Some(0xEF53) => "ext4".into(),
        Some(0x5846_5342) => "xfs".into(),
        Some(0x9123_683E) => "btrfs".into(),
        Some(0x0102_1994) => "tmpfs".into(),
        Some(0x794C_7630) => "overlay".into(),
        Some(other) => format!("{other:#x}"),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arm_processors_are_named_by_their_numbers() {
        let name = |part: &str| {
            let text = format!("processor\t: 0\nCPU implementer\t: 0x41\nCPU part\t: {part}\n");
            processor_name(&procfs::FromBufRead::from_buf_read(text.as_bytes()).unwrap())
        };
        assert_eq!(name("0xd0c").unwrap(), "Arm Neoverse N1");
        assert_eq!(name("0xfff").unwrap(), "ARM implementer 0x41, part 0xfff");
    }

    #[test]
    fn this_machine_has_a_name() {
        let host = describe_host(Path::new("/"), &crate::cpu::plan_cpus(&[0], 1, 1));
        assert!(!host.kernel.is_empty() && !host.cpu.is_empty());
        assert!(host.memory_bytes > 1 << 20);
        assert_eq!(host.started_at.len(), 20);
        assert_eq!(host.placement, [[0], [0]]);
    }
}
