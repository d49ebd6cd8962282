//! The broker on glommio: the event loop of a core, QUIC, storage, and what starts and stops them.

pub mod core;
#[cfg(feature = "runtime")]
mod data_dir;
#[cfg(feature = "runtime")]
mod dial_sockets;
#[cfg(feature = "runtime")]
pub(crate) mod identity;
pub mod quic;
#[cfg(feature = "runtime")]
mod recover;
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
pub(crate) use serve::preflight_input;
#[cfg(feature = "runtime")]
pub use serve::{serve, ServeError, ServeSummary};
