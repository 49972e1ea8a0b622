//! The handlers for admitted requests, grouped by subject.

pub(crate) mod alerts;
pub(crate) mod backup;
pub(crate) mod ca_requests;
pub(crate) mod export;
pub(crate) mod history;
pub(crate) mod info;
pub(crate) mod join;
pub(super) mod leases;
pub(crate) mod maintenance;
mod members;
pub(crate) mod peers;
pub(crate) mod point_space;
pub(crate) mod quota;
pub(crate) mod ranges;
pub(crate) mod renewals;
pub(crate) mod retention;
pub(crate) mod rollback_points;
pub(super) mod secret_objects;
pub(crate) mod watch;
pub(super) mod watch_history;
pub(crate) mod watch_set;
