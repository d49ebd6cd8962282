//! The broker on glommio: the event loop of a core, QUIC, storage, and what starts and stops them.

/// Implements methods by calling those of the same name on a field.
macro_rules! delegate {
    (to $field:ident; $(fn $name:ident(&self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&self $(, $arg: $ty)*) $(-> $ret)? { self.$field.$name($($arg),*) })+
    };
    (to $field:ident; $(fn $name:ident(&mut self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&mut self $(, $arg: $ty)*) $(-> $ret)? { self.$field.$name($($arg),*) })+
    };
}

pub mod core;
#[cfg(feature = "runtime")]
mod data_dir;
#[cfg(feature = "runtime")]
mod dial_sockets;
#[cfg(feature = "runtime")]
pub(crate) mod disks;
#[cfg(feature = "runtime")]
pub(crate) mod identity;
#[cfg(feature = "runtime")]
mod member;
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
pub(crate) use serve::{catalog_snapshot, preflight_report};
#[cfg(feature = "runtime")]
pub use serve::{serve, ServeError, ServeSummary};
