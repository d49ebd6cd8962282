//! The parts of a core use each other only in the order that `docs/architecture.md` gives.
//!
//! The order is total, so any circle between parts contains an import against it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const CORE: [&str; 3] = ["crate", "driver", "core"];

/// The row of each top-level module in the table of parts, lowest first.
fn documented_order() -> BTreeMap<String, usize> {
    let page = std::fs::read_to_string(Path::new(ROOT).join("docs/architecture.md")).unwrap();
    let (_, section) = page
        .split_once("## The parts of a core")
        .expect("the section");
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let mut order = BTreeMap::new();
    for (rank, row) in lines.take_while(|line| line.starts_with('|')).enumerate() {
        for name in row.split('|').nth(2).unwrap().split('`').skip(1).step_by(2) {
            assert_eq!(order.insert(name.to_owned(), rank), None, "{name} twice");
        }
    }
    order
}

/// Module path and text of every source file at or below `path`.
fn sources(path: &Path, module: &str) -> Vec<(String, String)> {
    let Ok(entries) = std::fs::read_dir(path) else {
        let module = module.trim_end_matches("::mod").to_owned();
        return vec![(module, std::fs::read_to_string(path).unwrap())];
    };
    let below = entries.map(|entry| entry.unwrap().path()).flat_map(|path| {
        let name = path.file_stem().unwrap().to_str().unwrap();
        sources(&path, &format!("{module}::{name}"))
    });
    below.collect()
}

/// Every path of a file, in imports or elsewhere, with `{}` groups expanded. Unit tests are left out.
fn paths(text: &str) -> Vec<Vec<String>> {
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: Vec<&str> = lines.filter_map(|line| line.split("//").next()).collect();
    let (mut paths, mut groups, mut path) = (Vec::new(), Vec::new(), String::new());
    // An alias becomes the last segment of its path.
    for c in code.join("\n").replace(" as ", "::").chars() {
        if c.is_alphanumeric() || "_:*".contains(c) {
            path.push(c);
            continue;
        }
        let path = std::mem::take(&mut path);
        if c == '{' && path.ends_with("::") {
            groups.push(path);
        } else if !path.is_empty() {
            let whole = groups.concat() + &path;
            paths.push(whole.split("::").map(String::from).collect());
        }
        if c == '}' {
            groups.pop();
        }
    }
    paths
}

/// What a module names above its own part. Items of the core's `mod.rs` belong to the highest.
fn violations(order: &BTreeMap<String, usize>, module: &str, text: &str) -> Vec<String> {
    let rank = |path: &[&str]| {
        let name = path.strip_prefix(&CORE)?.first()?;
        order.get(*name).or(order.values().max())
    };
    let module: Vec<&str> = module.split("::").collect();
    let mut found = Vec::new();
    for path in paths(text) {
        let mut full = module.clone();
        for segment in &path {
            match segment.as_str() {
                "crate" => full.truncate(1),
                "super" => drop(full.pop()),
                "self" => {}
                name => full.push(name),
            }
        }
        if rank(&module).is_some() && rank(&full) > rank(&module) {
            found.push(format!("{} uses {}", module.join("::"), full.join("::")));
        }
    }
    found
}

#[test]
fn every_part_is_documented_and_uses_only_those_below_it() {
    let order = documented_order();
    let files = sources(
        &Path::new(ROOT).join("src/broker/driver/core"),
        &CORE.join("::"),
    );
    let (mut modules, mut found) = (BTreeSet::new(), Vec::new());
    for (module, text) in &files {
        modules.extend(module.split("::").nth(CORE.len()));
        found.extend(violations(&order, module, text));
    }
    assert_eq!(modules, order.keys().map(String::as_str).collect());
    assert!(found.is_empty(), "against the order: {found:#?}");
}

#[test]
fn an_import_against_the_order_is_found_in_every_spelling() {
    let order = documented_order();
    for (text, count) in [
        ("use crate::driver::core::clients::Clients;", 1),
        (
            "use crate::driver::{core::{host::Host, peers::*}, quic};",
            1,
        ),
        (
            "use super::super::{context, forwarding as f, EventLoop};",
            2,
        ),
        ("use super::super::*;", 1),
        ("fn f() { super::super::peers::Peers::new(1); }", 1),
        ("use super::{report, Links}; // super::super::clients", 0),
        (
            "pub(in crate::driver::core) use super::super::logs::Logs;",
            0,
        ),
    ] {
        let found = violations(&order, "crate::driver::core::links::link", text);
        assert_eq!(found.len(), count, "{text}: {found:?}");
    }
}
