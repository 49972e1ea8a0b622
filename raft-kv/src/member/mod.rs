//! A running member: its identity and data directory, its proposals and reads, and its connections
//! to the other members.

#[cfg(feature = "node")]
pub(crate) mod addresses;
#[cfg(feature = "node")]
pub(crate) mod client_endpoint;
#[cfg(feature = "node")]
pub(crate) mod clock;
#[cfg(feature = "node")]
pub(crate) mod config;
#[cfg(feature = "node")]
pub(crate) mod context;
#[cfg(feature = "node")]
pub(crate) mod data_dir;
#[cfg(feature = "node")]
pub(crate) mod disk_alarm;
#[cfg(feature = "node")]
pub(crate) mod disk_monitor;
#[cfg(feature = "node")]
pub(crate) mod find_cluster;
#[cfg(feature = "node")]
pub(crate) mod find_members;
#[cfg(feature = "node")]
pub(crate) mod freshness;
pub(crate) mod info;
#[cfg(feature = "node")]
pub(crate) mod keyring_file;
#[cfg(feature = "node")]
pub(crate) mod keystore;
#[cfg(feature = "node")]
pub(crate) mod leader_log;
#[cfg(feature = "node")]
pub mod local_socket;
#[cfg(feature = "node")]
pub(crate) mod membership;
pub mod messages;
#[cfg(feature = "node")]
pub(crate) mod metadata_copies;
#[cfg(feature = "node")]
pub(crate) mod metrics;
#[cfg(any(feature = "node", feature = "sim"))]
#[doc(hidden)]
pub mod node_config;
#[cfg(feature = "node")]
pub(crate) mod other_members;
#[cfg(feature = "node")]
pub(crate) mod outgoing;
#[cfg(feature = "node")]
pub(crate) mod read_limiter;
#[cfg(feature = "node")]
pub(crate) mod receive_snapshot;
#[cfg(feature = "node")]
pub(crate) mod revision_times;
#[cfg(feature = "node")]
pub(crate) mod start_error;
#[cfg(feature = "node")]
pub(crate) mod transport;
#[cfg(feature = "node")]
pub(crate) mod unlock;
#[cfg(feature = "node")]
mod witness_checkpoint;
