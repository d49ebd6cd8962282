//! The file of `--token-file`, whose token may be replaced while a run goes on.

use std::path::{Path, PathBuf};

#[derive(Debug, Clone)]
pub(crate) struct TokenFile(PathBuf);

impl TokenFile {
    /// `None` for a pipe, which can be read only once.
    pub(crate) fn renewable(path: &Path) -> Option<Self> {
        path.is_file().then(|| Self(path.into()))
    }

    /// The present token; `None` while the file is being replaced.
    pub(super) fn read(&self) -> Option<String> {
        let token = felix_uring_server::program::read_token(&self.0).ok()?;
        Some(token.expose().to_owned())
    }
}
