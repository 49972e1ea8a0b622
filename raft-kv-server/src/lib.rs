//! The client-facing APIs of a raft-kv server on one TLS port: the etcd v3 API over gRPC, its JSON
//! gateway, and HTTP pages for monitoring, which another port can serve without a client certificate.
//! Each request is converted and passed to the client of the crate `raft-kv`, which contains all
//! logic of the store.

pub mod auto_compaction;
pub mod client_limits;
pub mod client_tls;
pub mod connection_task;
pub mod etcd;
pub mod etcd_client;
pub mod failure;
pub mod feed_parts;
pub mod gateway;
pub mod http;
pub mod listener;
pub mod metrics;
pub mod monitoring_listener;
pub mod open_files;
pub mod orchestrator;
pub mod request_memory;
pub mod traces;
pub mod worker_client;
pub mod write_coalescing;

/// The system's allocator fragments the memory of long-running members; jemalloc keeps its size
/// stable.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
