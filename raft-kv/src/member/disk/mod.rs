//! The data directory: its files, its keys and its free space.

pub(crate) mod data_dir;
pub(crate) mod disk_checks;
pub(crate) mod disk_monitor;
pub(crate) mod etcd_guard;
pub(crate) mod files;
pub(crate) mod keyring_file;
pub(crate) mod keystore;
pub mod local_socket;
pub(crate) mod metadata_copies;
pub(crate) mod reclaim;
pub(crate) mod staging;
pub(crate) mod unlock;
