//! Turns flags, environment and file into one validated configuration.
//!
//! Finds the value of every setting (flag over environment over file over default), refuses invalid values and invalid
//! combinations, and reports all mistakes in one run. One table, [`SETTINGS`], feeds the help, the names, the defaults
//! and the ranges.
//!
//! Contacts neither etcd nor a broker, and writes no files. [`load`] reads the catalog and the certificates, because
//! most mistakes are there.
//!
//! Invariants:
//! * A setting is declared once; a setting nobody reads fails a test.
//! * An unknown key or a misspelt variable is an error; any other `FELIX_` variable draws a
//!   warning.
//! * What [`Config::print`] writes is a valid configuration file and holds no secret.

mod admin;
mod args;
mod core_settings;
mod cross;
pub(crate) mod dirs;
mod error;
mod etcd;
mod gather;
mod model;
mod open;
mod peer_command;
mod print;
mod read;
mod settings;
mod variables;

pub(crate) use felix_uring_protocol::home;

pub use admin::AdminArgs;
pub use args::HostArgs;
pub use args::ServeArgs;
pub use error::{ConfigError, ConfigErrors};
pub use etcd::EtcdArgs;
pub(crate) use gather::FAULTS_VARIABLE;
pub use gather::{Origin, overridden_catalog};
pub(crate) use model::IfCopied;
pub use model::{Config, ExecutorSettings};
pub(crate) use open::first_replicated;
pub use open::{Loaded, load};
pub use peer_command::{CatalogSource, PeerArgs};
pub use print::reference;
pub use settings::{Kind, SETTINGS, Setting};
