//! What the programs `felix-uring` and `felix-bench` share: the start of the process, the commands `serve` and `generate`,
//! the logging flags, signals, and tokens on the command line.

mod generate;
mod log_args;
mod owner;
mod private;
mod run;
mod serve;
pub mod signals;
mod start;
mod token;

pub use generate::GenerateArgs;
pub use log_args::LogArgs;
pub use owner::ActingAs;
pub use private::{restrict_new_files, restrict_output_file};
pub use run::{print_parse_error, run};
pub use serve::serve;
pub use start::start;
pub use token::{parse_token, read_token};
