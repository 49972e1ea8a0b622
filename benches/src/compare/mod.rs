//! Compares two servers of the etcd v3 API under the same load; used by `bench compare` and others.

pub mod baseline;
pub mod bulk;
pub mod clusters;
pub mod connection;
pub mod deletes;
pub mod etcd;
pub mod html;
pub mod idle;
pub mod keys;
pub mod large_data;
pub mod many_keys;
pub mod metric;
pub mod report;
pub mod results;
pub mod table;
pub mod targets;
pub mod watch;
pub mod window;
pub mod workload;
