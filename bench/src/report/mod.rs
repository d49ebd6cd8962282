//! The *report*, a benchmark run's results: its types, its text form, and its JSON files.

mod advice;
mod cluster;
mod host;
mod model;
mod record;
mod row;
mod text;
mod tuning;

pub(crate) use cluster::{BrokerFacts, Caveats, WithCluster, describe_brokers, ended_early};
pub(crate) use cluster::{start_cluster, started_brokers, started_brokers_line};
pub(crate) use host::describe_host;
pub(crate) use model::{
    BrokerAccount, Host, Limits, OneOutstanding, ReplicaCounts, Round, RunReport, RunResult,
    SCHEMA, Workload,
};
pub(crate) use record::read_json;
pub(crate) use record::{record_dir, write_json};
pub(crate) use row::Row;
pub(crate) use text::checked;
pub(crate) use text::{count, micros, percentiles};
pub(crate) use text::{load_shape, several};
