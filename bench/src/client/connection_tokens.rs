//! A token for each connection of a load, as independent clients have.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct ConnectionTokens {
    /// The file in which the tokens may be renewed during a run. A pipe can be read only once, and is none.
    file: Option<PathBuf>,
    list: Mutex<List>,
}

#[derive(Debug)]
struct List {
    /// Never empty.
    tokens: Vec<String>,
    /// The file's time of modification before it was read.
    modified: Option<SystemTime>,
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

impl List {
    fn read(path: &Path) -> Result<Self> {
        let modified = modified(path);
        let text = std::fs::read_to_string(path)?;
        let mut tokens = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            // Files that were joined can have a byte order mark on any line.
            let token = line.trim_start_matches('\u{feff}').trim();
            ensure!(
                !token.contains(char::is_whitespace),
                "line {number} is no token; write one token on each line, and nothing else"
            );
            if !token.is_empty() {
                tokens.push(token.to_owned());
            }
        }
        ensure!(
            !tokens.is_empty(),
            "it is empty; write one token on each line"
        );
        Ok(Self { tokens, modified })
    }
}

impl ConnectionTokens {
    /// `None` if there are no `tokens`.
    pub(crate) fn fixed(tokens: Vec<String>) -> Option<Self> {
        (!tokens.is_empty()).then(|| Self {
            file: None,
            list: Mutex::new(List {
                tokens,
                modified: None,
            }),
        })
    }

    /// Reads the file of `--connection-tokens`, and warns if some of `connections` will share a token.
    pub(crate) fn read(path: &Path, connections: usize) -> Result<Self> {
        let flag = format!("--connection-tokens {}", path.display());
        let list = List::read(path).with_context(|| flag.clone())?;
        let distinct = BTreeSet::from_iter(list.tokens.iter().take(connections)).len();
        if distinct < connections {
            eprintln!(
                "felix-bench: warning: {flag}: {connections} connections share {distinct} tokens"
            );
        }
        Ok(Self {
            file: path.is_file().then(|| path.into()),
            list: Mutex::new(list),
        })
    }

    /// The present token of a connection.
    pub(super) fn of(&self, connection: usize) -> String {
        let mut list = self.list.lock();
        // Thousands of connections ask, so the file is read again only after a change.
        let changed = self
            .file
            .as_ref()
            .filter(|path| modified(path) != list.modified);
        // While the file is being replaced it may be missing or empty, and the old tokens serve.
        if let Some(renewed) = changed.and_then(|path| List::read(path).ok()) {
            *list = renewed;
        }
        list.tokens[connection % list.tokens.len()].clone()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn connections_take_the_lines_in_turn_and_follow_a_renewal() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // Writes in quick succession can get the same time from the file system.
        let write = |text: &str, at_s| {
            std::fs::write(&file, text).unwrap();
            let at = UNIX_EPOCH + Duration::from_secs(at_s);
            file.as_file().set_modified(at).unwrap();
        };
        write("\u{feff}a\r\n\n b\n", 1);
        let tokens = ConnectionTokens::read(file.path(), 3).unwrap();
        let taken = || [0, 1, 2].map(|connection| tokens.of(connection));
        assert_eq!(taken(), ["a", "b", "a"]);
        write("", 2);
        assert_eq!(taken(), ["a", "b", "a"]);
        assert!(ConnectionTokens::read(file.path(), 3).is_err());
        write("a\n# more tokens\n", 2);
        let error = ConnectionTokens::read(file.path(), 3).unwrap_err();
        assert!(format!("{error:#}").contains("line 2 is no token"));
        write("c\nd\ne\n", 3);
        assert_eq!(taken(), ["c", "d", "e"]);
    }
}
