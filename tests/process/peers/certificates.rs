//! Tests that a refused peer certificate is logged by both brokers and causes no reconnect loop, and that a broker
//! whose own certificate is unusable says so and does not start.

use std::path::PathBuf;
use std::time::Duration;

use felix_uring::tls::{DevCa, IssueRequest, IssuedCert};
use felix_uring::wire::client::RetryClass;
use time::OffsetDateTime;

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, SECOND, scratch};
use crate::support::client::{Client, refusal};
use crate::support::command::{Ran, felix, run};
use crate::support::owner::ScriptedOwner;
use crate::support::transport::Identity;

fn read_ca(brokers: &Brokers) -> DevCa {
    let read = |path: PathBuf| std::fs::read_to_string(path).expect("a file of the authority");
    let cert = read(brokers.cluster.ca().to_path_buf());
    let key = read(brokers.cluster.dir().join("ca-key.pem"));
    DevCa::from_pem(&cert, &key).expect("the authority")
}

fn request(name: &str) -> IssueRequest {
    // Valid for long enough that there is no expiry warning.
    IssueRequest::for_broker(&[name.to_string()], 90)
}

fn expired(name: &str) -> IssueRequest {
    let now = OffsetDateTime::now_utc();
    IssueRequest {
        not_before: now - time::Duration::days(30),
        not_after: now - time::Duration::days(1),
        ..request(name)
    }
}

fn issue(ca: &DevCa, request: &IssueRequest) -> IssuedCert {
    ca.issue(request).expect("a certificate")
}

fn identity(issued: &IssuedCert) -> Identity {
    Identity {
        cert_pem: issued.cert_pem.clone(),
        key_pem: issued.key_pem.clone(),
    }
}

