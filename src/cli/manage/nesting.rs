//! No cluster is created at a prefix that contains another cluster's, or lies inside it.

use felix_uring_protocol::exit::Exit;

use super::Result;
use super::session::{Access, refuse_any};

/// A prefix that has a cluster already is left to the command.
pub(super) fn refuse_nested(access: &Access) -> Result<()> {
    let store = access.open()?;
    if store.load()?.cluster.is_some() {
        return Ok(());
    }
    refuse_any(
        Exit::Usage,
        "the prefixes of two clusters must not lie inside each other; give --catalog a prefix beside these:",
        &store.nested_clusters()?,
    )
}
