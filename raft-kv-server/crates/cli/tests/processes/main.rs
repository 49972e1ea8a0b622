//! Tests of the built binary as real processes, and of the services on its ports. All tests are one
//! program, so that they run in parallel.
//!
//! Most of these tests are marked as ignored, because they are slow or need etcd, `openssl` or a
//! mount. `cargo xtask test --ci` runs them all.

mod agents;
mod archive;
mod audit_log;
mod auth_service;
mod autolock;
mod background_tasks;
mod backup;
mod backup_monitoring;
mod bad_certificates;
mod bad_data_dirs;
mod bad_requests;
mod bad_tokens;
mod basic_cluster;
mod ca_rotation;
mod ca_rotation_cli;
mod changed_types;
mod cli_orchestration;
mod client_files;
mod client_listener;
mod compromise;
mod compromise_settings;
mod custom_root;
mod cut_off_member;
mod drop_in;
mod etcd_snapshots;
mod etcdctl;
mod external_roots;
mod failing_disk;
mod fences;
mod formats;
mod gateway;
mod gateway_fixtures;
mod history;
mod hostile_worker;
mod invalid_datagrams;
mod large_range;
mod metrics;
mod missed_rotation;
mod monitoring;
mod moved_members;
mod namespaces;
mod network;
mod network_secrets;
mod node_removal;
mod online_rollback;
mod orchestrator_services;
mod process;
mod protos;
mod quota;
mod recover;
mod reference_pages;
mod repair;
mod replicas;
mod reserved_keys;
mod rollback;
mod slow_disk;
mod snapshots;
mod stale_directory;
mod start;
mod stolen_root_key;
mod tokens;
#[cfg(feature = "otlp")]
mod traces;
mod unwritable_log;
mod usage;
mod workers;
