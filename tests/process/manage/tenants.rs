//! Tests the commands that change a tenant's token keys and quotas, suspend the tenant, or revoke its tokens.

use felix_uring::auth::SigningKey;
use serde_json::json;

use super::Operator;
use crate::etcd::harness::start;

#[test_host::needs(etcd)]
#[test]
fn single_keys_and_quotas_change_and_the_rest_stays() {
    let brokers = start(1, |_| {});
    let operator = Operator::of(&brokers);
    let tenant = || operator.json("list")["tenants"][0].clone();
    let key_file = |name: &str, kid| {
        let path = brokers.cluster.dir().join(name);
        std::fs::write(&path, SigningKey::generate().unwrap().to_jwks(kid)).unwrap();
        path.display().to_string()
    };
    let (second, namesake) = (key_file("k2", "k2"), key_file("other", "k2"));
    operator.change("set tenant/t1 --in-bytes-per-s 2MiB --connections 9 --operator");
    operator.change(&format!("set tenant/t1 --add-key {second} --connections 0"));
    operator.change(&format!("set tenant/t1 --add-key {second}"));
    let quotas = json!({
        "in_bytes_per_s": 2 << 20, "out_bytes_per_s": null, "stored_bytes": null, "connections": null,
    });
    let expected = json!({
        "tenant": "t1", "key_ids": ["k1", "k2"], "suspended": false, "operator": true,
        "revoked": [], "quotas": quotas,
    });
    assert_eq!(tenant(), expected);
    operator.is_refused("list", 0, "2.0 MiB/s in");
    let add = format!("set tenant/t1 --add-key {namesake} --yes");
    operator.is_refused(&add, 2, "another key with the id");
    operator.is_refused("set tenant/t1 --remove-key k3 --yes", 2, "k1, k2");
    operator.change("set tenant/t1 --remove-key k1");
    assert_eq!(tenant()["key_ids"], json!(["k2"]));
    operator.is_refused("set tenant/t1 --remove-key k2 --yes", 2, "last key");
    for subject in ["*", "app-*", "app\r"] {
        operator.is_refused(
            &format!("revoke tenant/t1 --sub {subject} --yes"),
            2,
            "exactly that subject",
        );
    }
    operator.change("revoke tenant/t1 --sub * --literal");
    operator.is_refused("create tenant/t2 --suspended --yes", 2, "--jwks-file");
    operator.is_refused("set stream/t1/default/s0 --suspended --yes", 2, "tenants");
}
