//! What `check` tries beyond the host: the addresses to listen on, the catalog, and the certificates.
//!
//! `serve` does not run these checks. It meets the same faults as it starts, and it may start while etcd is away.

mod catalog;
mod listeners;

use felix_uring_catalog::etcd::view::View;

use crate::config::Config;
use crate::preflight::{Check, PreflightReport, Remedy};

/// Tries the addresses to listen on. Without `with_defaults`, only those that were given.
pub fn check_listeners(report: &mut PreflightReport, config: &Config, with_defaults: bool) {
    for check in listeners::check_listeners(config, with_defaults) {
        report.add(check);
    }
}

/// Tries the catalog, if one is set. Returns the cluster if it is on an etcd that has answered.
pub fn check_catalog(report: &mut PreflightReport, config: &Config) -> Option<View> {
    config.text("catalog")?;
    let (check, view) = catalog::check_catalog(config);
    report.add(check);
    view
}

/// Adds how the certificate for clients compares with those of `others` brokers. A refusal reads "cause; remedy".
pub fn add_client_certificate(report: &mut PreflightReport, others: usize, refusal: Option<&str>) {
    let current = format!("compared with {others} other brokers");
    let needed = "a name and an authority that the cluster's clients accept";
    let check = Check::ok("client-certificate", current, needed);
    add_verdict(report, check, refusal);
}

/// Adds whether the running brokers and this one accept each other's certificates. A refusal reads "cause; remedy".
pub fn add_peer_certificate(report: &mut PreflightReport, refusal: Option<&str>) {
    let needed = "a certificate and a CA file that fit those of the other brokers";
    let check = Check::ok("peer-certificate", "tried at the running brokers", needed);
    add_verdict(report, check, refusal);
}

fn add_verdict(report: &mut PreflightReport, check: Check, refusal: Option<&str>) {
    report.add(match refusal {
        None => check,
        Some(message) => {
            let (cause, remedy) = message.rsplit_once("; ").unwrap_or((message, ""));
            check.fail(cause, Remedy::new(remedy, "", ""))
        }
    });
}
