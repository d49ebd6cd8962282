//! The entry point of the load tool, which the `felix_bench` library implements.

use mimalloc::MiMalloc;
use shard_executor::SmallIoPages;

/// That of `felix-uring`, because this program also runs the brokers of a local cluster.
#[global_allocator]
static ALLOCATOR: SmallIoPages<MiMalloc> = SmallIoPages::new(MiMalloc);

/// Keeps the heap off huge pages, which would inflate it. Rust's runtime allocates before `main`, so this is a constructor.
#[used]
#[unsafe(link_section = ".init_array")]
static SMALL_HEAP_PAGES: extern "C" fn() = {
    extern "C" fn refuse_huge_pages() {
        mimalloc::option_set_enabled(mimalloc::sys::mi_option_allow_thp, false);
    }
    refuse_huge_pages
};

fn main() -> std::process::ExitCode {
    shard_executor::install_panic_exit();
    felix_uring_protocol::version::set_commit(git_version::git_version!(
        args = ["--always", "--abbrev=10", "--dirty=+", "--exclude=*"],
        fallback = ""
    ));
    felix_bench::cli::run(std::env::args_os().collect())
}
