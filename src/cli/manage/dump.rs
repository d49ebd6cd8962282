//! `dump`: prints the tenants, streams and caches as a file for `apply`. It only reads etcd.

use std::io::Write;

use felix_uring_catalog::etcd::export::declarations_to_toml;
use felix_uring_catalog::etcd::import::Declarations;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::etcd::values::ClusterState;
use felix_uring_protocol::exit::{CommandError, Exit};
use serde_json::json;

use super::Result;
use super::session::{Access, cluster_of, refuse_any};

const HEADING: &str = "# Tenants, streams and caches, for `felix-uring cluster apply`.\n";

pub(super) fn run(access: &Access, out: &mut dyn Write) -> Result<()> {
    // `apply --prune` would remove whatever an incomplete file lacks.
    let (_, view) = access.open_current()?;
    let state = cluster_of(&view)?.state;
    if state == ClusterState::Recovering {
        return Err(CommandError::failed(state.objection()));
    }
    let unreadable = view
        .unreadable
        .iter()
        .filter(|(key, _)| matches!(key, Key::Tenant(_) | Key::Spec(_)))
        .map(|(key, why)| format!("{key} {why}"));
    refuse_any(
        Exit::Damaged,
        "the file would be incomplete:",
        &Vec::from_iter(unreadable),
    )?;

    let mut file = HEADING.to_owned();
    for (name, _) in view.specs.iter().filter(|(_, spec)| spec.all_in_sync) {
        file += &format!("# {name} has `--in-sync all`, which `apply` neither sets nor changes.\n");
    }
    file += &declarations_to_toml(&view).map_err(CommandError::failed)?;
    // `set --jwks-file` takes two keys under one id, and a file does not.
    if let Err(faults) = Declarations::parse("the output".as_ref(), &file) {
        tracing::warn!("edit the file before you apply it: {faults}");
    }
    access.print(out, &json!({ "catalog": file }), file.trim_end())
}
