//! A running member: its identity and data directory, its proposals and reads, and its connections
//! to the other members.

pub(crate) mod addresses;
pub(crate) mod alerts;
pub(crate) mod background_tasks;
pub(crate) mod client_endpoint;
pub(crate) mod clock;
pub(crate) mod compare_data;
pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod data_dir;
pub(crate) mod disk_alarm;
pub(crate) mod disk_monitor;
pub(crate) mod files;
pub(crate) mod find_members;
pub(crate) mod freshness;
pub(crate) mod keyring_file;
pub(crate) mod keystore;
pub(crate) mod leader_log;
pub mod local_socket;
pub(crate) mod membership;
pub(crate) mod memory;
pub(crate) mod metadata_copies;
pub(crate) mod metrics;
pub(crate) mod numbering;
pub(crate) mod other_members;
pub(crate) mod read_limiter;
pub(crate) mod receive_snapshot;
pub(crate) mod reclaim;
pub(crate) mod start_error;
pub(crate) mod task_health;
pub(crate) mod transport;
pub(crate) mod unlock;
mod witness_checkpoint;
