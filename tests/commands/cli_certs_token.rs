//! `certs` and `token` together: a broker accepts tokens that are signed with the generated keys.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use felix_uring::auth::{Action, Resource, Verifier};
use felix_uring::catalog::CatalogFile;
use serde_json::Value;

fn felix(args: &[&str]) -> String {
    let out = Command::new(env!("CARGO_BIN_EXE_felix-uring"))
        .args(args)
        .output()
        .expect("the binary runs");
    let stderr = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(out.status.success(), "{args:?}: {stderr}");
    String::from_utf8(out.stdout).unwrap()
}

fn certs(dir: &Path) -> Value {
    let dir = dir.to_str().unwrap();
    let out = felix(&[
        "certs",
        "--dir",
        dir,
        "--node",
        "node-1",
        "--node",
        "node-2",
        "--signing-key",
        "k1",
        "--json",
    ]);
    serde_json::from_str(&out).unwrap()
}

#[test]
fn a_file_that_receives_a_token_becomes_private() {
    let dir = tempfile::tempdir().unwrap();
    certs(dir.path());
    let line = "umask 0; \"$0\" token --tenant t1 --key-file k1.pem > token";
    let mut shell = Command::new("sh");
    shell.args(["-c", line, env!("CARGO_BIN_EXE_felix-uring")]);
    assert!(shell.current_dir(&dir).status().unwrap().success());
    let found = dir.path().join("token").metadata().unwrap();
    assert_eq!(found.permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_token_verifies_with_the_key_set_that_certs_wrote() {
    let dir = tempfile::tempdir().unwrap();
    let made = certs(dir.path());
    let catalog_path = dir.path().join("catalog.toml");
    std::fs::write(
        &catalog_path,
        "[[node]]\nid = \"node-1\"\nclient = \"127.0.0.1:5000\"\ninternal = \"127.0.0.1:5001\"\n\
         [[tenant]]\nid = \"t1\"\njwks_file = \"k1.jwks.json\"\n",
    )
    .unwrap();
    let catalog = CatalogFile::load(&catalog_path).unwrap().catalog;
    let mut verifier = Verifier::new(&catalog, 16);
    let key = made["signing_key"].as_str().unwrap();

    let line = felix(&[
        "token",
        "--tenant",
        "t1",
        "--key-file",
        key,
        "--ttl",
        "10m",
        "--json",
    ]);
    let minted: Value = serde_json::from_str(&line).unwrap();
    let (iat, exp) = (
        minted["iat"].as_u64().unwrap(),
        minted["exp"].as_u64().unwrap(),
    );
    assert_eq!(exp - iat, 600);
    let token = minted["token"].as_str().unwrap();
    let grant = verifier.verify(token, "t1", iat).unwrap();
    let events = Resource::Stream {
        tenant: "t1",
        namespace: "default",
        stream: "events",
    };
    assert!(grant.allows(Action::StreamPublish, &events));
    verifier.verify(token, "t2", iat).unwrap_err();
    verifier.verify(token, "t1", exp + 3600).unwrap_err();

    let narrow = felix(&[
        "token",
        "--tenant",
        "t1",
        "--key-file",
        key,
        "--perm",
        "stream.subscribe:stream:t1/default/events",
    ]);
    let grant = verifier.verify(narrow.trim(), "t1", iat).unwrap();
    assert!(!grant.allows(Action::StreamPublish, &events));
    assert!(grant.allows(Action::StreamSubscribe, &events));
}

#[test]
fn private_files_are_private_and_a_second_run_keeps_what_others_trust() {
    let dir = tempfile::tempdir().unwrap();
    let first = certs(dir.path());
    let read = |value: &Value| std::fs::read(value.as_str().unwrap()).unwrap();
    let (ca, key) = (read(&first["ca"]), read(&first["signing_key"]));
    let second = certs(dir.path());
    assert_eq!(read(&second["ca"]), ca);
    assert_eq!(read(&second["signing_key"]), key);
    for entry in walk(dir.path()) {
        let name = entry.file_name().unwrap().to_string_lossy().into_owned();
        let mode = std::fs::metadata(&entry).unwrap().permissions().mode() & 0o777;
        let text = std::fs::read_to_string(&entry).unwrap();
        let secret = text.contains("PRIVATE KEY");
        assert_eq!(secret, mode == 0o600, "{name} has mode {mode:o}");
    }
}

fn walk(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(walk(&path));
        } else {
            files.push(path);
        }
    }
    files
}

#[test]
fn an_added_or_renewed_certificate_gets_the_names_that_clients_verify() {
    let dir = tempfile::tempdir().unwrap();
    let issue = |line: &str| {
        let out = Command::new(env!("CARGO_BIN_EXE_felix-uring"))
            .args(["certs", "--json", "--dir"])
            .arg(dir.path())
            .args(line.split(' '))
            .output()
            .unwrap();
        let made: Value = serde_json::from_slice(&out.stdout).unwrap();
        let names = made["nodes"][0]["names"].to_string();
        (names, String::from_utf8(out.stderr).unwrap())
    };
    issue("--node a --name felix.example --name 10.0.0.1");
    let (_, warnings) = issue("--node b --name felix.example --name 10.0.0.2");
    assert_eq!(warnings, "");
    assert_eq!(issue("--node c").0, r#"["felix.example"]"#);
    assert_eq!(issue("--node a").0, r#"["felix.example","10.0.0.1"]"#);

    let (names, warnings) = issue("--node d --name 10.0.0.4");
    assert_eq!(names, r#"["10.0.0.4"]"#);
    assert!(warnings.contains("--name felix.example"), "{warnings}");
    assert_eq!(issue("--node d").0, r#"["10.0.0.4","felix.example"]"#);
}
