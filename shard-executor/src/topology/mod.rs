//! Which CPUs there are, which of them we may use, and which a data core gets.
//!
//! Duty: read the machine ([`Topology::read`]), understand `--cores` ([`CoreRequest`]) and choose
//! ([`place`]). Choosing is pure. It starts no thread; it only pins them.
//!
//! Invariants of a [`Placement`]: data CPUs are online, allowed and, unless oversubscribed, distinct;
//! there is at least one control CPU; control CPUs avoid the isolated CPUs, and after that the data
//! CPUs, whenever another one is allowed.

mod control;
mod place;
mod request;
mod sys;

pub use control::{PinnedThread, leave_data_cpus, restore_affinity, use_control_cpus};
pub use place::{Placement, PlacementError, place, place_oversubscribed};
pub use request::{CoreRequest, CoreRequestError, parse_cpu_list};
pub use sys::{Topology, allowed_cpus, pin_current_thread, usable_cpus};

/// One online CPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cpu {
    /// The kernel's number.
    pub id: usize,
    /// The memory node it belongs to (0 when unknown).
    pub node: usize,
    /// All CPUs of the same physical core, itself included, in order.
    pub siblings: Vec<usize>,
}
