//! A broker on a host without certificate authorities blames the host, and not the server of the keys.

use crate::support::brokers::Brokers;

#[test]
fn a_fetch_of_keys_says_that_the_host_has_no_authorities() {
    let mut brokers = Brokers::prepare_with(1, |spec| {
        spec.env.push(("SSL_CERT_FILE".into(), "/dev/null".into()));
        spec.env
            .push(("SSL_CERT_DIR".into(), "/nonexistent".into()));
    });
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/keys", listener.local_addr().unwrap());
    brokers.edit_catalog(|catalog| {
        let tenant = catalog["tenant"][0].as_table_mut().unwrap();
        tenant.insert("jwks_url".into(), url.into());
    });
    brokers.start_node(0);
    brokers.wait_log(0, "no certificate authorities; install ca-certificates");
}
