//! Beyond loopback, the admin port and etcd need credentials or a trusted network. Nothing here listens or connects.

use super::{Site, assert_has};

#[test]
fn an_admin_port_beyond_loopback_needs_a_token() {
    for address in ["127.0.0.2:9", "[::1]:9", "[::ffff:127.0.0.1]:9"] {
        let mut site = Site::new();
        site.set("admin-listen", address);
        site.load().expect(address);
    }
    for address in ["0.0.0.0:9", "[::]:9", "192.0.2.1:9", "[::ffff:192.0.2.1]:9"] {
        let mut site = Site::new();
        site.set("admin-listen", address);
        let remedies = ["admin-token-file", "trusted-network = true"];
        assert_has(&site.only_fault(), &remedies);

        // TLS alone asks nothing of the caller.
        site.write_certificates();
        site.set("admin-cert", &site.file("cert.pem").display().to_string());
        site.set("admin-key", &site.file("key.pem").display().to_string());
        assert_has(&site.only_fault(), &remedies);

        site.write_config("trusted-network = true");
        site.load().expect("trusted");
        site.env("FELIX_TRUSTED_NETWORK", "false");
        assert_has(&site.only_fault(), &remedies);

        std::fs::write(site.file("token"), "0123456789abcdef").expect("written");
        site.set(
            "admin-token-file",
            &site.file("token").display().to_string(),
        );
        assert_eq!(site.load().expect("with a token").warnings, [""; 0]);
    }
}

#[test]
fn an_etcd_beyond_loopback_needs_a_certificate_or_a_user() {
    let mut site = Site::new();
    site.write_certificates();
    site.set("catalog", "etcd://127.0.0.2,[::1]:1,localhost/prod");
    site.load().expect("on loopback");

    let refusal = ["192.0.2.1:2379", "catalog-cert", "trusted-network = true"];
    site.set("catalog", "etcd://127.0.0.1,192.0.2.1/prod");
    assert_has(&site.only_fault(), &refusal);

    // TLS alone shows who etcd is, and not who calls it.
    site.set("catalog", "etcds://192.0.2.1/prod");
    site.set("catalog-ca", &site.file("ca.pem").display().to_string());
    assert_has(&site.only_fault(), &refusal);

    site.set("catalog-cert", &site.file("cert.pem").display().to_string());
    site.set("catalog-key", &site.file("key.pem").display().to_string());
    site.load().expect("with a certificate");
}
