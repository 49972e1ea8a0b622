//! The etcd v3 API, with one file for each service. A service converts messages and calls the
//! client of the crate `raft-kv`. It contains no logic about keys, leases or users.

pub mod auth;
pub mod cluster;
mod concurrency;
pub mod convert;
pub mod election;
mod encoded_keys;
pub(crate) mod health;
pub mod history;
pub mod key_calls;
pub mod kv;
pub(crate) mod large_range;
pub mod lease;
pub mod lock;
pub mod maintenance;
pub mod rollback;
pub mod watch;

/// The etcd version that this server reports, which is the release whose behavior the services
/// implement. Clients enable features based on it; for example, Kubernetes requires 3.5.13 to serve
/// consistent lists from its cache. `raft-kv status` shows raft-kv's own version.
pub const ETCD_VERSION: &str = "3.7.4";
/// The cluster version that this server reports to etcd clients.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";
