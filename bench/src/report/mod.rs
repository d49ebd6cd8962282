//! The *report*, a benchmark run's results: its types, its text form, and its JSON files.

mod advice;
mod bottleneck;
mod cluster;
mod host;
mod model;
mod record;
mod replay;
mod row;
mod sustained;
mod tail;
mod text;
mod tuning;

pub(crate) use bottleneck::{Bottleneck, CoreLoad, GeneratorLoad};
pub(crate) use cluster::{BrokerFacts, Caveats, WithCluster, describe_brokers, ended_early};
pub(crate) use cluster::{start_cluster, started_brokers, started_brokers_line};
pub(crate) use host::describe_host;
pub(crate) use model::{
    BrokerAccount, Host, Limits, Mergeable, OneOutstanding, ReplicaCounts, Round, RoundDetail,
    RunReport, RunResult, SCHEMA, Workload,
};
pub(crate) use record::read_json;
pub(crate) use record::{record_dir, write_json};
pub(crate) use replay::Replay;
pub(crate) use row::Row;
pub(crate) use sustained::{CacheOutcome, CatchUp, PhaseSums, Point, Sustained, TURNOVERS};
pub(crate) use tail::Tail;
pub(crate) use text::checked;
pub(crate) use text::percentiles;
pub(crate) use text::{load_shape, several};
