//! The program `raft-kv`.

/// The system allocator fragments the heap of a long-running member, whereas jemalloc keeps its
/// size stable.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
const _: &str = env!(
    "JEMALLOC_SYS_WITH_MALLOC_CONF",
    "without jemalloc's settings, a member can exceed its --memory; run cargo in the repository, or \
     set JEMALLOC_SYS_WITH_MALLOC_CONF=narenas:1,dirty_decay_ms:200,background_thread:true"
);

fn main() -> std::process::ExitCode {
    raft_kv_cli::main()
}
