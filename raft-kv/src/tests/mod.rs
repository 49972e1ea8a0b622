//! Tests with several members in one process, using real QUIC connections and RocksDB. Set
//! `RUST_LOG=info` to see their logs.

mod alerts;
mod archive;
mod background_tasks;
mod backup;
mod cancelled_requests;
mod certificate_renewal;
mod compromise;
mod costly_requests;
mod formation;
mod lifecycle;
mod load;
mod locks;
mod managers;
mod member_failures;
mod metrics;
mod moved_members;
mod nodes;
mod orchestration;
mod peers;
mod permissions;
mod points;
mod quorum_loss;
mod quota;
mod ranges;
mod read_replicas;
mod repair;
mod retention;
mod returning_members;
mod rollback;
mod rotation;
mod round_trip;
mod serving;
mod snapshots;
pub(crate) mod support;
