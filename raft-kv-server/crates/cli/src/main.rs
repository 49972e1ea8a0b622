//! The program `raft-kv`.

/// The system's allocator fragments the memory of long-running members; jemalloc keeps its size
/// stable.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes jemalloc return free pages to the system soon. By default each arena keeps them for ten
/// seconds, and for ever if its threads are idle. Large responses, which are built one at a time on
/// different threads, would then add up to more than `--memory`. See "Tuning" in jemalloc(3).
#[cfg(feature = "jemalloc")]
fn return_free_memory_soon() {
    use tikv_jemalloc_ctl::{Access, AsName, background_thread};
    const DECAY_MILLISECONDS: isize = 200;

    // The first is for the arenas of later threads.
    for setting in ["arenas.dirty_decay_ms\0", "arena.0.dirty_decay_ms\0"] {
        setting.name().write(DECAY_MILLISECONDS).expect("jemalloc has this setting");
    }
    // Some systems have no such thread. There, only the arenas in use return their pages.
    let _ = background_thread::write(true);
}

fn main() -> std::process::ExitCode {
    #[cfg(feature = "jemalloc")]
    return_free_memory_soon();
    raft_kv_cli::main()
}
