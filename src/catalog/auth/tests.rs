//! Tokens of issuers, and the schedule of fetches. `tests/acceptance/test_identity.py` has a real issuer.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use serde_json::{Value, json};

use super::key_ring::{Fetched, KeyRing};
use super::{Action, Resource};
use super::{AuthError, Denial, SigningKey, Verifier};
use crate::trust::KeySource;
use crate::{Catalog, describe_changes, parse_catalog};

const URL: &str = "https://login.invalid";
const TENANT: &str = "[[tenant]]\nid = 't'\n[[tenant.issuer]]\nurl = 'https://login.invalid'\naudience = 'felix'\n\
    groups_claim = 'realm.roles'\n[[tenant.issuer.rule]]\ngroup = 'ops'\npermissions = ['stream.trim:stream:t/*']\n";

fn catalog(tenants: &str) -> Result<Catalog, String> {
    catalog_with_file(tenants, "")
}

/// `keys` is the content of every file that the catalog names.
fn catalog_with_file(tenants: &str, keys: &str) -> Result<Catalog, String> {
    let text = format!("node = [{{ id = 'n', client = 'n:1', internal = 'n:2' }}]\n{tenants}");
    parse_catalog("c.toml".as_ref(), &text, &mut |_| Ok(keys.to_owned()))
        .map_err(|errors| errors.to_string())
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
    assert!(
        ours.grant
            .allows(Action::StreamTrim, &Resource::stream("t", "n", "s"))
    );
    assert!(
        !theirs
            .grant
            .allows(Action::StreamTrim, &Resource::stream("u", "n", "s"))
    );
    assert_eq!(ours.grant.perms[0].to_string(), "stream.trim:stream:t/*");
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

fn source() -> KeySource {
    KeySource::Issuer(URL.into())
}

fn tenant_with(setting: &str) -> String {
    TENANT.replace("groups_claim", &format!("{setting}\ngroups_claim"))
}

fn subject(verifier: &mut Verifier, key: u8, changes: Value) -> Result<String, Denial> {
    let verified = verifier.verify_stream(&token(key, changes), "t", 0)?;
    Ok(verified.grant.sub.clone())
}

#[test]
fn the_names_along_a_path_may_have_dots() {
    let (_, mut verifier) = start(&tenant_with("subject_claim = 'kubernetes.io.pod.name'"));
    for claims in [
        json!({"kubernetes.io.pod.name": "web"}),
        json!({"kubernetes": {"io": {"pod": {"name": "web"}}}}),
        json!({"kubernetes.io": {"pod": {"name": "web"}}}),
        json!({"kubernetes": {"io": 1}, "kubernetes.io": {"pod.name": "web"}}),
    ] {
        assert_eq!(subject(&mut verifier, 1, claims), Ok("web".into()));
    }
}

#[test]
fn another_claim_takes_the_place_of_the_audience() {
    let (_, mut verifier) = start(&tenant_with("audience_claim = 'client_id'"));
    let access = token(1, json!({"aud": null, "client_id": "felix"}));
    let open = verifier.verify_stream(&access, "t", 0).unwrap();
    for claims in [json!({}), json!({"client_id": "other"})] {
        assert_eq!(
            subject(&mut verifier, 1, claims),
            Err(AuthError::WrongAudience.into())
        );
    }
    verifier.replace_keys(&catalog(TENANT).unwrap());
    assert_eq!(
        verifier.check_standing(&open.grant, &open.issue),
        Err(Denial::RulesChanged)
    );
}

#[test]
fn an_unverified_address_is_no_subject_and_no_group() {
    for (claim, mut claims, is_accepted) in [
        ("email", json!({}), true),
        ("email", json!({"email_verified": true}), true),
        ("email", json!({"email_verified": "true"}), true),
        ("sub", json!({"email_verified": false}), true),
        ("email", json!({"email_verified": false}), false),
        ("email", json!({"email_verified": "false"}), false),
        (
            "sub",
            json!({"sub": "Ann@a", "email_verified": false}),
            false,
        ),
        (
            "me.email",
            json!({"me": {"email": "b@a", "email_verified": false}}),
            false,
        ),
    ] {
        let (_, mut verifier) = start(&tenant_with(&format!("subject_claim = '{claim}'")));
        claims["email"] = "ann@a".into();
        let verdict = subject(&mut verifier, 1, claims.clone());
        assert_eq!(verdict.is_ok(), is_accepted, "{claim} of {claims}");
    }
    let (_, mut verifier) = start(&TENANT.replace("realm.roles", "email"));
    let claims = json!({"email": "ops", "email_verified": false});
    assert_eq!(subject(&mut verifier, 1, claims), Err(Denial::NoRule));
}

#[test]
fn a_logout_token_is_no_access_token() {
    let (_, mut verifier) = start(TENANT);
    let logout = "http://schemas.openid.net/event/backchannel-logout";
    for (changes, is_accepted) in [
        (json!({"typ": "at+jwt", "events": {"read": true}}), true),
        (json!({"typ": "JWT", "events": {logout: {}}}), false),
        (json!({"typ": "application/Logout+JWT"}), false),
        (json!({"typ": "secevent+jwt"}), false),
    ] {
        let verdict = subject(&mut verifier, 1, changes.clone());
        assert_eq!(verdict.is_ok(), is_accepted, "{changes}");
    }
}

#[test]
fn any_set_without_a_key_withdraws_it_for_good() {
    let many = (2..70).map(|key| fetched(&source(), key).set["keys"][0].take());
    let unreadable = json!([{"kty": "EC", "crv": "P-521"}]);
    for keys in [unreadable, json!([]), Value::Null, many.collect()] {
        let (ring, mut verifier) = start(TENANT);
        let open = verifier
            .verify_stream(&token(1, json!({})), "t", 0)
            .unwrap();
        let mut next = fetched(&source(), 1);
        next.set = json!({"error": "try later"});
        assert!(ring.on_fetched(next.clone(), Duration::ZERO).is_err());
        next.set = json!({ "keys": keys });
        assert_eq!(ring.on_fetched(next, Duration::ZERO), Ok(true));
        verifier.load_fetched_keys();
        assert_eq!(
            verifier.check_standing(&open.grant, &open.issue),
            Err(Denial::KeyRemoved)
        );
        assert!(subject(&mut verifier, 1, json!({})).is_err());
        let is_many = keys[1].is_object();
        assert_eq!(subject(&mut verifier, 69, json!({})).is_ok(), is_many);
        let stored = ring.to_store().remove(0);
        assert_eq!(stored.set["keys"], keys);
        assert_eq!(ring.restore(stored, 0), Ok(()));
    }
}

#[test]
fn missing_and_ageing_keys_are_trouble_and_a_short_outage_is_not() {
    let ring = KeyRing::default();
    let serves_s = |now_s| ring.troubles(now_s).pop().map(|trouble| trouble.serves_s);
    let succeed = || {
        ring.on_fetched(fetched(&source(), 1), Duration::ZERO)
            .unwrap()
    };
    ring.on_catalog(&catalog(TENANT).unwrap());
    assert_eq!(serves_s(0), None, "the first fetch has not ended");
    ring.on_failed(&source(), Duration::ZERO, 0);
    assert_eq!(serves_s(0), Some(0));
    succeed();
    assert_eq!(serves_s(0), None);
    ring.on_failed(&source(), Duration::ZERO, 600);
    assert_eq!(
        [3599, 3600, 86_400].map(serves_s),
        [None, Some(82_800), Some(0)]
    );

    succeed();
    ring.on_catalog(&catalog(&tenant_with("algorithms = ['ES256']")).unwrap());
    assert_eq!(serves_s(0), Some(0), "no key has that algorithm");
    succeed();
    assert_eq!(ring.poll_due(Duration::from_secs(15)), [source()]);
}

#[test]
fn keys_from_a_file_verify_without_a_fetch_and_end_with_it() {
    let [first, second] = [1, 2].map(|key| {
        let mut set = fetched(&source(), key).set;
        set["keys"][0]["d"] = "private part".into();
        let file = format!("\u{feff}{set:#}\r\n");
        catalog_with_file(&tenant_with("jwks_file = 'keys.json'"), &file).unwrap()
    });
    assert!(!format!("{first:?}").contains("private part"));
    let ring = Arc::<KeyRing>::default();
    ring.on_catalog(&first);
    let mut verifier = Verifier::new(&first, 8).with_key_ring(Arc::clone(&ring));
    let open = verifier
        .verify_stream(&token(1, json!({})), "t", 0)
        .unwrap();
    assert_eq!(
        subject(&mut verifier, 2, json!({})),
        Err(AuthError::BadSignature.into())
    );
    assert_eq!(ring.poll_due(Duration::ZERO), []);

    verifier.replace_keys(&second);
    assert!(subject(&mut verifier, 2, json!({})).is_ok());
    assert_eq!(
        verifier.check_standing(&open.grant, &open.issue),
        Err(Denial::KeyRemoved)
    );
    assert!(describe_changes(&first, &second)[0].contains("no longer trusts key \"1\""));
}

#[test]
fn a_key_file_with_a_mistake_is_refused() {
    let good = fetched(&source(), 1).set.to_string();
    let mistyped = good.replace(
        '[',
        r#"[{"kty": "RSA", "alg": "PS256"}, {"kty": "rsa", "kid": "k"},"#,
    );
    for (setting, file, says) in [
        ("", "<html>", "is not JSON"),
        ("", "{}", "has no list"),
        ("", &mistyped, "\"k\" that is malformed"),
        (
            "",
            r#"{"keys": [{"kty": "oct"}]}"#,
            "no usable signature key",
        ),
        ("key = [{ kty = 'RSA' }]", &good, "no usable public key"),
        ("algorithms = ['RS256']", &good, "no key for RS256"),
        ("jwks_url = 'https://a.invalid'", &good, "both"),
    ] {
        let tenant = tenant_with(&format!("jwks_file = 'keys.json'\n{setting}"));
        let error = catalog_with_file(&tenant, file).unwrap_err();
        assert!(error.contains(says), "{error}");
    }
}

/// The signatures that a verifier with room for `entries` tokens checks in the fourth round, when `clients` take turns.
fn checks_in_a_round(entries: usize, clients: usize, padding_bytes: usize) -> u64 {
    let (ring, _) = start(TENANT);
    let mut verifier = Verifier::new(&catalog(TENANT).unwrap(), entries).with_key_ring(ring);
    let padding = "x".repeat(padding_bytes);
    let tokens =
        Vec::from_iter((0..clients).map(|n| token(1, json!({"jti": format!("{n}{padding}")}))));
    let mut before = 0;
    for _ in 0..4 {
        before = verifier.stats().verified;
        for token in &tokens {
            verifier.verify_forward(token, "t", 0).unwrap();
        }
        assert!(verifier.remembered_size().0 <= entries);
    }
    verifier.stats().verified - before
}

#[test]
fn as_many_tokens_as_were_asked_for_are_remembered() {
    assert_eq!(checks_in_a_round(100, 100, 0), 0);
}

#[test]
fn megabytes_of_tokens_are_remembered() {
    assert_eq!(checks_in_a_round(100_000, 400, 5_000), 0);
}

#[test]
fn a_few_tokens_too_many_cost_only_some_checks() {
    let checks = checks_in_a_round(100, 110, 0);
    assert!((10..40).contains(&checks), "{checks}");
}
