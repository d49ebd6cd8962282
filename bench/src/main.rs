//! The entry point of the load tool, which the `felix_bench` library implements.

felix_uring_server::main!(felix_bench::cli::run);
