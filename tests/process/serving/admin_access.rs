//! The admin port behind TLS and a token.

use felix_uring_server::admin::get;

use crate::etcd::harness::prepare;
use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};

const TOKENS: [&str; 2] = ["0123456789abcdef", "fedcba9876543210"];

/// Starts the broker with the first of two admin tokens, and returns the files of both tokens.
fn protect(brokers: &mut Brokers, has_tls: bool) -> [String; 2] {
    let dir = brokers.cluster.dir().to_owned();
    let [own, files @ ..] = [("own", 0), ("first", 0), ("second", 1)].map(|(name, token)| {
        std::fs::write(dir.join(name), format!("{}\n", TOKENS[token])).unwrap();
        dir.join(name).display().to_string()
    });
    let [cert, key] = ["client-cert.pem", "client-key.pem"].map(|name| brokers.file(0, name));
    let args = &mut brokers.cluster.node_mut(0).command_mut().args;
    args.extend(["--admin-token-file".into(), own.into()]);
    if has_tls {
        args.extend([
            "--admin-cert".into(),
            cert.into(),
            "--admin-key".into(),
            key.into(),
        ]);
    }
    brokers.start_node(0);
    files
}

#[test]
fn all_but_the_health_paths_need_a_token_that_can_be_replaced() {
    let mut brokers = Brokers::prepare_with(1, |_| {});
    let [first, second] = protect(&mut brokers, false);
    let admin = brokers.cluster.node(0).admin_addr();
    for (path, status) in [
        ("/live", 200),
        ("/ready", 200),
        ("/status", 401),
        ("/metrics", 401),
        ("/catalog", 401),
        ("/none", 401),
    ] {
        assert_eq!(get(admin, path, PATIENCE).unwrap().status, status, "{path}");
    }
    let codes = || {
        [&first, &second].map(|file| {
            run(
                &mut felix(&["status", &admin.to_string(), "--admin-token-file", file]),
                PATIENCE,
            )
            .code()
        })
    };
    assert_eq!(codes(), [0, 4]);
    let own = brokers.cluster.dir().join("own");
    std::fs::write(&own, TOKENS.join("\n")).unwrap();
    assert_eq!(codes(), [0, 0]);
    std::fs::write(&own, TOKENS[1]).unwrap();
    assert_eq!(codes(), [4, 0]);
    std::fs::write(&own, "").unwrap();
    assert_eq!(get(admin, "/status", PATIENCE).unwrap().status, 503);
    assert!(!brokers.log(0).contains(TOKENS[0]));
}

#[test_host::needs(etcd)]
#[test]
fn a_recovery_takes_its_keys_only_from_ports_that_it_has_verified() {
    let mut brokers = prepare(1, |_| {});
    let [token, _] = protect(&mut brokers, true);
    let admin = brokers.cluster.node(0).admin_addr();
    assert_eq!(get(admin, "/ready", PATIENCE).unwrap().status, 200);
    assert_eq!(get(admin, "/catalog", PATIENCE).unwrap().status, 403);
    let foreign = Brokers::prepare_with(1, |_| {});
    let recover = |ca: &Brokers| {
        let mut command = felix(&[
            "cluster",
            "recover",
            "--dry-run",
            "--catalog",
            &brokers.etcd().url(),
        ]);
        command
            .env("FELIX_ADMIN_TOKEN_FILE", &token)
            .arg("--admin-ca")
            .arg(ca.cluster.ca());
        run(&mut command, PATIENCE)
    };
    let ran = recover(&brokers);
    assert!(
        ran.code() == 0 && ran.text().contains("from 1 of 1 brokers"),
        "{ran:?}"
    );
    let ran = recover(&foreign);
    assert!(
        ran.code() == 3 && ran.text().contains("certificate"),
        "{ran:?}"
    );
}
