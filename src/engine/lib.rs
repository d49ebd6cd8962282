//! The event loop of a core. It carries out what the protocol's machines decide, on any host: the server gives it QUIC,
//! io_uring and a clock, and the simulator gives it virtual ones.
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.

#![warn(unreachable_pub)]

/// Implements methods by calling those of the same name on a field.
#[macro_export]
macro_rules! delegate {
    (to $field:ident; $(fn $name:ident(&self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&self $(, $arg: $ty)*) $(-> $ret)? { self.$field.$name($($arg),*) })+
    };
    (to $field:ident; $(fn $name:ident(&mut self $(, $arg:ident: $ty:ty)*) $(-> $ret:ty)?;)+) => {
        $(fn $name(&mut self $(, $arg: $ty)*) $(-> $ret)? { self.$field.$name($($arg),*) })+
    };
}

pub mod event_loop;
pub mod metrics;
pub mod shared;
pub mod throttle;
pub mod transport;
