//! Tokens of issuers, and the schedule of fetches. `tests/acceptance/identity.py` has a real issuer.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{Engine, BASE64_URL_SAFE_NO_PAD as BASE64};
use serde_json::{json, Value};

use super::key_ring::{Fetched, KeyRing};
use super::{AuthError, Denial, SigningKey, Verifier};
use crate::catalog::trust::KeySource;
use crate::catalog::Catalog;

const URL: &str = "https://login.invalid";
const TENANT: &str = "[[tenant]]\nid = 't'\n[[tenant.issuer]]\nurl = 'https://login.invalid'\naudience = 'felix'\n\
    groups_claim = 'realm.roles'\n[[tenant.issuer.rule]]\ngroup = 'ops'\npermissions = ['stream.trim:stream:t/*']\n";

fn catalog(tenants: &str) -> Result<Catalog, String> {
    let text = format!("node = [{{ id = 'n', client = 'n:1', internal = 'n:2' }}]\n{tenants}");
    Catalog::of_text("c.toml".as_ref(), &text).map_err(|it| it.to_string())
}

fn fetched(source: &KeySource, key: u8) -> Fetched {
    let set = SigningKey::from_secret([key; 32])
        .unwrap()
        .to_jwks(&key.to_string());
    Fetched {
        source: source.clone(),
        fetched_s: 0,
        set: set.parse().unwrap(),
    }
}

/// `changes` apply to the header and to the claims.
fn token(key: u8, changes: Value) -> String {
    let claims = json!({"iss": URL, "aud": ["other", "felix"], "sub": "ann", "exp": 1000.5, "realm": {"roles": ["ops"]}});
    let signed = [json!({"alg": "EdDSA", "kid": key.to_string()}), claims]
        .map(|mut it| {
            it.as_object_mut()
                .unwrap()
                .extend(changes.as_object().unwrap().clone());
            BASE64.encode(it.to_string())
        })
        .join(".");
    let pair = ring::signature::Ed25519KeyPair::from_seed_unchecked(&[key; 32]).unwrap();
    format!("{signed}.{}", BASE64.encode(pair.sign(signed.as_bytes())))
}

fn start(tenants: &str) -> (Arc<KeyRing>, Verifier) {
    let (catalog, ring) = (catalog(tenants).unwrap(), Arc::<KeyRing>::default());
    ring.on_catalog(&catalog);
    while let due @ [_, ..] = &ring.poll_due(Duration::ZERO)[..] {
        assert!(due.len() <= 8);
        due.iter()
            .for_each(|it| assert_eq!(ring.on_fetched(fetched(it, 1), Duration::ZERO), Ok(true)));
    }
    (
        Arc::clone(&ring),
        Verifier::new(&catalog, 8).with_key_ring(ring),
    )
}

#[test]
fn a_flawed_token_is_refused_without_a_fetch() {
    let (ring, mut verifier) = start(TENANT);
    for (key, changes, denial) in [
        (1, json!({"aud": "felix2"}), AuthError::WrongAudience.into()),
        (1, json!({"aud": null}), AuthError::WrongAudience.into()),
        (1, json!({"alg": "none"}), AuthError::WrongAlgorithm.into()),
        (1, json!({"alg": "RS256"}), AuthError::BadSignature.into()),
        (
            1,
            json!({"iss": "https://other.invalid"}),
            AuthError::BadSignature.into(),
        ),
        (
            1,
            json!({"iss": "felix-auth", "aud": "felix-broker", "tid": "t", "exp": 999, "iat": 0, "perms": []}),
            AuthError::BadSignature.into(),
        ),
        (2, json!({"kid": "1"}), AuthError::BadSignature.into()),
        (1, json!({"exp": 1}), AuthError::Expired.into()),
        (1, json!({"nbf": 900}), AuthError::NotYetValid.into()),
        (1, json!({"exp": null}), Denial::MissingClaim),
        (
            1,
            json!({"sub": "ops", "realm": {"roles": "not ops"}, "perms": ["stream.publish:*"]}),
            Denial::NoRule,
        ),
    ] {
        assert_eq!(
            verifier
                .verify_stream(&token(key, changes.clone()), "t", 500)
                .err(),
            Some(denial),
            "{changes}"
        );
    }
    assert_eq!(ring.poll_due(Duration::from_secs(599)), []);
}

#[test]
fn access_follows_each_tenants_rules_and_ends_with_a_rule_or_key() {
    let other = TENANT
        .replace("'t'", "'u'")
        .replace("stream.trim:stream:t/", "cache.read:");
    let (ring, mut verifier) = start(&format!("{TENANT}{other}"));
    let [ours, theirs] =
        ["t", "u"].map(|it| verifier.verify_stream(&token(1, json!({})), it, 0).unwrap());
    assert!(ours.issue.allows_trim(&ours.grant, "t", "n", "s"));
    assert!(!theirs.issue.allows_trim(&theirs.grant, "u", "n", "s"));
    assert_eq!(
        ours.clone().into_public().perms[0].to_string(),
        "stream.trim:stream:t/*"
    );
    for (tenant, standing) in [
        (TENANT.replace("t/*", "t/n/*"), Err(Denial::RulesChanged)),
        (
            format!("{TENANT}[[tenant.revoked]]\nsub = 'ann'\nissued_before = 1"),
            Err(Denial::Revoked),
        ),
        (TENANT.replace("t/*'", "t/*', 'cache.read:*'"), Ok(())),
    ] {
        verifier.replace_keys(&catalog(&tenant).unwrap());
        assert_eq!(verifier.check_standing(&ours.grant, &ours.issue), standing);
    }
    for (now_s, standing) in [(86_399, Ok(())), (86_400, Err(Denial::KeyRemoved))] {
        ring.on_failed(&KeySource::Issuer(URL.into()), Duration::ZERO, now_s);
        verifier.load_fetched_keys();
        assert_eq!(verifier.check_standing(&ours.grant, &ours.issue), standing);
    }
}

#[test]
fn unknown_keys_cause_few_fetches() {
    for (tenants, expected) in [(1, 6), (40, 64)] {
        let tenant = |it| format!("[[tenant]]\nid = 't{it}'\njwks_url = '{URL}/{it}'\n");
        let (ring, _) = start(&String::from_iter((0..tenants).map(tenant)));
        let mut fetches = 0;
        for now in (0..600).map(|it| Duration::from_millis(100 * it)) {
            (0..tenants).for_each(|it| _ = ring.want(&KeySource::Jwks(format!("{URL}/{it}"))));
            for source in ring.poll_due(now) {
                assert_eq!(ring.on_fetched(fetched(&source, 1), now), Ok(false));
                fetches += 1;
            }
        }
        assert_eq!(fetches, expected);
    }
}

#[test]
fn the_catalog_refuses_trust_that_is_unsafe_or_without_effect() {
    for (right, wrong, says) in [
        ("https", "http", "must begin with https"),
        ("https://", "http://localhost@", "user or password"),
        ("audience = 'felix'", "", "has no audience"),
        (
            "groups_claim",
            "algorithms = ['HS256']\ngroups_claim",
            "RS256 or",
        ),
        ("'ops'", "'ops-*'", "exactly"),
        ("group =", "subject = 'a'\ngroup =", "either"),
        ("t/*", "u/*", "covers nothing"),
        ("stream.trim", "stream.write", "unknown"),
    ] {
        let error = catalog(&TENANT.replace(right, wrong)).unwrap_err();
        assert!(error.contains(says), "{error}");
    }
}
