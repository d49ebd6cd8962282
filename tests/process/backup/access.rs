//! Access that was withdrawn after a backup.

use felix_uring::auth::SigningKey;

use super::{Backups, on_etcd, warns, with_streams};
use crate::manage::Operator;
use crate::support::brokers::Brokers;

#[test_host::needs(etcd)]
#[test]
fn a_restore_trusts_a_removed_key_only_when_told_to() {
    let brokers = on_etcd();
    let backups = Backups::of(&brokers);
    let operator = Operator::of(&brokers);
    backups.create("");
    let next = brokers.cluster.dir().join("k2.json");
    std::fs::write(&next, SigningKey::generate().unwrap().to_jwks("k2")).unwrap();
    operator.change(&format!("set tenant/t1 --jwks-file {}", next.display()));
    for name in [
        "stream/t1/default/s0",
        "stream/t1/default/events",
        "cache/t1/default/primary",
    ] {
        operator.change(&format!("remove {name} --now"));
    }
    let advice = backups.run("restore --dry-run")["warnings"].to_string();
    assert!(!advice.contains("the saved key"), "{advice}");
    operator.change("remove tenant/t1");
    backups.is_refused("restore", 2, "would trust the removed key \"k1\" again");
    assert!(!brokers.etcd().keys().unwrap().contains_key("tenant/t1"));
    warns(&backups.run("restore --restore-access"), &["key \"k1\""]);
}

/// Leaves a catalog file with its nodes alone.
fn remove_everything(brokers: &Brokers) {
    brokers.edit_catalog(|catalog| {
        catalog.retain(|key, _| !["tenant", "stream", "cache", "assignment"].contains(&key));
        catalog["generation"] = 9.into();
    });
    brokers.wait_reloads(0, 1.0);
}

#[test]
fn a_tenant_that_a_later_backup_lacks_comes_back_only_when_asked_for() {
    let brokers = with_streams(&["s0"]);
    let backups = Backups::of(&brokers);
    let first = backups.create("");
    remove_everything(&brokers);
    backups.create("");
    let line = format!("restore @s0 --backup {first}");
    backups.is_refused(&line, 2, "have been removed after the backup");
    backups.run(&format!("{line} --restore-access"));
}

#[test_host::needs(etcd)]
#[test]
fn records_are_not_restored_to_a_new_tenant_that_lacks_a_saved_revocation() {
    let lost = on_etcd();
    let replacement = on_etcd();
    let mut backups = Backups::of(&lost);
    Operator::of(&lost).change("revoke tenant/t1 --sub thief");
    backups.create("");
    backups.turn_to(&replacement);
    let line = "restore @s0 --as @again";
    backups.is_refused(line, 2, "lacks the revocation of \"thief\"");
    Operator::of(&replacement).change("revoke tenant/t1 --sub thief");
    backups.run(line);
}
