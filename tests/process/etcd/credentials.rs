//! How a broker authenticates to etcd, with TLS certificates or a password.

use std::fs::write;

use felix_uring::cluster::{free_ports, EtcdMember, EtcdSpec};
use felix_uring::tls::{DevCa, IssueRequest};

use super::harness::{eventually, prepare, refused_start};
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::replica_set::LATER;

fn restart_etcd(brokers: &mut Brokers) {
    brokers.etcd_mut().members[0].kill();
    brokers.etcd_mut().start_all().unwrap();
}

#[test]
fn certificates_are_verified_read_again_and_named_when_expired() {
    let Some(mut brokers) = prepare(1, |_| {}) else {
        return;
    };
    let dir = brokers.cluster.dir().to_owned();
    let file = |name: &str| dir.join(name).display().to_string();
    let ca = DevCa::generate("etcd").unwrap();
    let issue = |name: &str, days| {
        let mut request = IssueRequest::for_broker(&["localhost".into()], days);
        request.not_before -= time::Duration::days(9);
        let issued = ca.issue(&request).unwrap();
        write(file(&format!("{name}.key")), issued.key_pem).unwrap();
        write(file(&format!("{name}.crt")), issued.cert_pem).unwrap();
    };
    write(file("etcd.ca"), ca.cert_pem()).unwrap();
    issue("etcd", 1);
    let port = free_ports(1).unwrap()[0];
    let member = &mut brokers.etcd_mut().members[0];
    let flags = [
        format!(
            "--listen-client-urls=http://{},https://127.0.0.1:{port}",
            member.client_addr
        ),
        format!("--cert-file={}", file("etcd.crt")),
        format!("--key-file={}", file("etcd.key")),
        format!("--trusted-ca-file={}", file("etcd.ca")),
        "--client-cert-auth".into(),
    ];
    member.command.args.extend(flags.map(Into::into));
    restart_etcd(&mut brokers);

    std::fs::copy(brokers.cluster.ca(), file("own.ca")).unwrap();
    let node = brokers.cluster.node_mut(0);
    node.set_flag("--catalog", format!("etcds://localhost:{port}"));
    assert!(refused_start(node.command_mut()).contains("must be set for etcds://"));
    node.set_flag("--catalog-ca", file("own.ca"));
    node.set_flag("--catalog-cert", file("own.crt"));
    node.set_flag("--catalog-key", file("own.key"));
    issue("own", -1);
    assert!(refused_start(node.command_mut()).contains("expired"));
    issue("own", 1);
    node.start().unwrap();
    brokers.wait_trouble(0, "UnknownIssuer");
    write(file("own.ca"), ca.cert_pem()).unwrap();
    brokers.start_all();

    issue("own", -1);
    restart_etcd(&mut brokers);
    brokers.wait_trouble(0, "own.crt: the certificate expired");
    issue("own", 1);
    brokers.wait_following(0);
}

#[test]
fn a_password_is_read_again_and_a_lost_token_replaced() {
    let Some(mut brokers) = prepare(1, |_| {}) else {
        return;
    };
    for line in [
        "user add root:r",
        "user add felix:first-secret",
        "role add felix",
        "role grant-permission felix --prefix readwrite /felix-uring/",
        "user grant-role felix felix",
        "auth enable",
    ] {
        brokers.etcdctl(line);
    }
    let file = brokers.file(0, "password");
    write(&file, "wrong-secret\n").unwrap();
    let node = brokers.cluster.node_mut(0);
    node.set_flag("--catalog-user", "felix");
    node.set_flag("--catalog-password-file", &file);
    node.start().unwrap();
    brokers.wait_trouble(0, "authentication failed");
    write(&file, "first-secret\n").unwrap();
    brokers.start_node(0);

    // Deleting the etcd user invalidates its authentication tokens.
    write(&file, "second-secret").unwrap();
    let as_root = |line| brokers.etcdctl(&format!("--user root:r {line}"));
    as_root("user delete felix");
    as_root("user add felix:second-secret");
    as_root("user grant-role felix felix");
    as_root("del /felix-uring/live/node-1");
    eventually("a new registration", || {
        as_root("get /felix-uring/live/node-1")["count"] == 1
    });
    let shown = brokers.log(0) + &brokers.cluster.node(0).status().unwrap().to_string();
    assert!(!shown.contains("-secret"), "{shown}");
}

/// Creates the etcd users `root` and `felix` (without permissions), and makes the broker log in as `felix`.
fn require_password(brokers: &mut Brokers) {
    for line in [
        "user add root:r",
        "user add felix:secret",
        "role add felix",
        "user grant-role felix felix",
    ] {
        brokers.etcdctl(&format!("--command-timeout=30s {line}"));
    }
    let file = brokers.file(0, "password");
    write(&file, "secret").unwrap();
    let node = brokers.cluster.node_mut(0);
    node.set_flag("--catalog-user", "felix");
    node.set_flag("--catalog-password-file", &file);
}

const GRANT: &str = "role grant-permission felix --prefix readwrite /felix-uring/";

#[test]
fn a_login_may_take_longer_than_a_request() {
    // At this bcrypt cost, etcd takes about two seconds to hash a password.
    let Some(mut brokers) = prepare(1, |spec| {
        let etcd = spec.etcd.as_mut().unwrap();
        etcd.extra_args.push("--bcrypt-cost=15".into());
    }) else {
        return;
    };
    require_password(&mut brokers);
    brokers.etcdctl(GRANT);
    brokers.etcdctl("auth enable");
    brokers.start_node(0);
    let mut status = felix(&[
        "cluster",
        "status",
        "--catalog-user=felix",
        "--catalog-password-file",
    ]);
    status.arg(brokers.file(0, "password"));
    let ran = run(status.env("FELIX_CATALOG", brokers.etcd().url()), LATER);
    assert_eq!(ran.code(), 0, "{}", ran.text());
}

#[test]
fn one_login_serves_all_members_and_outlasts_denied_requests() {
    let Some(mut brokers) = prepare(1, |spec| spec.etcd = Some(EtcdSpec::new(3))) else {
        return;
    };
    require_password(&mut brokers);
    brokers.etcdctl("auth enable");
    brokers.cluster.node_mut(0).start().unwrap();
    let count = |member: &EtcdMember, code: &str, method: &str| -> u32 {
        let metrics = felix_uring::admin::get(member.client_addr, "/metrics", LATER)
            .unwrap()
            .body;
        let counter =
            format!(r#"grpc_server_handled_total{{grpc_code="{code}",grpc_method="{method}""#);
        let line = metrics.lines().find(|line| line.starts_with(&counter));
        line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
    };
    // Each denied request makes the broker try the next etcd server.
    let members = || brokers.etcd().members.iter();
    eventually("a denied read on every member", || {
        members().all(|it| count(it, "PermissionDenied", "Range") > 0)
    });
    assert_eq!(
        members()
            .map(|it| count(it, "OK", "Authenticate"))
            .sum::<u32>(),
        1
    );
    brokers.etcdctl(&format!("--user root:r {GRANT}"));
    brokers.start_node(0);
}
