//! The broker and its tools; everything is in the library.

felix_uring_server::main!(felix_uring::cli::run);
