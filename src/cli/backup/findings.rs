//! What a command has to tell beside its result.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use super::{CommandError, Exit, Result};
use crate::manage::listing;

#[derive(Default)]
pub(super) struct Findings {
    /// The subjects of each warning.
    warnings: BTreeMap<String, BTreeSet<String>>,
    /// The parts that were asked for and are not done. The command does the others, and then fails.
    pub faults: Vec<CommandError>,
}

impl Findings {
    pub(super) fn warn(&mut self, warning: &str, subject: impl ToString) {
        let subjects = self.warnings.entry(warning.to_owned()).or_default();
        subjects.insert(subject.to_string());
    }

    pub(super) fn print_warnings(&self) {
        for (warning, subjects) in &self.warnings {
            let text = listing(
                &format!("warning: {warning}:"),
                &Vec::from_iter(subjects.iter().cloned()),
            );
            let _ = writeln!(std::io::stderr(), "{text}");
        }
    }

    /// Adds the fields `warnings` and `faults` to a command's report.
    pub(super) fn added_to(&self, mut report: serde_json::Value) -> serde_json::Value {
        let warnings = self.warnings.iter().flat_map(|(warning, subjects)| {
            subjects.iter().map(move |it| format!("{it}: {warning}"))
        });
        report["warnings"] = warnings.collect();
        report["faults"] = self.faults.iter().map(ToString::to_string).collect();
        report
    }
}

/// Fails with every fault and the remedy, unless there is no fault.
pub(super) fn refuse_faults(faults: &[CommandError], remedy: &str) -> Result<()> {
    let Some(worst) = faults.iter().max_by_key(|it| it.exit == Exit::Damaged) else {
        return Ok(());
    };
    let lines: String = faults.iter().map(|it| format!("{it}\n")).collect();
    Err(CommandError::new(worst.exit, lines + remedy))
}

/// The error, with what it is about in front.
pub(super) fn about(subject: impl std::fmt::Display, error: &CommandError) -> CommandError {
    CommandError::new(error.exit, format!("{subject}: {error}"))
}
