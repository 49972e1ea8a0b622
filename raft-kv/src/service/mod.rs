//! Handles requests to a member, from its own process and over QUIC. [`Node`](node::Node) runs it.

pub(crate) mod audit;
#[cfg(test)]
mod audit_tests;
pub(crate) mod auth;
pub(crate) mod auth_token;
pub(crate) mod backup;
pub(crate) mod ca_requests;
pub(crate) mod connection;
pub(crate) mod context;
pub(crate) mod costly_writes;
pub(crate) mod create_member;
pub(crate) mod current_certificate;
pub(crate) mod dispatch;
pub(crate) mod form_cluster;
pub(crate) mod forming_listener;
pub(crate) mod history;
pub(crate) mod join;
pub(crate) mod login_limiter;
pub(crate) mod maintenance;
pub(crate) mod node;
mod point_space;
pub(crate) mod quota;
pub(crate) mod ranges;
pub(crate) mod rate_limits;
pub(crate) mod renewals;
pub(crate) mod reserved_keys;
mod retention;
pub(crate) mod rollback_points;
pub(crate) mod server;
pub(crate) mod snapshot;
pub(crate) mod start_node;
mod tenants;
pub(crate) mod token_uses;
pub(crate) mod wait_log;
pub(crate) mod watch;
pub(crate) mod watch_set;
pub(crate) mod worker_access;
