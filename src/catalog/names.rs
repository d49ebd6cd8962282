//! Validates the names in a catalog file, and reports the line of an invalid one.

use felix_uring_protocol::ids::NameError;

use super::fault::{Faults, MAX_ERRORS};
use super::model::Catalog;
use super::section::Located;

pub(super) fn named<T>(
    faults: &mut Faults,
    text: Option<Located<&str>>,
    make: impl Fn(&str) -> Result<T, NameError>,
) -> Option<T> {
    let text = text?;
    match make(text.value) {
        Ok(name) => Some(name),
        Err(error) => {
            let full = error.to_string();
            let (cause, remedy) = match full.split_once(';').or_else(|| full.split_once(':')) {
                Some((cause, remedy)) => (cause.to_string(), remedy.trim().to_string()),
                None => (full, "use another name".to_string()),
            };
            faults.at(text.line, cause, remedy);
            None
        }
    }
}

/// Whether the name is free of the separators and wildcards of permission strings.
pub fn is_plain(name: &str) -> bool {
    !name.contains(|c: char| c == '/' || c == '*' || c.is_control())
}

pub(super) fn plain<T>(
    faults: &mut Faults,
    text: Option<Located<&str>>,
    make: impl Fn(&str) -> Result<T, NameError>,
) -> Option<T> {
    if let Some(found) = &text
        && !is_plain(found.value)
    {
        faults.at(
            found.line,
            format!(
                "name {:?} contains '/', '*' or a control character",
                found.value
            ),
            "remove it: permissions are written tenant/namespace/name with * as wildcard",
        );
        return None;
    }
    named(faults, text, make)
}

/// A warning for a name with surrounding whitespace, which is valid but rarely intended.
pub fn padding_warning(name: &str) -> Option<String> {
    (name != name.trim()).then(|| {
        format!("the name {name:?} begins or ends with a space, which clients must then send too")
    })
}

impl Catalog {
    #[doc(hidden)]
    pub fn name_warnings(&self) -> impl Iterator<Item = String> + '_ {
        let tenants = self.tenants().iter().map(|tenant| tenant.id.as_str());
        let others = self
            .sharded()
            .iter()
            .flat_map(|spec| [spec.namespace.as_str(), spec.name.as_str()]);
        let revoked = self
            .policies()
            .flat_map(|(_, policy)| policy.revoked.keys());
        let groups = self.streams().flat_map(|stream| &stream.queue.keep_for);
        let warnings = tenants
            .chain(others)
            .filter_map(padding_warning)
            .chain(revoked.filter_map(|it| super::policy::subject_warning(it)))
            .chain(groups.filter_map(|group| super::queue::group_warning(group)))
            .take(MAX_ERRORS);
        warnings.map(|warning| format!("{}: {warning}", self.source().display()))
    }
}
