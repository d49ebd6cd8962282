//! The version and the commit of the running program.
//!
//! The commit is compiled into `main` and handed in at run time: compiled into the library, it would
//! rebuild the library and every test at each commit.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Called first thing in `main`.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit of the build, with `+` when files were changed; empty when it is not known.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or_default()
}

/// What `--version` prints after the name of the program.
pub fn text() -> &'static str {
    const VERSION: &str = env!("CARGO_PKG_VERSION");
    static TEXT: OnceLock<String> = OnceLock::new();
    match commit() {
        "" => VERSION,
        commit => TEXT.get_or_init(|| format!("{VERSION} ({commit})")),
    }
}
