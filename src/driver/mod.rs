//! The broker on glommio: the event loop of a core, QUIC, storage, and what starts and stops them.

pub mod core;
mod data_dir;
mod dial_sockets;
pub(crate) mod identity;
pub mod quic;
mod recover;
mod resolver;
mod secret;
mod serve;
mod settings;
mod signals;
mod watch;

pub(crate) use serve::preflight_input;
pub use serve::{serve, ServeError, ServeSummary};
