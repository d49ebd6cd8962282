use super::super::dev::self_signed;
use super::super::{DevCa, IssueRequest};
use super::*;
use crate::host::wall_s;

const DAY_S: u64 = 86_400;

fn der(pem: &str) -> Vec<CertificateDer<'static>> {
    files::certificates(Path::new("test"), pem.as_bytes()).unwrap()
}

fn new_ca() -> DevCa {
    DevCa::generate("the same name").unwrap()
}

/// Broker n is `bn` at 10.0.0.n. It has a certificate of its authority for its names, which spaces separate.
fn cluster(brokers: &[(&DevCa, &str)]) -> Vec<ServedCertificate> {
    let serve = |(n, (ca, names)): (u8, &(&DevCa, &str))| {
        let names = Vec::from_iter(names.split(' ').map(String::from));
        let issued = ca.issue(&IssueRequest::for_broker(&names, 2)).unwrap();
        let host = format!("10.0.0.{n}");
        ServedCertificate::new(&format!("b{n}"), Some(&host), der(&issued.cert_pem))
    };
    (1..).zip(brokers).map(serve).collect()
}

fn refused(trust: &ClientTrust, brokers: &[ServedCertificate]) -> String {
    let refusals = trust.refusals(brokers, wall_s());
    Vec::from_iter(refusals.into_iter().map(|(node, _)| node)).join(" ")
}

#[test]
fn a_broker_needs_a_name_by_which_the_others_can_be_verified() {
    let ca = new_ca();
    let cases: [(&[&str], &str); 13] = [
        (&["f.example", "f.example", "f.example"], ""),
        (
            &["localhost f.example", "localhost f.example", "localhost"],
            "b3",
        ),
        (&["f.example", "f.example", "b3", "b4"], "b3 b4"),
        (&["f.example", "f.example", "10.0.0.3"], "b3"),
        (&["f.example.com", "f.example.com", "*.example.com"], ""),
        (&["f.example zone.a", "f.example zone.a", "f.example"], ""),
        (&["10.0.0.1", "10.0.0.2", "10.0.0.3"], ""),
        (
            &["10.0.0.1 localhost", "10.0.0.2 localhost", "localhost"],
            "b3",
        ),
        (
            &["10.0.0.1 localhost", "10.0.0.2 localhost", "10.0.0.3"],
            "",
        ),
        (&["10.0.0.1 10.0.0.2", "10.0.0.1 10.0.0.2", "10.0.0.3"], ""),
        (&["localhost", "localhost", "f.example"], "b3"),
        (&["one.example", "two.example", "three.example"], ""),
        (&["f.example"], ""),
    ];
    for (names, expected) in cases {
        let brokers = cluster(&Vec::from_iter(names.iter().map(|names| (&ca, *names))));
        let found = refused(&ClientTrust::default(), &brokers);
        assert_eq!(found, expected, "{names:?}");
    }
}

#[test]
fn a_broker_needs_the_host_name_that_it_advertises() {
    let ca = new_ca();
    let mut brokers = cluster(&[
        (&ca, "f.example b1.example"),
        (&ca, "f.example"),
        (&ca, "f.example"),
    ]);
    brokers[0].host = Some("b1.example".into());
    brokers[1].host = Some("b2.example".into());
    for server_name in [None, Some("f.example")] {
        let trust = ClientTrust::load(None, server_name).unwrap();
        assert_eq!(refused(&trust, &brokers), "b2");
    }
}

#[test]
fn another_authority_passes_only_while_the_other_brokers_trust_it() {
    let old = new_ca();
    let new = new_ca();
    let authority = |ca: &DevCa| authority_of(&decoded(&der(ca.cert_pem())).next().unwrap());
    let mut brokers = cluster(&[(&new, "f"), (&old, "f"), (&old, "f")]);
    let trust = ClientTrust::default();
    assert_eq!(refused(&trust, &brokers), "b1");
    brokers[0].peer_authorities = vec![authority(&old), authority(&new)];
    assert_eq!(refused(&trust, &brokers), "b1");
    for broker in &mut brokers {
        broker.peer_authorities = vec![authority(&old), authority(&new)];
    }
    assert_eq!(refused(&trust, &brokers), "");

    let mut pair = cluster(&[(&new, "f"), (&old, "f")]);
    for broker in &mut pair {
        broker.peer_authorities = vec![authority(&old)];
    }
    assert_eq!(refused(&trust, &pair), "b1");
}

#[test]
fn self_signed_certificates_pass_among_their_like() {
    let own = |node| {
        let (made, _) = self_signed(&[LOCALHOST.to_owned()]).unwrap();
        ServedCertificate::new(node, None, der(&made.cert_pem))
    };
    let trust = ClientTrust::default();
    assert_eq!(refused(&trust, &[own("a"), own("b"), own("c")]), "");
    let ca = new_ca();
    let mut brokers = cluster(&[(&ca, LOCALHOST), (&ca, LOCALHOST)]);
    brokers.push(own("c"));
    assert_eq!(refused(&trust, &brokers), "c");
}

#[test]
fn the_settings_of_a_client_outrank_the_majority() {
    let trusted = new_ca();
    let other = new_ca();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, trusted.cert_pem()).unwrap();
    let by_ca = ClientTrust::load(Some(file.path()), None).unwrap();
    let brokers = cluster(&[(&other, "f"), (&other, "f"), (&trusted, "f")]);
    assert_eq!(refused(&by_ca, &brokers), "b1 b2");
    let by_name = ClientTrust::load(None, Some("g")).unwrap();
    let brokers = cluster(&[(&other, "f"), (&other, "f"), (&other, "g")]);
    assert_eq!(refused(&by_name, &brokers), "b1 b2");
}

#[test]
fn a_certificate_outside_its_time_is_reported_once() {
    let mut brokers = cluster(&[(&new_ca(), "f")]);
    let trust = ClientTrust::default();
    let later_s = wall_s() + 3 * DAY_S;
    assert!(trust.refusals(&brokers, later_s)[0].1.contains("expired"));
    let early = trust.refusals(&brokers, wall_s() - DAY_S);
    assert!(early[0].1.contains("not valid before"));
    let status = BrokerStatus {
        certificate_expiry_s: [("client".into(), -1)].into(),
        ..BrokerStatus::default()
    };
    let own = crate::admin::health::own_problems(&status);
    assert!(own.iter().any(|problem| problem.contains("expired")));
    brokers[0].learn_from(&status);
    assert_eq!(trust.refusals(&brokers, later_s), []);
}
