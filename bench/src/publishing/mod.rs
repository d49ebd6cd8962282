//! A measured run of publishes, as `forward`, `sweep` and `peers` make it. A run is also *verified*: every acknowledged
//! record must be read back once, unchanged and in order.

mod accounts;
mod outcome;
mod own;
mod replay;
mod result;
mod rounds;
mod running;
mod sustained;
mod tail;

pub(crate) use outcome::verdict;
pub(crate) use own::{measure, on_own_cluster};
pub(crate) use running::Running;
