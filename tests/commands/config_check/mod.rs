//! Tests the validation of a broker's configuration: it creates no file, and reports all errors at once, each with the
//! setting, its value, the requirement that it violates and a remedy.

mod files;
mod network;
mod sources;
mod values;

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use felix_uring::auth::SigningKey;
use felix_uring::tls::{DevCa, IssueRequest};
use felix_uring_server::config::{ConfigErrors, Loaded, ServeArgs, load};

fn now_s() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    elapsed.expect("after 1970").as_secs()
}

/// A directory with a catalog and certificates, and the flags that use them.
struct Site {
    dir: tempfile::TempDir,
    args: ServeArgs,
    environment: Vec<(String, String)>,
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut site = Self {
            dir,
            args: ServeArgs::default(),
            environment: Vec::new(),
        };
        site.write_catalog(1);
        site.set("node-id", "broker-1");
        let data = site.file("data");
        site.set("data-dir", &data.display().to_string());
        let catalog = site.file("catalog.toml");
        site.set("catalog", &catalog.display().to_string());
        site
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn set(&mut self, name: &str, value: &str) {
        assert!(self.args.set(name, value), "{name}");
    }

    fn env(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_string(), value.to_string()));
    }

    fn write_catalog(&self, replicas: u16) {
        let x = SigningKey::generate().expect("random bytes").x();
        let text = format!(
            "[[node]]\nid = \"broker-1\"\nclient = \"127.0.0.1:5000\"\ninternal = \"127.0.0.1:5001\"\n\
             [[node]]\nid = \"broker-2\"\nclient = \"127.0.0.1:6000\"\ninternal = \"127.0.0.1:6001\"\n\
             [[tenant]]\nid = \"t1\"\n[[tenant.key]]\nkid = \"k1\"\nx = \"{x}\"\n\
             [[stream]]\ntenant = \"t1\"\nnamespace = \"ns\"\nname = \"s\"\nreplicas = {replicas}\n"
        );
        std::fs::write(self.file("catalog.toml"), text).expect("written");
    }

    fn write_certificates(&mut self) {
        let ca = DevCa::generate("ca").expect("made");
        let names = ["broker-1".to_string(), "localhost".to_string()];
        let issued = ca
            .issue(&IssueRequest::for_broker(&names, 90))
            .expect("issued");
        for (setting, name, text) in [
            ("internal-tls-cert", "cert.pem", issued.cert_pem.as_str()),
            ("internal-tls-key", "key.pem", issued.key_pem.as_str()),
            ("internal-tls-ca", "ca.pem", ca.cert_pem()),
        ] {
            std::fs::write(self.file(name), text).expect("written");
            let path = self.file(name).display().to_string();
            self.set(setting, &path);
        }
    }

    fn write_config(&mut self, text: &str) {
        std::fs::write(self.file("broker.toml"), text).expect("written");
        self.args.config = Some(self.file("broker.toml"));
    }

    fn load(&self) -> Result<Loaded, ConfigErrors> {
        let before = listing(self.dir.path());
        let loaded = load(&self.args, &self.environment, now_s());
        assert_eq!(
            listing(self.dir.path()),
            before,
            "checking made or removed a file"
        );
        loaded
    }

    /// Loads the configuration, which must fail, and returns the message of every error.
    fn faults(&self) -> Vec<String> {
        let errors = self.load().expect_err("refused");
        let list = errors.0.iter();
        list.map(|error| {
            assert!(
                !error.rule.is_empty() && !error.remedy.is_empty(),
                "{error:?}"
            );
            error.to_string()
        })
        .collect()
    }

    /// Like `faults`, but asserts that there is exactly one error.
    fn only_fault(&self) -> String {
        let faults = self.faults();
        assert_eq!(faults.len(), 1, "{faults:#?}");
        faults.into_iter().next().unwrap_or_default()
    }
}

fn listing(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("readable");
    let mut paths: Vec<PathBuf> = entries.map(|e| e.expect("entry").path()).collect();
    paths.sort();
    paths
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}
