//! Tests how a broker handles unknown environment variables, its settings, and unusual certificate files.

use std::process::Command;

use felix_uring::tls::{DevCa, IssueRequest};

use super::{Running, fetch, serve};
use crate::support::brokers::{BROKER, Brokers, FIRST};
use crate::support::client::{Client, refusal};
use crate::support::command::{Ran, felix, run};
use crate::support::{PATIENCE, eventually};

/// An X.509 version 1 certificate, which `openssl x509 -req` makes if it is run without `-extfile`.
const VERSION_1_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIHeMIGRAhRFcKCurobd85djV1WsBesA1qtU8zAFBgMrZXAwETEPMA0GA1UEAwwG
bm9kZS0xMCAXDTI2MTIyNDIzNTE1NVoYDzIxMjYxMTMwMjM1MTU1WjARMQ8wDQYD
VQQDDAZub2RlLTEwKjAFBgMrZXADIQDvFUD4jzJzPoxmjQ33G8762l3ZRzh920gc
aSwlDe/9FzAFBgMrZXADQQAn3va/BITM30uJegEmPaKKWd9Vc7H7t8ZgliM5xw5O
aRBbZQtLf66g3qHi74ooetmu/5k66sEsMbplYt4V398L
-----END CERTIFICATE-----
";

fn check_config(command: &mut Command) -> Ran {
    run(command.arg("--check-config"), PATIENCE)
}

/// Replaces the certificate of the first broker's client port with one from a new CA, and returns that CA.
fn reissue_for_clients(brokers: &Brokers, names: &[String], days: i64) -> DevCa {
    let issuer = DevCa::generate("issuing authority").unwrap();
    let issued = issuer
        .issue(&IssueRequest::for_broker(names, days))
        .unwrap();
    std::fs::write(brokers.file(0, "client-cert.pem"), issued.cert_pem).unwrap();
    std::fs::write(brokers.file(0, "client-key.pem"), issued.key_pem).unwrap();
    issuer
}

#[test]
fn variables_of_others_draw_a_warning_and_misspelt_settings_an_error() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let foreign = [
        "FELIX_SERVICE_HOST",
        "FELIX_PORT",
        "FELIX_CLIENT_PORT",
        "FELIX_URING_PORT_5000_UDP_ADDR",
        "FELIX_PUB_CONN_POOL",
        "FELIX_PUBLISH_QUEUE_DEPTH",
        "FELIX_CLIENT_CONFIG",
        "FELIX_CLI_CONFIG",
        "FELIX_AUTH_TOKEN",
        "FELIX_BROKERS",
        "FELIX_CA_FILE",
        "FELIX_TOKEN",
    ];
    Running::ready(
        &brokers,
        serve(&brokers).envs(foreign.map(|name| (name, "s3cret"))),
    )
    .stop_in_order();
    let log = brokers.log(0);
    assert!(
        foreign.iter().all(|name| log.contains(name)) && !log.contains("s3cret"),
        "{log}"
    );
    for misspelt in [
        "FELIX_CORE",
        "FELIX_DATADIR",
        "FELIX_QUORUM_TIMEOUT",
        "FELIX_CLIENT_CERT_FILE",
    ] {
        let ran = check_config(serve(&brokers).env(misspelt, "1"));
        assert!(
            ran.code() == 2 && ran.stderr.contains("did you mean"),
            "{ran:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_trust_the_exported_certificate() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let exported = brokers.file(0, "exported.pem");
    let mut command = serve(&brokers);
    command
        .env_remove("FELIX_CLIENT_CERT")
        .env_remove("FELIX_CLIENT_KEY");
    let _running = Running::ready(&brokers, command.env("FELIX_TLS_CERT_EXPORT", &exported));
    let client = Client::dial(brokers.cluster.node(0).client_addr(), &exported, None)
        .await
        .unwrap();
    client
        .stream(&brokers.token())
        .await
        .must_publish(FIRST, b"x")
        .await;
    assert!(
        !std::fs::read_to_string(exported)
            .unwrap()
            .contains("PRIVATE KEY")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_configured_frame_limit_is_enforced() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args
            .push("--max-client-frame-bytes=100000".into())
    });
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    let (code, _) = refusal(stream.publish(FIRST, vec![0; 100_001]).await);
    assert_eq!(code, "limit_exceeded");
    assert_eq!(stream.must_publish(FIRST, vec![0; 99_000]).await, 0);
}

#[test]
fn the_time_left_of_each_certificate_is_a_metric() {
    const NAME: &str = "felix_tls_certificate_expiry_seconds";
    let mut brokers = Brokers::prepare_with(1, |_| {});
    reissue_for_clients(&brokers, &["localhost".into()], 10);
    brokers.start_node(0);
    eventually("the metric", || {
        fetch(&brokers, "/metrics").1.contains(&format!("{NAME}{{"))
    });
    let days = |of: &str| brokers.metric(0, &format!("{NAME}{{use=\"{of}\"}}")) / 86_400.0;
    assert_eq!(days("client").round(), 10.0);
    assert!(days("internal") > 30.0 && days("internal_ca") > 30.0);
    eventually("the warning", || {
        brokers.log(0).contains("client certificate expires in")
    });
}

#[test]
fn a_version_1_certificate_is_named_as_such() {
    let brokers = Brokers::prepare_with(1, |_| {});
    std::fs::write(brokers.file(0, "client-cert.pem"), VERSION_1_CERTIFICATE).unwrap();
    let ran = check_config(&mut serve(&brokers));
    assert_eq!(ran.code(), 2);
    assert!(
        ran.stderr.contains("version 1") && !ran.stderr.contains("damaged"),
        "{ran:?}"
    );
}

