//! The attribute by which a test says what it needs of the host.
//!
//! Rust's test harness cannot skip a test that has begun, and would report one that returns early as `ok`. So `build.rs`
//! examines the host, and a test that cannot run there is compiled with `#[ignore]`. Its name then ends in what is
//! missing, as in `__needs_etcd`, by which `.config/nextest.toml` tells it from the long tests.

use proc_macro::{Ident, TokenStream, TokenTree};

/// The name of each need, and the reason to skip its tests if this host lacks it.
const NEEDS: &[(&str, Option<&str>)] = include!(concat!(env!("OUT_DIR"), "/needs.rs"));

/// Skips the test unless the host has all that is named, as in `#[test_host::needs(etcd, netns)]`. `build.rs` lists the
/// names.
#[proc_macro_attribute]
pub fn needs(names: TokenStream, test: TokenStream) -> TokenStream {
    let mut missing = Vec::new();
    let mut reasons = Vec::new();
    for token in names {
        let TokenTree::Ident(name) = token else {
            continue;
        };
        let name = name.to_string();
        let need = NEEDS.iter().find(|(known, _)| *known == name);
        let (_, reason) =
            need.unwrap_or_else(|| panic!("tests/host/build.rs does not list `{name}`"));
        if let Some(reason) = reason {
            missing.push(name);
            reasons.push(*reason);
        }
    }
    if missing.is_empty() {
        return test;
    }
    let mut skipped = TokenStream::new();
    if !is_ignored(&test) {
        let ignore = format!("#[ignore = {:?}]", reasons.join("; "));
        skipped = ignore.parse().expect("an attribute");
    }
    let allow = "#[allow(non_snake_case)]".parse::<TokenStream>();
    skipped.extend(allow.expect("an attribute"));
    skipped.extend(with_suffix(test, &format!("__needs_{}", missing.join("_"))));
    skipped
}

/// Appends `suffix` to the name of a function.
fn with_suffix(function: TokenStream, suffix: &str) -> TokenStream {
    let mut tokens = Vec::from_iter(function);
    let keyword = tokens.iter().position(|token| token.to_string() == "fn");
    let name = &mut tokens[keyword.expect("a test is a function") + 1];
    *name = Ident::new(&format!("{name}{suffix}"), name.span()).into();
    TokenStream::from_iter(tokens)
}

/// Whether the test has an `#[ignore]` of its own, beside which the compiler would warn of a second.
fn is_ignored(test: &TokenStream) -> bool {
    test.clone().into_iter().any(|token| match token {
        TokenTree::Group(attribute) => attribute.to_string().starts_with("[ignore"),
        _ => false,
    })
}
