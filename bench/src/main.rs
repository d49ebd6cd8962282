//! The entry point of the load tool, which the `felix_bench` library implements.

fn main() -> std::process::ExitCode {
    shard_executor::install_panic_exit();
    felix_uring_protocol::version::set_commit(git_version::git_version!(
        args = ["--always", "--abbrev=10", "--dirty=+", "--exclude=*"],
        fallback = ""
    ));
    felix_bench::cli::run(std::env::args_os().collect())
}
