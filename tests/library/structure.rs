//! Checks that the modules of the broker and of the load tool, and the submodules (*parts*) of `event_loop`, respect the
//! layers in `docs/internals/architecture.md`: none imports from a layer that is listed later.
//!
//! The order is total, so any dependency cycle contains an import that violates the order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const CORE: [&str; 2] = ["crate", "event_loop"];

/// Maps each module to its row in the first table under `heading`. A module may import only from earlier rows.
fn documented_order(heading: &str) -> BTreeMap<String, usize> {
    let page =
        std::fs::read_to_string(Path::new(ROOT).join("docs/internals/architecture.md")).unwrap();
    let (_, section) = page.split_once(heading).expect("the section");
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
        let is_rust = path.extension().is_some_and(|it| it == "rs");
        return Vec::from_iter(is_rust.then(|| (module, std::fs::read_to_string(path).unwrap())));
    };
    let below = entries.map(|entry| entry.unwrap().path()).flat_map(|path| {
        let name = path.file_stem().unwrap().to_str().unwrap();
        sources(&path, &format!("{module}::{name}"))
    });
    below.collect()
}

/// Every Rust path in `text`, in imports or elsewhere, with `{}` groups expanded. Unit tests are left out.
fn paths(text: &str) -> Vec<Vec<String>> {
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: Vec<&str> = lines.filter_map(|line| line.split("//").next()).collect();
    let (mut paths, mut groups, mut path) = (Vec::new(), Vec::new(), String::new());
    // Read `a::b as c` as `a::b::c`, so that the alias `c` is not taken for a separate path.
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

/// The absolute form of a path written in `module`. The modules of these packages have distinct names, so each of them
/// counts as `crate`.
fn resolve<'a>(module: &[&'a str], path: &'a [String]) -> Vec<&'a str> {
    let mut full = module.to_vec();
    for segment in path {
        match segment.as_str() {
            "crate" | "felix_uring_protocol" | "felix_uring_engine" => full.truncate(1),
            "super" => drop(full.pop()),
            "self" => {}
            name => full.push(name),
        }
    }
    full
}

/// The top-level module that contains `path`, and its row in the documented table.
fn place<'a>(map: &'a BTreeMap<String, usize>, path: &[&str]) -> Option<(&'a String, &'a usize)> {
    map.get_key_value(*path.get(1)?)
}

/// The paths in `text` that break the order: those into another module of the same or a later row of `map`. Submodules
/// of `module` are exempt.
fn map_violations(map: &BTreeMap<String, usize>, module: &str, text: &str) -> Vec<String> {
    let segments: Vec<&str> = module.split("::").collect();
    let (own, own_row) = place(map, &segments).unwrap_or_else(|| panic!("the map lacks {module}"));
    let mut found = Vec::new();
    for path in paths(text) {
        let full = resolve(&segments, &path);
        // Skip paths into the module itself, and paths to an ancestor, which are visibilities such as `pub(super)`.
        if full.starts_with(&segments) || segments.starts_with(&full) {
            continue;
        }
        if place(map, &full).is_some_and(|(name, row)| name != own && row >= own_row) {
            found.push(format!("{module} uses {}", full.join("::")));
        }
    }
    found
}

/// The imports of `module` from later rows of `order`. Items of `event_loop/mod.rs` count as the last row.
fn violations(order: &BTreeMap<String, usize>, module: &str, text: &str) -> Vec<String> {
    let rank = |path: &[&str]| {
        let name = path.strip_prefix(&CORE)?.first()?;
        order.get(*name).or(order.values().max())
    };
    let module: Vec<&str> = module.split("::").collect();
    let mut found = Vec::new();
    for path in paths(text) {
        let full = resolve(&module, &path);
        if rank(&module).is_some() && rank(&full) > rank(&module) {
            found.push(format!("{} uses {}", module.join("::"), full.join("::")));
        }
    }
    found
}

#[test]
fn every_part_is_documented_and_uses_only_those_below_it() {
    let order = documented_order("## The parts of a core");
    let files = sources(
        &Path::new(ROOT).join("src/engine/event_loop"),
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
fn internal_faults_are_counted_only_where_they_are_logged() {
    let files = sources(&Path::new(ROOT).join("src/engine"), "crate");
    let counts = |(_, text): &&(String, String)| text.contains(".internal_faults");
    let counting = Vec::from_iter(files.iter().filter(counts).map(|(module, _)| module));
    assert_eq!(counting, ["crate::event_loop::internal_fault"]);
}

#[test]
fn an_import_against_the_order_is_found_in_every_spelling() {
    let order = documented_order("## The parts of a core");
    for (text, count) in [
        ("use crate::event_loop::clients::Clients;", 1),
        (
            "use crate::{event_loop::{host::Host, peers::*}, transport};",
            1,
        ),
        (
            "use super::super::{context, forwarding as f, EventLoop};",
            2,
        ),
        ("use super::super::*;", 1),
        ("fn f() { super::super::peers::Peers::new(1); }", 1),
        ("use super::{report, Links}; // super::super::clients", 0),
        ("pub(in crate::event_loop) use super::super::logs::Logs;", 0),
    ] {
        let found = violations(&order, "crate::event_loop::links::link", text);
        assert_eq!(found.len(), count, "{text}: {found:?}");
    }
}

#[test]
fn every_module_is_on_the_map_and_uses_only_those_below_it() {
    let map = documented_order("## Modules");
    let (mut unseen, mut found) = (map.clone(), Vec::new());
    for package in ["src/protocol", "src/engine", "src/server"] {
        for (module, text) in sources(&Path::new(ROOT).join(package), "crate") {
            if module != "crate::lib" && !module.contains("tests") {
                unseen.remove(module.split("::").nth(1).unwrap());
                found.extend(map_violations(&map, &module, &text));
            }
        }
    }
    assert!(unseen.is_empty(), "not in the tree: {unseen:?}");
    assert!(found.is_empty(), "against the map: {found:#?}");
}

#[test]
fn every_module_of_the_load_tool_is_on_its_map_and_uses_only_those_below_it() {
    let map = documented_order("## The load tool");
    let (mut unseen, mut found) = (map.clone(), Vec::new());
    for (module, text) in sources(&Path::new(ROOT).join("bench/src"), "crate") {
        if !["crate::lib", "crate::main"].contains(&module.as_str()) {
            unseen.remove(module.split("::").nth(1).unwrap());
            // Other packages have modules of the same names, which `resolve` must not take for the load tool's.
            let text = text.replace("felix_uring_", "");
            found.extend(map_violations(&map, &module, &text));
        }
    }
    assert!(unseen.is_empty(), "not in the tree: {unseen:?}");
    assert!(found.is_empty(), "against the map: {found:#?}");
    let mut above_forward = map.iter().filter(|(_, row)| **row > map["forward"]);
    assert!(above_forward.all(|(module, _)| module == "cli"));
}

#[test]
fn an_import_against_the_map_is_found() {
    let map = documented_order("## Modules");
    for (module, path, count) in [
        ("ids", "crate::wire::routing::Routing", 1),
        ("wire::client", "crate::ids::Offset", 0),
        ("ids", "crate::permission::Action", 1),
        ("event_loop::turn", "crate::admin::SharedState", 1),
        ("event_loop::turn", "super::super::quic::ConnId", 1),
        ("host", "crate::quic::Pump", 0),
    ] {
        let found = map_violations(&map, &format!("crate::{module}"), &format!("use {path};"));
        assert_eq!(found.len(), count, "{module}: {path}");
    }
}
