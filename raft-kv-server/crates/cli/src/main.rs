//! The program `raft-kv`.

/// The system's allocator fragments the memory of long-running members; jemalloc keeps its size
/// stable.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    raft_kv_cli::main()
}
