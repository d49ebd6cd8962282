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
    let read = |name| fs::read_to_string(root.join("proc/self").join(name)).ok();
    let (groups, mounts) = (read("cgroup")?, read("mountinfo")?);
    let dirs = mounts
        .lines()
        .filter_map(|line| group_dirs(&MountInfo::from_line(line).ok()?, &groups, controller))
        .flatten();
    dirs.flat_map(|dir| files.iter().map(move |name| dir.join(name)))
        .filter_map(|file| {
            let text = fs::read_to_string(root.join(file.strip_prefix("/").ok()?)).ok()?;
            let value = text.trim().parse().ok()?;
            (value < UNLIMITED_FROM).then_some(CgroupLimit { value, file })
        })
        .min()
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

    fn lowest(groups: &str, mount: &str, limits: &[(&str, &str)]) -> Option<(u64, String)> {
        let root = tempfile::tempdir().expect("directory");
        let proc = [("proc/self/cgroup", groups), ("proc/self/mountinfo", mount)];
        for (path, text) in proc.iter().chain(limits) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("parent")).expect("directories");
            fs::write(path, format!("{text}\n")).expect("file");
        }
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
