//! The broker on glommio: the event loop of a core, QUIC, storage, and what starts and stops them.

#[doc(inline)]
pub use felix_uring_broker::driver::{core, quic};

#[cfg(feature = "runtime")]
mod data_dir;
#[cfg(feature = "runtime")]
mod dir_writer;
#[cfg(feature = "runtime")]
mod disk_watch;
#[cfg(feature = "runtime")]
pub(crate) mod disks;
#[cfg(feature = "runtime")]
pub(crate) mod identity;
#[cfg(feature = "runtime")]
mod member;
#[cfg(feature = "runtime")]
pub(crate) mod recover;
#[cfg(feature = "runtime")]
mod resolver;
#[cfg(feature = "runtime")]
mod secret;
#[cfg(feature = "runtime")]
mod serve;
#[cfg(feature = "runtime")]
mod settings;
#[cfg(feature = "runtime")]
mod signals;
#[cfg(feature = "runtime")]
mod watch;

#[cfg(feature = "runtime")]
pub(crate) use serve::{catalog_snapshot, preflight_report};
#[cfg(feature = "runtime")]
pub use serve::{serve, ServeError, ServeSummary};
