//! Reading the machine from `/sys` and the thread's affinity from the kernel.

use std::io;
use std::path::Path;

use super::Cpu;
use super::request::parse_cpu_list;

/// The online CPUs of the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    cpus: Vec<Cpu>,
    isolated: Vec<usize>,
}

impl Topology {
    /// Builds a topology from known CPUs (sorted by number here).
    pub fn from_cpus(mut cpus: Vec<Cpu>) -> Self {
        cpus.sort_by_key(|cpu| cpu.id);
        Self {
            cpus,
            isolated: Vec::new(),
        }
    }

    pub(super) fn with_isolated(self, isolated: Vec<usize>) -> Self {
        Self { isolated, ..self }
    }

    /// Whether `isolcpus` has taken this CPU away from the scheduler.
    pub(super) fn is_isolated(&self, id: usize) -> bool {
        self.isolated.contains(&id)
    }

    /// Reads `<root>/sys/devices/system`; `root` is `/` outside of tests.
    ///
    /// Containers hide parts of `/sys`: a CPU without core information counts as a core of its
    /// own, one without a node as node 0.
    ///
    /// # Errors
    /// When even the list of online CPUs cannot be read.
    pub fn read(root: &Path) -> io::Result<Self> {
        let system = root.join("sys/devices/system");
        let online = read_list(&system.join("cpu/online"))?;
        let nodes = read_nodes(&system.join("node"));
        let cpus = online
            .iter()
            .map(|&id| {
                let list = system.join(format!("cpu/cpu{id}/topology/thread_siblings_list"));
                let mut siblings = read_list(&list).unwrap_or_else(|_| vec![id]);
                siblings.retain(|cpu| online.contains(cpu));
                let node = nodes
                    .iter()
                    .find(|(_, cpus)| cpus.contains(&id))
                    .map_or(0, |n| n.0);
                Cpu { id, node, siblings }
            })
            .collect();
        // Without `isolcpus` the file is empty and does not parse, which means that no CPU is isolated.
        let isolated = read_list(&system.join("cpu/isolated")).unwrap_or_default();
        Ok(Self::from_cpus(cpus).with_isolated(isolated))
    }

    /// Reads the running machine.
    ///
    /// # Errors
    /// As [`Topology::read`].
    pub fn read_host() -> io::Result<Self> {
        Self::read(Path::new("/"))
    }

    /// The online CPUs by number.
    pub fn cpus(&self) -> &[Cpu] {
        &self.cpus
    }

    /// The CPU with this number, if it is online.
    pub fn cpu(&self, id: usize) -> Option<&Cpu> {
        self.cpus.iter().find(|cpu| cpu.id == id)
    }
}

fn read_list(path: &Path) -> io::Result<Vec<usize>> {
    let text = std::fs::read_to_string(path)?;
    parse_cpu_list(&text).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{}: {error}", path.display()),
        )
    })
}

fn read_nodes(dir: &Path) -> Vec<(usize, Vec<usize>)> {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let number = path
                .file_name()?
                .to_str()?
                .strip_prefix("node")?
                .parse()
                .ok()?;
            // A memory node without CPUs has an empty list, which does not parse, so the node is skipped.
            Some((number, read_list(&path.join("cpulist")).ok()?))
        })
        .collect()
}

/// The CPUs the calling thread may run on (its affinity mask: taskset, cpusets, containers).
///
/// # Errors
/// When the kernel does not tell.
pub fn allowed_cpus() -> io::Result<Vec<usize>> {
    let cpus = core_affinity::get_core_ids().ok_or_else(io::Error::last_os_error)?;
    Ok(cpus.into_iter().map(|cpu| cpu.id).collect())
}

/// The CPUs that data cores may be pinned to: [`allowed_cpus`], and the isolated CPUs of the process's
/// cpuset unless somebody has narrowed the affinity mask.
///
/// # Errors
/// When the kernel does not tell.
pub fn usable_cpus(topology: &Topology) -> io::Result<Vec<usize>> {
    let mask = allowed_cpus()?;
    if topology.isolated.is_empty() {
        return Ok(mask);
    }
    // A seccomp filter may forbid the probe. No core could be pinned outside the affinity mask then.
    let cpuset = cpuset_cpus(topology).unwrap_or_else(|_| mask.clone());
    Ok(widen(mask, cpuset, topology))
}

/// Under `isolcpus` a process inherits its cpuset less the isolated CPUs. Any other mask was set on purpose.
fn widen(mask: Vec<usize>, cpuset: Vec<usize>, topology: &Topology) -> Vec<usize> {
    let inherited = cpuset.iter().filter(|cpu| !topology.is_isolated(**cpu));
    match inherited.eq(&mask) {
        true => cpuset,
        false => mask,
    }
}

