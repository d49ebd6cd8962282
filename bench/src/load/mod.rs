//! A load of publishes: its description, its CPUs, and the loop that drives it.

mod args;
mod drive;
mod placement;
mod scene;

pub(crate) use args::{Ack, Durability, LoadArgs, Verify};
pub(crate) use drive::{Edge, drive, drive_on};
pub(crate) use placement::Placement;
pub(crate) use scene::OWN_STREAM;
