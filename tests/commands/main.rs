//! Tests of the `felix-uring` subcommands, its configuration checks and its manual.

mod cli_certs_token;
mod cli_cluster;
mod cli_docs;
mod cli_frame;
mod cli_help;
mod cli_log;
mod config_check;
