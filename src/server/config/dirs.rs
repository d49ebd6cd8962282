//! `data-dir`, the one setting that takes a list. As text, the list is a TOML array.

use std::path::Path;

pub(super) const DATA_DIR: &str = "data-dir";
pub(super) const DEFAULT_DATA_DIR: &str = "default-data-dir";

pub(crate) fn join(mut items: Vec<String>) -> String {
    match items.len() {
        0 | 1 => items.pop().unwrap_or_default(),
        _ => toml::Value::from(items).to_string(),
    }
}

/// Splits the value of `data-dir` into paths. Besides a TOML array it accepts absolute paths
/// separated by commas or colons, unless the whole text is an existing path.
pub(super) fn split(text: &str) -> Vec<String> {
    let array = || text.trim().parse::<toml::Value>().ok()?.try_into().ok();
    let parts: Vec<_> = text
        .split([',', ':'])
        .map(|part| part.trim().to_owned())
        .collect();
    let is_list = parts.len() > 1 && parts.iter().all(|part| part.starts_with(['/', '~']));
    let list = is_list.then_some(parts).or_else(array);
    list.filter(|_| !Path::new(text).exists())
        .unwrap_or_else(|| vec![text.to_owned()])
}
