//! The load-generating client, and the subscriber that reads its records back from a running cluster to verify them.

mod address;
mod alternation;
mod connection;
mod connection_tokens;
mod consumer;
mod cores;
#[cfg(test)]
mod dial_tests;
mod encode;
mod gaps;
mod keys;
mod layout;
mod load;
mod protocol;
mod reader;
mod receive;
mod send;
mod spec;
mod tap;
mod token_file;
mod trust;

pub(crate) use address::{HostAddr, ServerName, resolve};
pub(crate) use alternation::Seat;
pub(crate) use connection_tokens::ConnectionTokens;
pub(crate) use consumer::{Consumer, ShardRead, Source, Subscription};
pub(crate) use cores::run_load_on;
pub(crate) use gaps::Gaps;
pub(crate) use keys::{KeyArgs, ShardDraw};
pub(crate) use layout::{Layout, connected, direct_targets};
pub(crate) use load::{load_pump, run_load, wait};
pub(crate) use protocol::{
    FelixNames, KEYS_OF_A_WRITER, Protocol, Response, ResponseDecoder, auth_message, key_of_put,
};
pub(crate) use protocol::{next_frame, refusal_text};
pub(crate) use reader::{ReadPlan, StreamWidth, fetch_owners, fetch_width, read_shard};
pub(crate) use reader::{fetch_layout, follow_shard, replay_shards};
pub(crate) use spec::{LoadError, LoadReport, LoadSpec, Progress, Tally, Target, load_failed};
pub(crate) use tap::{Interval, StreamShard, Tap};
pub(crate) use token_file::TokenFile;
pub(crate) use trust::trust;
pub(crate) use trust::trust_this_host;
