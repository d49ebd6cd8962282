//! Classifies `FELIX_` environment variables that name no setting.
//!
//! The prefix is not ours alone: client programs such as felixctl use it, and Kubernetes sets variables for every
//! service whose name begins with `felix`. Such variables draw a warning; a misspelt setting is an error.

use super::gather::FAULTS_VARIABLE;
use super::settings::{SETTINGS, Setting};

/// Variables that apply to every command, and so are valid although `SETTINGS` does not list them.
const PROGRAM_VARIABLES: [&str; 3] = ["FELIX_CONFIG", "FELIX_LOG", "FELIX_LOG_FORMAT"];
/// Unit and path suffixes that are easily left out, added or confused.
const ENDINGS: [&str; 9] = [
    "_S", "_MS", "_US", "_SECS", "_SECONDS", "_BYTES", "_MB", "_FILE", "_PATH",
];
const MAX_TYPING_MISTAKES: usize = 2;

fn known() -> impl Iterator<Item = String> {
    let settings = SETTINGS.iter().map(Setting::variable);
    settings.chain(PROGRAM_VARIABLES.map(String::from))
}

fn is_unknown(name: &str) -> bool {
    name.starts_with("FELIX_") && FAULTS_VARIABLE != Some(name) && known().all(|ours| ours != name)
}

fn is_service_link(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.split('_').any(|word| word == "PORT")
}

fn stem(name: &str) -> &str {
    ENDINGS
        .iter()
        .find_map(|ending| name.strip_suffix(ending))
        .unwrap_or(name)
}

/// The known variable that `name` is probably a misspelling of, if any.
pub(super) fn misspelling_of(name: &str) -> Option<String> {
    if !is_unknown(name) || is_service_link(name) {
        return None;
    }
    let name = name.to_ascii_uppercase();
    let mistakes = |ours: &String| strsim::osa_distance(&name, ours);
    known()
        .filter(|ours| mistakes(ours) <= MAX_TYPING_MISTAKES || stem(ours) == stem(&name))
        .min_by_key(mistakes)
}

/// A warning that lists the ignored variables by name. It omits their values, which may be tokens.
pub(super) fn ignored_warning(environment: &[(String, String)]) -> Option<String> {
    let names = environment.iter().map(|(name, _)| name.as_str());
    let ignored: Vec<&str> = names.filter(|name| is_unknown(name)).collect();
    (!ignored.is_empty()).then(|| {
        format!(
            "these variables are not settings of the broker and are ignored: {}",
            ignored.join(", ")
        )
    })
}
