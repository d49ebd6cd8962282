//! Fits the catalog of a local cluster to the data that an earlier run left in its directory.

use std::path::Path;

use felix_uring_catalog::layout::Layout;
use felix_uring_catalog::pin::pin;
use felix_uring_catalog::transition::{faults, shard_fault};
use felix_uring_catalog::{Catalog, CatalogDraft};

use super::{ClusterError, NodePlan};
use crate::lifecycle::identity::{files, is_unused};

/// The catalog to write to `path`. Existing shards keep their replicas, and the generation rises if the change needs
/// that. Any other invalid change is left for the brokers to refuse.
pub(super) fn catalog_text(
    path: &Path,
    mut draft: CatalogDraft,
    nodes: &[NodePlan],
) -> Result<String, ClusterError> {
    let known = nodes
        .iter()
        .filter_map(|node| files::read_identity(&node.data_dir).ok()?);
    let layouts = known.filter(|known| known.joined).map(|known| known.layout);
    let Some(before) = layouts.max_by_key(newest_generation) else {
        return draft.to_toml().map_err(unusable);
    };
    let mut pinned_at = |generation| {
        draft.generation = generation;
        let text = draft.to_toml().map_err(unusable)?;
        let catalog = Catalog::of_text(path, &text).map_err(unusable)?;
        Ok::<_, ClusterError>(pin(&before, &catalog, &text))
    };
    let newest = newest_generation(&before);
    let text = pinned_at(newest)?;
    let catalog = Catalog::of_text(path, &text).map_err(unusable)?;
    match faults(&before, &catalog, &|change| shard_fault(change, None)).is_empty() {
        true => Ok(text),
        false => pinned_at(newest + 1),
    }
}

/// Marks a cluster without any data as new, so that its brokers open shards without first asking their peers for data.
pub(super) fn mark_if_new(nodes: &[NodePlan]) -> Result<(), ClusterError> {
    if nodes.len() > 1 && nodes.iter().all(|node| is_unused(&node.data_dir)) {
        for dir in nodes.iter().map(|node| &node.data_dir) {
            files::write_override(dir, files::NEW_CLUSTER)
                .map_err(|source| ClusterError::file(dir, source))?;
        }
    }
    Ok(())
}

fn newest_generation(layout: &Layout) -> u64 {
    let shards = layout.names.values().flat_map(|shape| &shape.shards);
    shards
        .map(|shard| shard.generation)
        .fold(layout.generation, u64::max)
}

fn unusable(error: impl ToString) -> ClusterError {
    ClusterError::Catalog(error.to_string())
}
