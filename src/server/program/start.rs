//! The start of a process that may become a broker.

/// Defines the allocator and the `main` of a program, which calls `$run` with the program's arguments.
///
/// This is a macro because a library must not choose its users' allocator, and would be compiled again at every commit if
/// it knew the commit. The program's package must depend on `git-version`, `mimalloc` and `shard-executor`.
#[macro_export]
macro_rules! main {
    ($run:path) => {
        /// Cores free what other cores have allocated, for which glibc would take the lock of the other core's arena.
        #[global_allocator]
        static ALLOCATOR: ::shard_executor::SmallIoPages<::mimalloc::MiMalloc> =
            ::shard_executor::SmallIoPages::new(::mimalloc::MiMalloc);

        /// Keeps the heap off huge pages, which would inflate it. Rust's runtime allocates before `main`, so this is a
        /// constructor.
        #[used]
        #[unsafe(link_section = ".init_array")]
        static SMALL_HEAP_PAGES: extern "C" fn() = {
            extern "C" fn refuse_huge_pages() {
                ::mimalloc::option_set_enabled(::mimalloc::sys::mi_option_allow_thp, false);
            }
            refuse_huge_pages
        };

        fn main() -> ::std::process::ExitCode {
            $crate::program::start(::git_version::git_version!(
                args = ["--always", "--abbrev=10", "--dirty=+", "--exclude=*"],
                fallback = ""
            ));
            $run(::std::env::args_os().collect::<Vec<_>>())
        }
    };
}

/// Prepares the process while it still has one thread. `commit` is that of the program's build.
pub fn start(commit: &'static str) {
    shard_executor::install_panic_exit();
    shard_executor::register_membarrier();
    felix_uring_protocol::version::set_commit(commit);
}
