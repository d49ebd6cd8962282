//! Starts and stops a broker, and runs its control threads: data directories, identity, catalog and signals.

mod cores;
mod data_dir;
mod dir_writer;
mod disk_watch;
pub mod disks;
pub mod identity;
mod key_fetcher;
mod member;
mod pinning;
pub mod recover;
mod resolver;
mod secret;
mod serve;
mod signals;
mod watch;

pub(crate) use serve::check_demands;
pub use serve::{ServeError, ServeSummary, serve};
pub use serve::{catalog_snapshot, preflight_report};
