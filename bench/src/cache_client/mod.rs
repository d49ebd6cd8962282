//! A client of caches, and the check of what a load of puts has left in one.

mod readback;
mod session;

pub(crate) use readback::read_back_puts;
pub(crate) use session::{
    CachePlan, IDLE_TIMEOUT, Reply, Session, WATCHES_OF_A_CONNECTION, connect, connect_with,
};
