//! The report of a run: its data model, its text form, and its files.

mod described;
mod host;
mod model;
mod record;
mod text;

pub(crate) use described::{BrokerFacts, Described};
pub use host::{commit, describe_host, utc_now};
pub use model::{
    BrokerAccount, CopyCounts, Host, Limits, OneOutstanding, Round, RunReport, RunResult, Workload,
    SCHEMA,
};
pub use record::{record_dir, write_json};
pub use text::{count, micros, percentiles, render};