#[test]
fn a_certificate_that_clients_may_refuse_draws_warnings() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let warned = || {
        let ran = check_config(&mut serve(&brokers));
        assert_eq!(ran.code(), 0, "{ran:?}");
        ["no subject alternative name", "intermediate"].map(|words| ran.stdout.contains(words))
    };
    assert_eq!(warned(), [false, false]);
    let issuer = reissue_for_clients(&brokers, &[], 365);
    assert_eq!(warned(), [true, true]);
    let file = brokers.file(0, "client-cert.pem");
    std::fs::write(
        &file,
        std::fs::read_to_string(&file).unwrap() + issuer.cert_pem(),
    )
    .unwrap();
    assert_eq!(warned(), [true, false]);
}

#[test]
fn a_byte_order_mark_in_pem_files_is_ignored() {
    let brokers = Brokers::prepare_with(1, |_| {});
    for file in [
        brokers.file(0, "peer-cert.pem"),
        brokers.file(0, "client-key.pem"),
        brokers.cluster.ca().into(),
    ] {
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, format!("\u{feff}{text}")).unwrap();
    }
    let ran = check_config(&mut serve(&brokers));
    assert_eq!(ran.code(), 0, "{ran:?}");
}

#[test]
fn check_reads_the_broker_file_under_either_name() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let printed = run(
        serve(&brokers).args(["--cores=255-255", "--print-config"]),
        PATIENCE,
    );
    let mut check = felix(&["check", "--config"]);
    check.arg(brokers.file(0, "broker.toml"));
    std::fs::write(brokers.file(0, "felix-uring.toml"), &printed.stdout).unwrap();
    let ran = run(&mut check, PATIENCE);
    assert!(ran.stdout.contains("CPU 255"), "{ran:?}");
    std::fs::write(
        brokers.file(0, "broker.toml"),
        printed.stdout.replace("255-255", "1"),
    )
    .unwrap();
    let ran = run(&mut check, PATIENCE);
    assert_eq!(ran.code(), 0, "{ran:?}");
}

#[test_host::needs(userns)]
#[test]
fn check_knows_that_root_of_a_user_namespace_is_charged_for_locked_memory() {
    let script = r#"ulimit -l 1024 && exec "$0" check --queue-depth 32768"#;
    let ran = run(
        Command::new("unshare").args(["-Ur", "sh", "-c", script, BROKER]),
        PATIENCE,
    );
    assert_eq!(ran.code(), 6, "{ran:?}");
    assert!(
        ran.stdout.contains("MEMLOCK") && !ran.stdout.contains("not charged"),
        "{ran:?}"
    );
}

#[test]
fn check_config_tells_of_cores_that_serve_refuses() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let ran = check_config(serve(&brokers).env("FELIX_CORES", "300"));
    assert!(
        ran.code() == 2 && ran.stderr.contains("at most 256"),
        "{ran:?}"
    );
    let ran = check_config(serve(&brokers).env("FELIX_CORES", "8191-8191"));
    assert!(
        ran.code() == 0 && ran.stdout.contains("would not start on this host"),
        "{ran:?}"
    );
}

#[test]
fn a_variable_that_overrides_the_files_catalog_draws_a_warning() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let catalog = brokers.cluster.catalog();
    let (file, other) = (
        catalog.with_file_name("broker.toml"),
        catalog.with_file_name("other.toml"),
    );
    std::fs::copy(catalog, &other).unwrap();
    let data_dir = brokers.cluster.node(0).data_dir();
    let text = format!("node-id = 'node-1'\ndata-dir = {data_dir:?}\ncatalog = {catalog:?}\n");
    std::fs::write(&file, text).unwrap();
    for command in [&["serve", "--check-config"][..], &["check"]] {
        for (variable, overrides) in [(catalog, false), (&other, true)] {
            let mut command = felix(command);
            command
                .arg("--config")
                .arg(&file)
                .env("FELIX_CATALOG", variable);
            let ran = run(&mut command, PATIENCE);
            assert_eq!(
                ran.text().contains("overrides catalog"),
                overrides,
                "{ran:?}"
            );
        }
    }
}

#[test]
fn an_intermediate_and_the_admin_certificate_warn_before_they_expire() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let issuer = reissue_for_clients(&brokers, &["localhost".into()], 365);
    let issue = |days| issuer.issue(&IssueRequest::for_broker(&["localhost".into()], days));
    let (admin, intermediate) = (issue(20).unwrap(), issue(10).unwrap());
    let chain = brokers.file(0, "client-cert.pem");
    let own = std::fs::read_to_string(&chain).unwrap();
    std::fs::write(&chain, own + &intermediate.cert_pem).unwrap();
    let files = ["admin-cert.pem", "admin-key.pem"].map(|name| brokers.file(0, name));
    std::fs::write(&files[0], admin.cert_pem).unwrap();
    std::fs::write(&files[1], admin.key_pem).unwrap();
    let mut command = serve(&brokers);
    command
        .env("FELIX_ADMIN_CERT", &files[0])
        .env("FELIX_ADMIN_KEY", &files[1]);
    let _running = Running::ready(&brokers, &mut command);
    brokers.wait_log(0, "the client_intermediate certificate expires in");
    brokers.wait_log(0, "the admin certificate expires in");
}
