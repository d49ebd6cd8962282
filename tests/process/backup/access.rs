//! Keys that were removed after a backup.

use felix_uring::auth::SigningKey;

use super::{on_etcd, warns, Backups};
use crate::manage::Operator;

#[test]
fn a_restore_names_the_removed_keys_that_it_trusts_again() {
    let Some(brokers) = on_etcd() else {
        return;
    };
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
    warns(
        &backups.run("restore --dry-run"),
        &["key \"k1\" of tenant/t1", "trusted again"],
    );
}
