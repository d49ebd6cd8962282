//! Limits that control groups, of version 1 or 2, put on this process.

use std::fs;
use std::path::{Path, PathBuf};

use procfs::process::MountInfo;

use super::system::unescape;

/// Version 1 writes "no limit" as a number close to 2^63.
const UNLIMITED_FROM: u64 = 1 << 62;

/// A limit and the file that sets it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CgroupLimit {
    pub value: u64,
    pub file: PathBuf,
}

/// The lowest limit in any of `files`, in the process's group or a visible ancestor. `root` is `/` outside of tests.
pub(super) fn lowest_limit(root: &Path, controller: &str, files: &[&str]) -> Option<CgroupLimit> {
    let dirs = own_groups(root, controller)?.into_iter();
    dirs.flat_map(|dir| files.iter().map(move |name| dir.join(name)))
        .filter_map(|file| {
            let value = read_below(root, &file)?.trim().parse().ok()?;
            (value < UNLIMITED_FROM).then_some(CgroupLimit { value, file })
        })
        .min()
}

/// The lowest CPU quota of the process's group and its visible ancestors, in thousandths of a CPU.
pub(super) fn lowest_cpu_quota(root: &Path) -> Option<CgroupLimit> {
    // Version 2 has quota and period in one file, and version 1 in two. No quota is written as `max` or `-1`.
    let quota_in = |dir: &Path, names: &[&str]| {
        let texts = names.iter().map(|name| read_below(root, &dir.join(name)));
        let text = texts.collect::<Option<Vec<_>>>()?.join(" ");
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok());
        let quota_us = numbers.next()??;
        let period_us = numbers.next()??;
        Some(CgroupLimit {
            value: quota_us.saturating_mul(1000).checked_div(period_us)?,
            file: dir.join(names[0]),
        })
    };
    let dirs = own_groups(root, "cpu")?;
    let quotas = dirs.iter().filter_map(|dir| {
        quota_in(dir, &["cpu.max"])
            .or_else(|| quota_in(dir, &["cpu.cfs_quota_us", "cpu.cfs_period_us"]))
    });
    quotas.min()
}

fn read_below(root: &Path, file: &Path) -> Option<String> {
    fs::read_to_string(root.join(file.strip_prefix("/").ok()?)).ok()
}

/// The directories of the process's group and its visible ancestors.
fn own_groups(root: &Path, controller: &str) -> Option<Vec<PathBuf>> {
    let groups = read_below(root, Path::new("/proc/self/cgroup"))?;
    let mounts = read_below(root, Path::new("/proc/self/mountinfo"))?;
    let dirs = mounts
        .lines()
        .filter_map(|line| group_dirs(&MountInfo::from_line(line).ok()?, &groups, controller));
    Some(dirs.flatten().collect())
}

/// The directories of the process's group and its ancestors, if this mount is a hierarchy with the controller.
fn group_dirs(mount: &MountInfo, groups: &str, controller: &str) -> Option<Vec<PathBuf>> {
    // In `/proc/self/cgroup` the line of version 2 names no controllers.
    let listed = match mount.fs_type.as_str() {
        "cgroup2" => "",
        "cgroup" if mount.super_options.contains_key(controller) => controller,
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers
            .split(',')
            .any(|it| it == listed)
            .then_some(path)
    })?;
    // A container mounts only its own part of the hierarchy.
    let below = Path::new(group).strip_prefix(unescape(&mount.root)).ok()?;
    let point = unescape(mount.mount_point.to_str()?);
    Some(below.ancestors().map(|dir| point.join(dir)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(groups: &str, mount: &str, limits: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("directory");
        let proc = [("proc/self/cgroup", groups), ("proc/self/mountinfo", mount)];
        for (path, text) in proc.iter().chain(limits) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("parent")).expect("directories");
            fs::write(path, format!("{text}\n")).expect("file");
        }
        root
    }

    #[test]
    fn a_cpu_quota_is_found_in_either_version() {
        let quota = |root: tempfile::TempDir| Some(lowest_cpu_quota(root.path())?.value);
        let mount = "30 22 0:26 / /cg rw - cgroup2 cgroup2 rw";
        let limits = [
            ("cg/a/b/cpu.max", "max 100000"),
            ("cg/a/cpu.max", "25000 50000"),
        ];
        assert_eq!(quota(host("0::/a/b", mount, &limits)), Some(500));
        assert_eq!(quota(host("0::/a/b", mount, &limits[..1])), None);
        let mount = "40 36 0:36 / /cg rw - cgroup cgroup rw,cpu,cpuacct";
        for (quota_us, expected) in [("-1", None), ("150000", Some(1500))] {
            let limits = [
                ("cg/a/cpu.cfs_quota_us", quota_us),
                ("cg/a/cpu.cfs_period_us", "100000"),
            ];
            assert_eq!(quota(host("3:cpu,cpuacct:/a", mount, &limits)), expected);
        }
    }

    fn lowest(groups: &str, mount: &str, limits: &[(&str, &str)]) -> Option<(u64, String)> {
        let root = host(groups, mount, limits);
        let limit = lowest_limit(
            root.path(),
            "memory",
            &["memory.max", "memory.limit_in_bytes"],
        )?;
        Some((limit.value, limit.file.display().to_string()))
    }

    #[test]
    fn an_ancestor_limits_a_group_of_version_2() {
        let mount = "30 22 0:26 / /cg rw - cgroup2 cgroup2 rw";
        let limits = [
            ("cg/a/b/c/memory.max", "max"),
            ("cg/a/b/memory.max", "900"),
            ("cg/a/memory.max", "500"),
            ("cg/other/memory.max", "1"),
        ];
        assert_eq!(
            lowest("0::/a/b/c", mount, &limits),
            Some((500, "/cg/a/memory.max".into()))
        );
        assert_eq!(lowest("0::/", mount, &limits), None);
        let own_namespace = [("cg/memory.max", "7")];
        assert_eq!(
            lowest("0::/", mount, &own_namespace),
            Some((7, "/cg/memory.max".into()))
        );
    }

    #[test]
    fn version_1_is_found_on_a_host_and_in_a_container() {
        let groups = "5:pids:/x\n4:memory:/docker/abc\n0::/";
        let host = "40 36 0:36 / /cg rw - cgroup cgroup rw,memory";
        let unlimited = ("cg/docker/abc/memory.limit_in_bytes", "9223372036854771712");
        assert_eq!(lowest(groups, host, &[unlimited]), None);
        let limits = [unlimited, ("cg/docker/memory.limit_in_bytes", "300")];
        assert_eq!(lowest(groups, host, &limits).map(|it| it.0), Some(300));
        let container = "40 36 0:36 /docker/abc /cg ro - cgroup cgroup rw,memory";
        let limits = [("cg/memory.limit_in_bytes", "200")];
        assert_eq!(lowest(groups, container, &limits).map(|it| it.0), Some(200));
    }
}
