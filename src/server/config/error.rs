//! What is wrong with a configuration.

use std::fmt;

use felix_uring_catalog::{CatalogErrors, MAX_ERRORS, MORE_ERRORS};

use crate::tls::TlsFault;

/// One mistake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigError {
    /// The setting, variable or file that is wrong.
    pub key: String,
    /// Its value, hidden when it could be a secret.
    pub value: String,
    /// Where the value was set: a flag, an environment variable, a line of the configuration file, or the default. May
    /// be empty.
    pub origin: String,
    /// Why the value is refused, such as "must be a multiple of 4096".
    pub rule: String,
    /// How the operator can correct the mistake.
    pub remedy: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.key)?;
        if !self.value.is_empty() {
            write!(f, " = {}", self.value)?;
        }
        if !self.origin.is_empty() {
            write!(f, " ({})", self.origin)?;
        }
        write!(f, ": {}; {}", self.rule, self.remedy)
    }
}

/// All the mistakes in a configuration, so that they can be reported together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<ConfigError>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines: Vec<String> = self
            .0
            .iter()
            .take(MAX_ERRORS)
            .map(ToString::to_string)
            .collect();
        lines.extend((self.0.len() > MAX_ERRORS).then(|| MORE_ERRORS.to_owned()));
        f.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for ConfigErrors {}

/// A value as it may be printed: shortened, or hidden if it looks like a key or token that was
/// pasted where a path belongs.
pub(super) fn shown(value: &str) -> String {
    let is_token = value.starts_with("eyJ") && value.split('.').count() == 3;
    let has_password = value.contains("://") && value.contains('@');
    if value.contains("-----BEGIN") || value.contains("PRIVATE KEY") || is_token || has_password {
        return "(hidden: looks like a secret)".to_string();
    }
    if value.chars().count() > 200 {
        return format!("{}...", value.chars().take(200).collect::<String>());
    }
    value.to_string()
}

/// Converts the errors in the catalog file to errors of the `catalog` setting, each with its file and line.
pub(super) fn from_catalog(errors: CatalogErrors) -> impl Iterator<Item = ConfigError> {
    errors.0.into_iter().map(|error| {
        let line = error
            .line
            .map_or_else(String::new, |line| format!(":{line}"));
        ConfigError {
            key: "catalog".to_string(),
            value: format!("{}{line}", error.file.display()),
            origin: String::new(),
            rule: error.cause,
            remedy: error.remedy,
        }
    })
}

/// Converts an error in a TLS file to an error of the setting `key`, which names that file.
pub(super) fn from_tls(key: &str, fault: TlsFault) -> ConfigError {
    ConfigError {
        key: key.to_string(),
        value: fault.file.display().to_string(),
        origin: String::new(),
        rule: fault.cause,
        remedy: fault.remedy,
    }
}
