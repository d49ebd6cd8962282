//! A host booted with `isolcpus`, imitated by a mount namespace and an affinity mask.

use std::process::Command;

use shard_executor::topology::allowed_cpus;

use super::{Running, serve};
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::{PATIENCE, eventually};

/// Wraps the command `inner` so that it runs on the CPUs `mask`, and sees the CPUs `isolated` listed as isolated.
fn on_host(brokers: &Brokers, isolated: &[usize], mask: &[usize], inner: &Command) -> Command {
    let list = |cpus: &[usize]| {
        cpus.iter()
            .map(usize::to_string)
            .collect::<Vec<_>>()
            .join(",")
    };
    let file = brokers.file(0, "isolated");
    std::fs::write(&file, list(isolated)).unwrap();
    let script = r#"mount --bind "$0" /sys/devices/system/cpu/isolated && exec taskset -c "$@""#;
    let mut command = Command::new("unshare");
    command
        .args(["-Urm", "sh", "-c", script])
        .arg(file)
        .arg(list(mask));
    command.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

#[test_host::needs(all_cpus, two_cpus, userns)]
#[test]
fn isolated_cpus_take_the_data_cores_and_no_control_thread() {
    // Isolate the first CPU, which `--cores N` would otherwise choose last.
    let cpus = allowed_cpus().unwrap();
    let (isolated, others) = cpus.split_at(1);
    let (cpu, brokers) = (isolated[0], Brokers::prepare_with(1, |_| {}));
    for cores in ["1".to_owned(), format!("{cpu}-{cpu}")] {
        let check = felix(&["check", "--cores", &cores]);
        let ran = run(&mut on_host(&brokers, isolated, others, &check), PATIENCE);
        let chosen = format!("data cores on CPU {cpu},");
        assert!(ran.code() == 0 && ran.stdout.contains(&chosen), "{ran:?}");
    }
    // If the affinity mask is not the default (all non-isolated CPUs), the operator set it, so `check` refuses CPUs
    // outside it.
    let check = felix(&["check", "--cores", &format!("{0}-{0}", others[0])]);
    let ran = run(&mut on_host(&brokers, &cpus, isolated, &check), PATIENCE);
    assert!(
        ran.code() == 6 && ran.stdout.contains("may not use it"),
        "{ran:?}"
    );

    let mut command = on_host(&brokers, isolated, others, &serve(&brokers));
    let broker = Running::ready(&brokers, command.stderr(std::process::Stdio::null()));
    eventually("only the data core on the isolated CPU", || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", broker.0.id())).unwrap();
        let there: Vec<String> = tasks
            .filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("status")).ok())
            .filter(|status| !status.starts_with("Name:\tiou-"))
            .filter(|status| {
                let list = status
                    .lines()
                    .find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
                shard_executor::topology::parse_cpu_list(list.unwrap())
                    .unwrap()
                    .contains(&cpu)
            })
            .collect();
        matches!(&there[..], [core] if core.starts_with("Name:\tcore0"))
    });
}
