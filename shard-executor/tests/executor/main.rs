//! Real executors, and the lanes between them.

mod cores;
mod faults;
mod lost_wake;
mod mesh;
mod reactor;
