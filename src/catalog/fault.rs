//! Errors in a file that an operator wrote, each with its line, cause and remedy.

use std::fmt;
use std::path::{Path, PathBuf};

use felix_uring_protocol::units::{parse_duration, parse_size};

/// The most errors that are reported for one file.
pub const MAX_ERRORS: usize = 50;
pub const MORE_ERRORS: &str = "only the first 50 errors are shown";

/// One mistake in one file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct CatalogError {
    /// The file the mistake is in.
    pub file: PathBuf,
    /// The line, counted from 1; `None` for a mistake of the file as a whole.
    pub line: Option<u32>,
    /// What is wrong, with the offending value.
    pub cause: String,
    /// What the operator should do.
    pub remedy: String,
}

impl fmt::Display for CatalogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.file.display())?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        write!(f, ": {}; {}", self.cause, self.remedy)
    }
}

/// The mistakes found in a file, in the order of its lines.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", Vec::from_iter(.0.iter().map(CatalogError::to_string)).join("\n"))]
pub struct CatalogErrors(pub Vec<CatalogError>);

impl CatalogErrors {
    #[doc(hidden)]
    pub fn unless_empty(errors: Vec<CatalogError>) -> Result<(), Self> {
        match errors.is_empty() {
            true => Ok(()),
            false => Err(Self(errors)),
        }
    }
}

/// Collects mistakes while a file is read, so that they can all be shown at once.
#[derive(Debug)]
pub struct Faults {
    file: PathBuf,
    /// Byte offset of each line's start.
    line_starts: Vec<usize>,
    lines_before: u32,
    list: Vec<CatalogError>,
}

impl Faults {
    /// An empty collection; `text` is only used to turn byte offsets into lines.
    pub fn new(file: &Path, text: &str) -> Self {
        let mut line_starts = vec![0];
        line_starts.extend(text.match_indices('\n').map(|(at, _)| at + 1));
        Self {
            file: file.to_path_buf(),
            line_starts,
            list: Vec::new(),
            lines_before: 0,
        }
    }

    /// The line, counted from 1, that holds the byte at `offset`.
    pub fn line_of(&self, offset: usize) -> u32 {
        self.line_starts.partition_point(|start| *start <= offset) as u32 + self.lines_before
    }

    /// Runs `read` to collect the mistakes in `text`, a part of the file that starts after `lines_before` lines.
    pub(super) fn within(&mut self, text: &str, lines_before: u32, read: impl FnOnce(&mut Self)) {
        let mut part = Self {
            lines_before,
            ..Self::new(&self.file, text)
        };
        read(&mut part);
        self.list.append(&mut part.list);
    }

    pub(super) fn count(&self) -> usize {
        self.list.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.list.len() > MAX_ERRORS
    }

    /// Line, cause and remedy of a syntax error in `text`.
    #[doc(hidden)]
    pub fn syntax(&self, text: &str, error: &toml::de::Error) -> (u32, String, String) {
        let line = self.line_of(error.span().map_or(0, |span| span.start));
        let start = self.line_starts[(line - self.lines_before) as usize - 1];
        let shown = text[start..].lines().next().unwrap_or_default();
        let value = shown
            .split_once('=')
            .and_then(|(_, rest)| rest.split('#').next())
            .unwrap_or_default()
            .trim();
        let has_unit = value.ends_with(char::is_alphabetic)
            && (parse_size(value).is_ok() || parse_duration(value).is_ok());
        let remedy = match shown.chars().find(|c| c.is_whitespace() && !c.is_ascii()) {
            Some(space) => format!(
                "replace the character U+{:04X} with a plain space",
                u32::from(space)
            ),
            None if has_unit => format!("write it in quotes: {value:?}"),
            None if value.starts_with(['“', '„', '‘']) => "use straight quotes".to_owned(),
            None => "correct the syntax".to_owned(),
        };
        let first = error.message().lines().next().unwrap_or("bad syntax");
        (line, format!("not TOML: {first}"), remedy)
    }

    /// Adds a mistake at a line of this file.
    pub fn at(&mut self, line: u32, cause: impl Into<String>, remedy: impl Into<String>) {
        self.push(Some(line), cause.into(), remedy.into());
    }

    /// Adds a mistake of the file as a whole.
    pub fn whole(&mut self, cause: impl Into<String>, remedy: impl Into<String>) {
        self.push(None, cause.into(), remedy.into());
    }

    fn push(&mut self, line: Option<u32>, cause: String, remedy: String) {
        let file = self.file.clone();
        self.list.push(CatalogError {
            file,
            line,
            cause,
            remedy,
        });
    }

    /// Whether no mistake has been recorded.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The first 50 mistakes in the order of the file.
    pub fn into_errors(mut self) -> CatalogErrors {
        self.list.sort_by_key(|error| error.line);
        if self.is_full() {
            self.list.truncate(MAX_ERRORS);
            self.whole(MORE_ERRORS, "correct them and check again");
        }
        CatalogErrors(self.list)
    }
}

/// The known name that is most similar to a mistyped one, if the difference could be a typo.
pub fn nearest<'a>(wrong: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let allowed = 1 + wrong.chars().count() / 3;
    known
        .into_iter()
        .map(|name| (strsim::osa_distance(wrong, name), name))
        .filter(|(distance, _)| *distance <= allowed)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_name_is_only_offered_when_near() {
        let known = ["segment-bytes", "commit-max-bytes", "data-dir"];
        assert_eq!(nearest("segmnet-bytes", known), Some("segment-bytes"));
        assert_eq!(nearest("datadir", known), Some("data-dir"));
        assert_eq!(nearest("colour", known), None);
    }

    #[test]
    fn lines_are_counted_from_one() {
        let faults = Faults::new(Path::new("x"), "a\nbc\n\nd");
        let lines: Vec<u32> = [0, 1, 2, 4, 5, 6].map(|at| faults.line_of(at)).to_vec();
        assert_eq!(lines, [1, 1, 2, 2, 3, 4]);
    }
}
