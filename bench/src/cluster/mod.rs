//! The cluster under a load: starting it, changing its catalog, and reading its logs back.

mod catalog;
mod destination;
mod own;
mod readback;
mod replicas;

pub(crate) use catalog::{create_stream, create_tenant, keep_leaders, move_leader};
pub(crate) use destination::{Destination, keys_for};
pub(crate) use own::{choose_program, spec_of_own, stop_cleanly};
pub(crate) use readback::{read_back, read_back_shard};
pub(crate) use replicas::{compare_replicas, compare_shards};
