//! The attribute by which a test says what it needs of the host.
//!
//! Rust's test harness cannot skip a test that has begun, and would report one that returns early as `ok`. So `build.rs`
//! examines the host, and a test that cannot run there is compiled with `#[ignore]`.

use proc_macro::{TokenStream, TokenTree};

/// The name of each need, and the reason to skip its tests if this host lacks it.
const NEEDS: &[(&str, Option<&str>)] = include!(concat!(env!("OUT_DIR"), "/needs.rs"));

/// Skips the test unless the host has all that is named, as in `#[test_host::needs(etcd, netns)]`. `build.rs` lists the
/// names.
#[proc_macro_attribute]
pub fn needs(names: TokenStream, test: TokenStream) -> TokenStream {
    let mut reasons = Vec::new();
    for token in names {
        let TokenTree::Ident(name) = token else {
            continue;
        };
        let name = name.to_string();
        let need = NEEDS.iter().find(|(known, _)| *known == name);
        let (_, reason) =
            need.unwrap_or_else(|| panic!("tests/host/build.rs does not list `{name}`"));
        reasons.extend(*reason);
    }
    if reasons.is_empty() || is_ignored(&test) {
        return test;
    }
    let ignore = format!("#[ignore = {:?}]", reasons.join("; "));
    let mut skipped: TokenStream = ignore.parse().expect("an attribute");
    skipped.extend(test);
    skipped
}

/// Whether the test has an `#[ignore]` of its own, beside which the compiler would warn of a second.
fn is_ignored(test: &TokenStream) -> bool {
    test.clone().into_iter().any(|token| match token {
        TokenTree::Group(attribute) => attribute.to_string().starts_with("[ignore"),
        _ => false,
    })
}
