//! The broker and its tools; everything is in the library.

fn main() -> std::process::ExitCode {
    shard_executor::install_panic_exit();
    shard_executor::register_membarrier();
    felix_uring::version::set_commit(git_version::git_version!(
        args = ["--always", "--abbrev=10", "--dirty=+", "--exclude=*"],
        fallback = ""
    ));
    felix_uring_server::cli::run(std::env::args_os())
}
