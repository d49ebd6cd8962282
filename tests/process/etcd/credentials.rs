//! How a broker authenticates to etcd, with TLS certificates or a password.

use std::collections::HashMap;
use std::fs::write;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread::spawn;

use felix_uring::tls::{DevCa, IssueRequest};
use felix_uring_server::local_cluster::{EtcdMember, EtcdSpec, free_ports};

use super::harness::{prepare, refused_start, sleep_s};
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::{PATIENCE, eventually};

fn restart_etcd(brokers: &mut Brokers) {
    brokers.etcd_mut().members[0].kill();
    brokers.etcd_mut().start_all().unwrap();
}

#[test_host::needs(etcd)]
#[test]
fn certificates_are_verified_read_again_and_named_when_expired() {
    let mut brokers = prepare(1, |_| {});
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

#[test_host::needs(etcd)]
#[test]
fn a_password_is_read_again_and_a_lost_token_replaced() {
    let mut brokers = prepare(1, |_| {});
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
    let shown = brokers.log(0) + &brokers.status(0).to_string();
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
        brokers.etcdctl(line);
    }
    let file = brokers.file(0, "password");
    write(&file, "secret").unwrap();
    let node = brokers.cluster.node_mut(0);
    node.set_flag("--catalog-user", "felix");
    node.set_flag("--catalog-password-file", &file);
}

const GRANT: &str = "role grant-permission felix --prefix readwrite /felix-uring/";

/// Starts a proxy for etcd that holds back each request with the password for two seconds, as a slow hash would.
fn slow_logins(etcd: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(etcd) else {
                return;
            };
            let [mut from, mut to] = [&far, &near].map(|it| it.try_clone().unwrap());
            spawn(move || std::io::copy(&mut from, &mut to));
            spawn(move || pass_frames(near, far));
        }
    });
    addr
}

/// Passes HTTP/2 frames on. Only a login's stream is held back, so that pings and other requests are still answered.
fn pass_frames(mut from: TcpStream, mut to: TcpStream) -> std::io::Result<()> {
    const PREFACE_BYTES: u64 = 24;
    std::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to)?;
    let (to, mut held) = (Arc::new(Mutex::new(to)), HashMap::new());
    loop {
        let mut header = [0; 9];
        from.read_exact(&mut header)?;
        let mut payload =
            vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
        from.read_exact(&mut payload)?;
        let (stream, frame) = (header[5..].to_vec(), [&header[..], &payload].concat());
        if payload.windows(6).any(|it| it == b"secret") {
            let ((sender, frames), to) = (channel::<Vec<u8>>(), Arc::clone(&to));
            spawn(move || {
                sleep_s(2);
                frames
                    .iter()
                    .try_for_each(|it| to.lock().unwrap().write_all(&it))
            });
            held.insert(stream.clone(), sender);
        }
        match held.get(&stream) {
            Some(sender) => drop(sender.send(frame)),
            None => to.lock().unwrap().write_all(&frame)?,
        }
    }
}

#[test_host::needs(etcd)]
#[test]
fn a_login_may_take_longer_than_a_request() {
    let mut brokers = prepare(1, |_| {});
    require_password(&mut brokers);
    brokers.etcdctl(GRANT);
    brokers.etcdctl("auth enable");
    let url = format!(
        "etcd://{}",
        slow_logins(brokers.etcd().members[0].client_addr)
    );
    brokers.cluster.node_mut(0).set_flag("--catalog", &url);
    brokers.start_node(0);
    let mut status = felix(&[
        "cluster",
        "status",
        "--catalog-user=felix",
        "--catalog-password-file",
    ]);
    status.arg(brokers.file(0, "password"));
    let ran = run(status.env("FELIX_CATALOG", url), PATIENCE);
    assert_eq!(ran.code(), 0, "{}", ran.text());
}

#[test_host::needs(etcd)]
#[test]
fn one_login_serves_all_members_and_outlasts_denied_requests() {
    let mut brokers = prepare(1, |spec| spec.etcd = Some(EtcdSpec::new(3)));
    require_password(&mut brokers);
    brokers.etcdctl("auth enable");
    brokers.cluster.node_mut(0).start().unwrap();
    let count = |member: &EtcdMember, code: &str, method: &str| -> u32 {
        let metrics = felix_uring_server::admin::get(member.client_addr, "/metrics", PATIENCE)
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
