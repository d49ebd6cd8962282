//! The *report*, a benchmark run's results: its types, its text form, and its JSON files.

mod described;
mod host;
mod model;
mod record;
mod row;
mod text;

pub(crate) use described::{BrokerFacts, Described, ended_early};
pub use host::{commit, describe_host, utc_now};
pub use model::{
    BrokerAccount, Host, Limits, OneOutstanding, ReplicaCounts, Round, RunReport, RunResult,
    SCHEMA, Workload,
};
pub(crate) use record::read_json;
pub use record::{record_dir, write_json};
pub(crate) use row::Row;
pub(crate) use text::checked;
pub use text::{count, micros, percentiles, render};
pub(crate) use text::{load_shape, several};

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `ReplicaCounts`")]
pub type CopyCounts = ReplicaCounts;
