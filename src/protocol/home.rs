//! `~` in a path. No shell expands it in a file, a service unit or `--flag=~/x`.

use std::path::{Path, PathBuf};

/// `path` with a leading `~` replaced by the home directory; `None` if that is needed and not known.
///
/// Earlier releases took `~` for a name, so what they made under the working directory or the home directory
/// comes first.
pub fn expand(path: &Path) -> Option<PathBuf> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    expand_in(path, home.as_ref().map(Path::new), Path::exists)
}

/// [`expand`] with this home directory and file system.
pub fn expand_in(
    path: &Path,
    home: Option<&Path>,
    exists: impl Fn(&Path) -> bool,
) -> Option<PathBuf> {
    let Some(rest) = path.strip_prefix("~").ok().filter(|_| !exists(path)) else {
        return Some(path.to_path_buf());
    };
    let home = home?;
    let literal = home.join(path);
    Some(if exists(&literal) {
        literal
    } else {
        home.join(rest)
    })
}

/// A warning if the data directory depends on where the broker is started.
pub fn relative_data_dir(dir: &Path) -> Option<String> {
    let absolute = std::path::absolute(dir)
        .ok()
        .filter(|_| dir.is_relative())?;
    Some(format!(
        "data-dir = {} is relative: started from another directory the broker would be empty; write {}",
        dir.display(),
        absolute.display()
    ))
}
