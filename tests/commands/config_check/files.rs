//! The directories, certificates and catalogs that settings name.

use felix_uring_server::config::{Config, ServeArgs};

use super::{Site, assert_has};

#[test]
fn the_default_data_directory_gives_way_only_while_it_has_no_logs() {
    let mut site = Site::new();
    let (default, data) = (site.file("default"), site.file("data"));
    site.set("default-data-dir", &default.display().to_string());
    assert_eq!(site.load().expect("works").config.data_dir, data);

    let layout = storage_uring::datadir::Layout::new(&default);
    std::fs::create_dir_all(layout.core(0)).expect("a directory");
    let refusal = site.load().map(drop).expect_err("it has logs").to_string();
    assert_has(&refusal, &["data-dir", "default, which has the logs"]);

    std::os::unix::fs::symlink(&default, &data).expect("a link");
    site.load().expect("both name one directory");

    let mut args = ServeArgs::default();
    assert!(args.set("default-data-dir", default.display().to_string()));
    let config = Config::resolve_partial(&args, &[]).expect("works");
    assert_eq!(config.data_dir, default);
    assert_has(&config.print(), &["# from default-data-dir"]);
}

#[test]
fn a_data_directory_that_is_a_file() {
    let mut site = Site::new();
    let file = site.file("data");
    std::fs::write(&file, "x").expect("written");
    assert_has(&site.only_fault(), &["data-dir", "is a file"]);
    let below = file.join("deeper/still").display().to_string();
    site.set("data-dir", &below);
    assert_has(&site.only_fault(), &["data-dir", "is a file"]);
}

#[test]
fn peer_tls_is_all_or_nothing() {
    let mut site = Site::new();
    site.write_certificates();
    assert!(site.load().expect("all three").peer_tls.is_authenticated());
    let ca = site.args.given.remove("internal-tls-ca").expect("set");
    assert_has(
        &site.only_fault(),
        &["internal-tls-ca", "internal-tls-cert and internal-tls-key"],
    );
    site.env("FELIX_INTERNAL_TLS_CA", &ca);
    assert!(
        site.load()
            .expect("one from the environment")
            .warnings
            .is_empty()
    );
    site.set("client-cert", "/x");
    assert_has(
        &site.faults().join("\n"),
        &["client-key = (unset)", "when client-cert is"],
    );
}

#[test]
fn replication_needs_peer_tls() {
    let mut site = Site::new();
    site.write_catalog(2);
    assert_has(
        &site.only_fault(),
        &["internal-tls-cert = (unset)", "stream t1/ns/s has replicas"],
    );
    site.write_certificates();
    site.load().expect("with certificates");
}

#[test]
fn certificate_and_catalog_faults_carry_their_setting() {
    let mut site = Site::new();
    site.write_certificates();
    std::fs::write(site.file("key.pem"), "").expect("written");
    assert_has(
        &site.only_fault(),
        &["internal-tls-key = ", "key.pem", "the file is empty"],
    );
    let mut site = Site::new();
    site.set("node-id", "broker-9");
    assert_has(
        &site.only_fault(),
        &["node-id = broker-9", "must be a [[node]]"],
    );
    let site = Site::new();
    std::fs::write(site.file("catalog.toml"), "[[node]]\nid = 3\n").expect("written");
    assert_has(
        &site.faults().join("\n"),
        &["catalog.toml:2: [[node]] id is integer"],
    );
    std::fs::remove_file(site.file("catalog.toml")).expect("removed");
    assert_has(&site.only_fault(), &["the catalog cannot be read"]);
    let mut site = Site::new();
    site.args.config = Some(site.file("nowhere.toml"));
    assert_has(
        &site.only_fault(),
        &["config", "nowhere.toml", "cannot be read"],
    );
}

#[test]
fn a_key_in_place_of_a_path_is_refused_and_not_shown() {
    let mut site = Site::new();
    site.write_certificates();
    let key = std::fs::read_to_string(site.file("key.pem")).expect("readable");
    site.set("internal-tls-key", &key);
    let text = site.faults().join("\n");
    assert_has(&text, &["internal-tls-key", "must be the path of a file"]);
    assert!(
        !text.contains(key.lines().nth(1).expect("a body")),
        "{text}"
    );
}

#[test]
fn padded_names_and_contradicting_listeners_draw_warnings() {
    let mut site = Site::new();
    let text = std::fs::read_to_string(site.file("catalog.toml")).expect("readable");
    std::fs::write(site.file("catalog.toml"), text.replace("\"s\"", "\"s \"")).expect("written");
    site.set("client-listen", "0.0.0.0:5100");
    site.set("internal-listen", "127.0.0.2:5001");
    assert_has(
        &site.load().expect("works").warnings.join("\n"),
        &[
            "\"s \" begins or ends with a space",
            "0.0.0.0:5100 has another port",
            "127.0.0.2:5001 has another host",
        ],
    );
}