/// Asserts that node 0 rejects `owner`, does not dial it for each publish, counts the failed handshake under the
/// metric label `reason`, and logs `words`.
async fn assert_owner_is_refused(
    brokers: &Brokers,
    owner: ScriptedOwner,
    reason: &str,
    words: &str,
) {
    let token = brokers.token();
    let client = Client::connect(brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for _ in 0..5 {
        // The publish was never forwarded to the owner, so its refusal is retryable.
        let said = refusal(stream.publish(SECOND, b"x").await);
        assert_eq!(said, ("shard_unavailable".to_string(), RetryClass::Retry));
        stream.must_publish(FIRST, b"local").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let attempts = owner.attempts.load(std::sync::atomic::Ordering::Relaxed);
    // One of them announces the data directory.
    assert!(attempts <= 3, "{attempts} handshakes");
    let failed = format!("felix_handshakes_failed_total{{reason=\"{reason}\"}}");
    brokers.wait_metric(0, &failed, 1.0);
    brokers.wait_log(0, words);
}

/// A peer that was refused is not dialled again during a test.
const LONG_BACKOFF: &str = "--peer-refused-backoff-ms=3600000";

fn ingress() -> Brokers {
    Brokers::one_of_two(&[LONG_BACKOFF])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_with_an_expired_certificate_is_refused() {
    let brokers = ingress();
    let identity = identity(&issue(&read_ca(&brokers), &expired("node-2")));
    let owner = ScriptedOwner::start_as(&brokers, 1, &identity, "node-2");
    assert_owner_is_refused(&brokers, owner, "peer_tls", "peer link refused").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_of_another_authority_is_refused() {
    let brokers = ingress();
    let foreign = DevCa::generate("another authority").expect("an authority");
    let identity = identity(&issue(&foreign, &request("node-2")));
    let owner = ScriptedOwner::start_as(&brokers, 1, &identity, "node-2");
    assert_owner_is_refused(&brokers, owner, "peer_tls", "peer link refused").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_with_another_node_s_certificate_is_refused() {
    let brokers = ingress();
    let identity = identity(&issue(&read_ca(&brokers), &request("node-3")));
    let owner = ScriptedOwner::start_as(&brokers, 1, &identity, "node-2");
    assert_owner_is_refused(&brokers, owner, "peer_tls", "peer link refused").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_greets_as_another_node_is_refused() {
    let brokers = ingress();
    let identity = brokers.peer_identity(1);
    let owner = ScriptedOwner::start_as(&brokers, 1, &identity, "node-3");
    let words = "peer link refused";
    assert_owner_is_refused(&brokers, owner, "hello_wrong_node", words).await;
    // Node 0 now delays redialling the address at which the wrong node answered, but dials a new address at once.
    let (mut right, addr) = ScriptedOwner::start_anywhere(&brokers, &identity, "node-2");
    brokers.set_internal_addr("node-2", addr);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let answering = async { right.next().await.stored_at(9).await };
    tokio::join!(stream.publish_until_taken(SECOND), answering);
}

/// Node 1 refuses node 0's peer certificate. Node 0's own startup check accepts it, because node 0 trusts the issuing
/// CA.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_whose_own_certificate_is_refused_says_so() {
    let foreign = DevCa::generate("another authority").expect("an authority");
    let mut brokers = Brokers::prepare_with(3, |spec| spec.extra_args.push(LONG_BACKOFF.into()));
    // Give node 0 a certificate from a second CA. Node 0 trusts both CAs; the other nodes trust only the cluster's.
    let both = brokers.cluster.dir().join("both.pem");
    let ours = std::fs::read_to_string(brokers.cluster.ca()).expect("the CA");
    std::fs::write(&both, format!("{}{ours}", foreign.cert_pem())).expect("a file");
    let issued = issue(&foreign, &request("node-1"));
    std::fs::write(brokers.file(0, "peer-cert.pem"), &issued.cert_pem).expect("a file");
    std::fs::write(brokers.file(0, "peer-key.pem"), &issued.key_pem).expect("a file");
    let first = brokers.cluster.node_mut(0);
    first.set_flag("--internal-tls-ca", &both);
    (0..3).for_each(|node| brokers.start_node(node));

    // Node 2 opens a link to node 1 first. That link must stay up while node 1 refuses node 0.
    let token = brokers.token();
    let third = Client::connect(&brokers, 2).await;
    let mut healthy = third.stream(&token).await;
    healthy.must_publish(SECOND, b"healthy").await;

    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for _ in 0..10 {
        let said = refusal(stream.publish(SECOND, b"x").await);
        assert_eq!(said, ("shard_unavailable".to_string(), RetryClass::Retry));
        healthy.must_publish(SECOND, b"healthy").await;
        let status = brokers.status(0);
        let peers = status["peers"].as_array().expect("peers").clone();
        assert!(peers.iter().all(|peer| peer["state"] != "up"), "{status}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let reason = "felix_handshakes_failed_total{reason=\"peer_tls\"}";
    for node in [0, 1] {
        let failed = brokers.metric(node, reason);
        // Two of them may announce data directories.
        assert!(
            (1.0..=5.0).contains(&failed),
            "{failed} attempts at node {node}"
        );
    }
    let opened = "felix_connections_opened_total{role=\"peer_dialler\"}";
    assert_eq!(
        brokers.metric(2, opened),
        1.0,
        "the healthy link was made again"
    );
    assert!(brokers.wait_log(0, "peer link refused").contains("node-2"));
    let theirs = brokers.wait_log(1, "refused a peer's certificate");
    assert!(theirs.contains("127.0.0.1:"), "{theirs}");
}

/// Certificate, key and CA files with which to run `serve`, with or without `--check-config`.
struct Bundle {
    dir: tempfile::TempDir,
    brokers: Brokers,
}

impl Bundle {
    fn new(cert: &str, key: &str, ca: &str) -> Self {
        let dir = scratch();
        for (name, text) in [("cert.pem", cert), ("key.pem", key), ("ca.pem", ca)] {
            std::fs::write(dir.path().join(name), text).expect("a file");
        }
        let brokers = Brokers::prepare_with(1, |_| {});
        Self { dir, brokers }
    }

    fn serve(&self, more: &[&str]) -> Ran {
        let node = self.brokers.cluster.node(0);
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        let mut args: Vec<String> = vec!["serve".into()];
        args.extend([
            "--node-id=node-1".to_string(),
            format!("--data-dir={}", self.dir.path().join("data").display()),
            format!("--catalog={}", self.brokers.cluster.catalog().display()),
            format!("--client-listen={}", node.client_addr()),
            format!("--internal-listen={}", node.internal_addr()),
            format!("--admin-listen={}", node.admin_addr()),
            format!("--internal-tls-cert={}", file("cert.pem")),
            format!("--internal-tls-key={}", file("key.pem")),
            format!("--internal-tls-ca={}", file("ca.pem")),
        ]);
        args.extend(more.iter().map(|more| more.to_string()));
        run(&mut felix(&args), PATIENCE)
    }

    /// Asserts that `serve` fails with and without `--check-config`, prints the name `file` and all `words` but not the
    /// private key, and creates no data directory.
    fn assert_named(&self, what: &str, file: &str, words: &[&str]) {
        for more in [&["--check-config"][..], &[]] {
            let ran = self.serve(more);
            assert_eq!(ran.code(), 2, "{what}: {ran:?}");
            let text = ran.text();
            assert!(text.contains(file), "{what}: no {file} in {text}");
            let lower = text.to_lowercase();
            for word in words {
                assert!(lower.contains(word), "{what}: no {word:?} in {text}");
            }
            assert!(!text.contains("PRIVATE KEY"), "{what}: {text}");
            let secret = std::fs::read_to_string(self.dir.path().join("key.pem"));
            for line in secret.unwrap_or_default().lines().filter(|l| l.len() > 20) {
                assert!(!text.contains(line), "{what}: the key is shown");
            }
            assert!(
                !self.dir.path().join("data").exists(),
                "{what}: data was touched"
            );
        }
    }
}

#[test]
fn bundles_that_can_never_work_are_named() {
    let ca = DevCa::generate("test authority").expect("an authority");
    let good = issue(&ca, &request("node-1"));
    let other = issue(&ca, &request("node-1"));
    let soon = IssueRequest {
        not_after: OffsetDateTime::now_utc() + time::Duration::days(3),
        ..request("node-1")
    };
    let future = IssueRequest {
        not_before: OffsetDateTime::now_utc() + time::Duration::days(3),
        ..request("node-1")
    };
    let nameless = IssueRequest {
        names: vec![],
        common_name: "node-1".into(),
        ..request("node-1")
    };
    let authority = IssueRequest {
        is_ca: true,
        ..request("node-1")
    };
    let no_client = IssueRequest {
        client: false,
        ..request("node-1")
    };
    let no_server = IssueRequest {
        server: false,
        ..request("node-1")
    };
    let foreign = DevCa::generate("another authority").expect("an authority");
    let foreign = issue(&foreign, &request("node-1"));

    let fine = Bundle::new(&good.cert_pem, &good.key_pem, ca.cert_pem()).serve(&["--check-config"]);
    assert_eq!(fine.code(), 0, "{fine:?}");
    assert!(!fine.text().contains("warning"), "{fine:?}");
    let soon = issue(&ca, &soon);
    let ran = Bundle::new(&soon.cert_pem, &soon.key_pem, ca.cert_pem()).serve(&["--check-config"]);
    assert_eq!(ran.code(), 0, "{ran:?}");
    assert!(
        ran.text().contains("warning") && ran.text().contains("cert.pem"),
        "{ran:?}"
    );

    let of = |request: &IssueRequest| {
        let issued = issue(&ca, request);
        Bundle::new(&issued.cert_pem, &issued.key_pem, ca.cert_pem())
    };
    Bundle::new(&good.cert_pem, &other.key_pem, ca.cert_pem()).assert_named(
        "another certificate's key",
        "key.pem",
        &["match"],
    );
    of(&nameless).assert_named("no DNS name", "cert.pem", &["node-1"]);
    of(&request("node-2")).assert_named("another name", "cert.pem", &["node-1"]);
    of(&authority).assert_named("an authority's", "cert.pem", &["authority"]);
    of(&no_client).assert_named("no client usage", "cert.pem", &["client"]);
    of(&no_server).assert_named("no server usage", "cert.pem", &["server"]);
    of(&expired("node-1")).assert_named("expired", "cert.pem", &["expired"]);
    of(&future).assert_named("not yet valid", "cert.pem", &["valid"]);
    Bundle::new(&foreign.cert_pem, &foreign.key_pem, ca.cert_pem()).assert_named(
        "a foreign authority's",
        "cert.pem",
        &["ca.pem"],
    );
    Bundle::new("", &good.key_pem, ca.cert_pem()).assert_named("empty", "cert.pem", &["cert"]);
    let missing = Bundle::new(&good.cert_pem, &good.key_pem, ca.cert_pem());
    std::fs::remove_file(missing.dir.path().join("key.pem")).expect("a file");
    missing.assert_named("missing", "key.pem", &["key"]);
}
