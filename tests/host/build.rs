//! Finds out which of the tests' needs this host meets, and says how to get the others.

use std::env;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::Command;

struct Need {
    name: &'static str,
    /// A shell command that succeeds if the host meets the need.
    probe: &'static str,
    /// What is needed, and how to get it.
    remedy: &'static str,
    /// While this variable is set, the tests are not skipped, and fail on a host that cannot run them.
    required_by: Option<&'static str>,
}

const NEEDS: &[Need] = &[
    Need {
        name: "etcd",
        probe: "command -v etcd && command -v etcdctl",
        remedy: "etcd and etcdctl on the PATH (apt-get install etcd-server etcd-client)",
        required_by: Some("FELIX_ETCD"),
    },
    Need {
        name: "netns",
        probe: "command -v nsenter && unshare --net ip link add one type veth peer name other",
        remedy: "network namespaces (apt-get install iproute2, and run as root)",
        required_by: Some("FELIX_NETNS"),
    },
    Need {
        name: "userns",
        probe: "unshare --user --map-root-user --mount true",
        remedy: "user namespaces (allow them, or run as root)",
        required_by: None,
    },
    Need {
        name: "mounts",
        probe: "command -v mkfs.ext4 && unshare --mount losetup --find",
        remedy: "loop devices to mount (apt-get install e2fsprogs, and run as root)",
        required_by: Some("CI"),
    },
    Need {
        name: "xfs",
        probe: "command -v mkfs.xfs",
        remedy: "mkfs.xfs on the PATH (apt-get install xfsprogs)",
        required_by: Some("CI"),
    },
    Need {
        name: "strace",
        probe: "strace true",
        remedy: "strace (apt-get install strace, and allow ptrace)",
        required_by: Some("CI"),
    },
    Need {
        name: "faketime",
        probe: "command -v faketime",
        remedy: "faketime (apt-get install faketime)",
        required_by: Some("CI"),
    },
    Need {
        name: "root",
        probe: "test $(id -u) = 0",
        remedy: "root",
        required_by: None,
    },
    Need {
        name: "two_cpus",
        probe: "test $(nproc) -ge 2",
        remedy: "two CPUs",
        required_by: None,
    },
    Need {
        name: "all_cpus",
        probe: "test $(nproc) = $(getconf _NPROCESSORS_ONLN)",
        remedy: "all CPUs of the host (remove the affinity mask)",
        required_by: None,
    },
    Need {
        name: "ipv6",
        probe: "grep -w lo /proc/net/if_inet6",
        remedy: "IPv6 on loopback",
        required_by: None,
    },
    Need {
        name: "numa",
        probe: "test -e /proc/self/numa_maps",
        remedy: "a kernel with NUMA policies",
        required_by: None,
    },
    Need {
        name: "huge_pages",
        probe: "test -e /sys/kernel/mm/transparent_hugepage",
        remedy: "a kernel with transparent huge pages",
        required_by: None,
    },
    Need {
        name: "linux_6",
        probe: "test $(uname -r | cut -d. -f1) -ge 6",
        remedy: "Linux 6.0 or newer",
        required_by: None,
    },
];

impl Need {
    fn is_met(&self) -> bool {
        let probed = Command::new("sh").args(["-c", self.probe]).output();
        probed.is_ok_and(|output| output.status.success())
    }
}

fn main() {
    let mut table = String::from("&[");
    for need in NEEDS {
        let is_required = need.required_by.is_some_and(is_set);
        let is_skipped = !is_required && !need.is_met();
        let reason = is_skipped.then(|| format!("needs {}", need.remedy));
        if is_skipped {
            println!(
                "cargo::warning=skipping the tests that need {}",
                need.remedy
            );
        }
        write!(table, "({:?}, {reason:?}),", need.name).expect("a string grows");
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    std::fs::write(out.join("needs.rs"), table + "]").expect("a file in OUT_DIR");
    rerun_when_the_host_changes();
}

fn is_set(variable: &str) -> bool {
    println!("cargo::rerun-if-env-changed={variable}");
    env::var_os(variable).is_some()
}

/// Makes cargo examine the host again for another user, and when a program is installed or removed.
fn rerun_when_the_host_changes() {
    println!("cargo::rerun-if-env-changed=USER");
    println!("cargo::rerun-if-env-changed=PATH");
    let path = env::var_os("PATH").unwrap_or_default();
    // A path that does not exist would count as changed in every build.
    for dir in env::split_paths(&path).filter(|dir| dir.is_absolute() && dir.is_dir()) {
        println!("cargo::rerun-if-changed={}", dir.display());
    }
}
