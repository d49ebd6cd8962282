//! The broker and its tools; everything is in the library.

use mimalloc::MiMalloc;
use shard_executor::SmallIoPages;

/// Cores free what other cores have allocated, for which glibc would take the lock of the other core's arena.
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
    shard_executor::register_membarrier();
    felix_uring::version::set_commit(git_version::git_version!(
        args = ["--always", "--abbrev=10", "--dirty=+", "--exclude=*"],
        fallback = ""
    ));
    felix_uring::cli::run(std::env::args_os())
}
