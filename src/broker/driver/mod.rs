//! The event loop of a core, and QUIC.

/// Implements methods by calling those of the same name on a field.
macro_rules! delegate {
    (to $field:ident; $(fn $name:ident(&self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&self $(, $arg: $ty)*) $(-> $ret)? { self.$field.$name($($arg),*) })+
    };
    (to $field:ident; $(fn $name:ident(&mut self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&mut self $(, $arg: $ty)*) $(-> $ret)? { self.$field.$name($($arg),*) })+
    };
}

#[cfg(feature = "runtime")]
pub mod catalog_outbox;
pub mod core;
#[cfg(feature = "runtime")]
pub mod dial_sockets;
pub mod quic;
pub(crate) mod transport;
