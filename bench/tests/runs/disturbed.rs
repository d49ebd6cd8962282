//! Runs on a running cluster that end in a report although something is in their way.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use felix_uring_server::local_cluster::{Cluster, ShardedSpec};
use serde_json::Value;

use crate::running_cluster::cluster_spec;
use crate::{outcome, text};

const HOUR: Duration = Duration::from_secs(3600);
const NAME: &str = "stream/t1/default/load";

/// Two brokers, each of which leads one shard of `NAME`.
fn start_cluster(dir: &Path, retention_bytes: Option<u64>) -> Cluster {
    let mut spec = cluster_spec(dir, 2);
    // Retention trims only once a segment is full.
    spec.extra_args
        .retain(|flag| !flag.starts_with("--segment-bytes"));
    spec.extra_args.push("--segment-bytes=12MiB".into());
    spec.streams = vec![ShardedSpec {
        retention_bytes,
        ..ShardedSpec::new("load", 2).led_by(&[0, 1])
    }];
    Cluster::start(&spec).unwrap()
}

/// The tool in a shell that has the cluster's variables.
fn in_shell(cluster: &Cluster, line: &str, json: &Path) -> Command {
    let brokers =
        [0, 1].map(|node| format!("localhost:{}", cluster.node(node).client_addr().port()));
    let mut command = Command::new(crate::program());
    command
        .args(line.split_whitespace())
        .args([NAME, "--warmup", "0", "--json"])
        .arg(json)
        .env("FELIX_BROKERS", brokers.join(","))
        .env("FELIX_CA_FILE", cluster.ca())
        .env("FELIX_AUTH_TOKEN", cluster.token(HOUR).unwrap())
        .env_remove("FELIX_SERVER_NAME")
        .env_remove("FELIX_TOKEN");
    command
}

fn read(json: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(json).expect("a report")).unwrap()
}

/// Ends the tool if a test fails before it has interrupted it.
struct Load(Child);

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Load {
    /// Waits until a metric of a broker is above `floor`.
    fn await_metric(&mut self, cluster: &Cluster, node: usize, name: &str, floor: f64) {
        let deadline = Instant::now() + Duration::from_secs(300);
        while metric(cluster, node, name) <= floor {
            assert!(self.0.try_wait().unwrap().is_none(), "the tool has ended");
            assert!(Instant::now() < deadline, "{name} stays at {floor}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Sums a metric over all its labels.
fn metric(cluster: &Cluster, node: usize, name: &str) -> f64 {
    let text = cluster.node(node).metrics().unwrap();
    let samples = text
        .lines()
        .filter(|line| line.split(['{', ' ']).next() == Some(name));
    samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

#[test]
fn retention_a_restart_a_death_and_an_interrupt_do_not_cost_the_report() {
    const RECORDS: &str = "felix_storage_commit_group_records_total";
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let json = dir.path().join("run.json");
    let mut cluster = start_cluster(dir.path(), Some(64 << 10));
    let line = format!(
        "forward --direct --rate 100 --batch 1 --payload-bytes 64KiB --rounds 1000 --duration 1s \
         --request-timeout 2s --admin {},{}",
        cluster.node(0).admin_addr(),
        cluster.node(1).admin_addr()
    );
    let load = in_shell(&cluster, &line, &json)
        .stdout(Stdio::null())
        .spawn();
    let mut load = Load(load.unwrap());
    load.await_metric(&cluster, 1, "felix_storage_retention_raises_total", 0.0);
    cluster.node_mut(1).restart().unwrap();
    load.await_metric(&cluster, 1, RECORDS, 0.0);
    cluster.node_mut(1).kill().unwrap();
    // More records than a round sends, so that one has begun without the broker.
    let floor = metric(&cluster, 0, RECORDS) + 100.0;
    load.await_metric(&cluster, 0, RECORDS, floor);
    // SAFETY: the call takes no pointers.
    unsafe { libc::kill(load.0.id() as i32, libc::SIGINT) };
    assert_eq!(load.0.wait().unwrap().signal(), Some(libc::SIGINT));

    let report = read(&json);
    let of = |path: &str| report.pointer(path).and_then(Value::as_u64).expect(path);
    assert_eq!(report["verify"]["findings"], serde_json::json!([]));
    assert!(of("/verify/checked") > 0 && of("/workload/rounds") < 1000);
    assert!(of("/verify/checked") + of("/unverified/records") >= of("/result/records"));
    let warnings = report["warnings"].to_string();
    for part in ["interrupted", cluster.node(1).node_id()] {
        assert!(warnings.contains(part), "{warnings}");
    }
    assert_eq!(outcome(&format!("plot {}", json.display())).0, Some(0));
}

#[test]
fn a_token_that_cannot_read_and_a_p99_that_is_not_held_are_reported_as_such() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [json, token, svg] = ["run.json", "token", "rate.svg"].map(|name| dir.path().join(name));
    let cluster = start_cluster(dir.path(), None);
    let publish = vec!["stream.publish:stream:t1/default/load".into()];
    std::fs::write(&token, cluster.token_with(publish, HOUR).unwrap()).unwrap();
    let mut forward = in_shell(
        &cluster,
        "forward --rate 100 --batch 1 --rounds 1 --duration 2s",
        &json,
    );
    let output = forward.arg("--token-file").arg(&token).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert!(text(&output).contains("NOT VERIFIED"), "{}", text(&output));
    let report = read(&json);
    let unverified = &report["unverified"];
    assert!(report["result"]["records"].as_u64() > Some(0));
    assert!(unverified["records"].as_u64() >= report["result"]["records"].as_u64());
    assert!(
        unverified["reasons"]
            .to_string()
            .contains("could not be read")
    );
    assert_eq!(report["verify"]["missing"], 0);

    let mut sweep = in_shell(&cluster, "sweep --rates 100 --rounds 1 --p99 1us", &json);
    let output = sweep.arg("--plot").arg(&svg).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    let printed = text(&output);
    // The window is tried with --rates too, but at that rate and not in a closed loop.
    let (_, trial) = printed.split_once("--in-flight 64: ").expect(&printed);
    let (rate, _) = trial.split_once(" records/s").unwrap();
    let rate: u64 = rate.replace(',', "").parse().unwrap();
    assert!(rate <= 200, "{printed}");
    let report = read(&json);
    assert!(
        report["answer"]
            .as_str()
            .unwrap()
            .starts_with("no rate is held")
    );
    assert!(report["verify"]["checked"].as_u64() > Some(0), "{report}");
    assert!(
        std::fs::read_to_string(svg)
            .unwrap()
            .contains("holds no rate")
    );
}
