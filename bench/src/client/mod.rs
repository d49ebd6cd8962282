//! The load-generating client, and the reader that gets records back from a running cluster.

mod cores;
mod encode;
mod gaps;
mod lanes;
mod load;
mod protocol;
mod reader;
mod receive;
mod send;
mod spec;
mod trust;

pub(crate) use cores::run_load_on;
pub(crate) use gaps::Gaps;
pub(crate) use load::{any_local, on_core};
pub use load::{load_pump, run_load, transport_settings, wait};
pub use protocol::{
    auth_message, key_of_put, FelixNames, Heard, Protocol, Speaker, KEYS_OF_A_WRITER,
};
pub(crate) use reader::replay_shard;
pub(crate) use reader::{ask_layout, follow_shard};
pub use reader::{ask_owners, ask_width, read_shard, ReadPlan, StreamWidth};
pub use spec::{LoadError, LoadReport, LoadSpec, Progress, Tally, Target};
pub use trust::trust;
