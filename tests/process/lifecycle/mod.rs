//! How a broker starts, recovers and stops.

mod host;
pub mod identity;
mod kill;
mod old_data;
mod recovery;
mod stop;
