//! The commands of the program, and the files that they read.
#![cfg(feature = "runtime")]

mod cli_certs_token;
mod cli_cluster;
mod cli_docs;
mod cli_frame;
mod cli_help;
mod cli_log;
mod config_check;