/// Finds the cpuset by requesting all CPUs, since the kernel reduces an affinity mask to the cpuset under either
/// version of cgroups. It runs on a new thread, so that the caller's mask is unchanged.
fn cpuset_cpus(topology: &Topology) -> io::Result<Vec<usize>> {
    let online: Vec<usize> = topology.cpus.iter().map(|cpu| cpu.id).collect();
    let probe = move || pin_thread(0, &online).and_then(|()| allowed_cpus());
    let outcome = std::thread::Builder::new().spawn(probe)?.join();
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Lets the calling thread, and threads it starts later, run on these CPUs only.
///
/// # Errors
/// When no CPU of the list exists or may be used.
pub fn pin_current_thread(cpus: &[usize]) -> io::Result<()> {
    match *cpus {
        [id] if id < libc::CPU_SETSIZE as usize => {
            let pinned = core_affinity::set_for_current(core_affinity::CoreId { id });
            pinned.then_some(()).ok_or_else(io::Error::last_os_error)
        }
        _ => pin_thread(0, cpus),
    }
}

/// What `core_affinity` does not offer: a set of CPUs, or another thread (0 is the calling one).
pub(super) fn pin_thread(thread: libc::pid_t, cpus: &[usize]) -> io::Result<()> {
    // SAFETY: an all-zero set is a valid value of this plain bit array.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for &cpu in cpus.iter().filter(|&&cpu| cpu < libc::CPU_SETSIZE as usize) {
        // SAFETY: the number is below the size of the set.
        unsafe { libc::CPU_SET(cpu, &mut set) };
    }
    // SAFETY: `set` is live and of the size given.
    match unsafe { libc::sched_setaffinity(thread, size_of_val(&set), &raw const set) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Whether `thread` may run on a CPU outside `cpus`, which must be distinct. False for a thread that has ended.
pub(super) fn may_run_outside(thread: libc::pid_t, cpus: &[usize]) -> bool {
    let cpus = cpus.iter().filter(|&&cpu| cpu < libc::CPU_SETSIZE as usize);
    // SAFETY: all zeros are a valid set, which is live and of the size given. The numbers are below that size.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(thread, size_of_val(&set), &raw mut set);
        libc::CPU_COUNT(&set) as usize > cpus.filter(|&&cpu| libc::CPU_ISSET(cpu, &set)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn write(root: &Path, path: &str, text: &str) {
        let path = root.join("sys/devices/system").join(path);
        fs::create_dir_all(path.parent().expect("parent")).expect("directories");
        fs::write(path, text).expect("file");
    }

    #[test]
    fn reads_nodes_siblings_and_holes() {
        let root = tempfile::tempdir().expect("directory");
        write(root.path(), "cpu/online", "0-2,5\n");
        write(
            root.path(),
            "cpu/cpu0/topology/thread_siblings_list",
            "0,4\n",
        );
        write(
            root.path(),
            "cpu/cpu1/topology/thread_siblings_list",
            "1,5\n",
        );
        write(
            root.path(),
            "cpu/cpu5/topology/thread_siblings_list",
            "1,5\n",
        );
        write(root.path(), "node/node0/cpulist", "0-1,4-5\n");
        write(root.path(), "node/node1/cpulist", "2-3\n");
        write(root.path(), "node/node2/cpulist", "\n");
        write(root.path(), "cpu/isolated", "1-2\n");
        let topology = Topology::read(root.path()).expect("readable");
        let cpu = |id, node, siblings: &[usize]| Cpu {
            id,
            node,
            siblings: siblings.into(),
        };
        let expected = [
            cpu(0, 0, &[0]),
            cpu(1, 0, &[1, 5]),
            cpu(2, 1, &[2]),
            cpu(5, 0, &[1, 5]),
        ];
        assert_eq!(topology.cpus(), expected);
        assert_eq!(topology.cpu(4), None, "offline");
        assert_eq!(topology.isolated, [1, 2]);
    }

    #[test]
    fn only_an_inherited_mask_is_widened_and_only_to_the_cpuset() {
        let topology = Topology::from_cpus(Vec::new()).with_isolated(vec![2, 3]);
        let usable =
            |mask: &[usize], cpuset: &[usize]| widen(mask.into(), cpuset.into(), &topology);
        assert_eq!(usable(&[0, 1], &[0, 1, 2, 3]), [0, 1, 2, 3]);
        assert_eq!(usable(&[1], &[1, 2]), [1, 2]);
        assert_eq!(usable(&[0, 1], &[0, 1]), [0, 1]);
        for taskset in [&[0][..], &[3], &[0, 1, 2]] {
            assert_eq!(usable(taskset, &[0, 1, 2, 3]), taskset);
        }
    }

    #[test]
    fn a_machine_without_the_list_is_an_error() {
        let root = tempfile::tempdir().expect("directory");
        assert!(Topology::read(root.path()).is_err());
    }

    #[test]
    fn pinning_changes_the_mask_of_this_thread_only() {
        let before = allowed_cpus().expect("mask");
        let last = *before.last().expect("at least one");
        let inside = std::thread::spawn(move || {
            pin_current_thread(&[last]).expect("pinned");
            allowed_cpus().expect("mask")
        });
        assert_eq!(inside.join().expect("thread"), [last]);
        assert_eq!(allowed_cpus().expect("mask"), before);
        assert!(pin_current_thread(&[]).is_err());
    }
}
