//! Real executors, and the lanes between them.

mod cores;
mod faults;
mod lost_wake;
mod mesh;
mod reactor;

/// The time limit of every wait. It only ends a hang.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(120);
