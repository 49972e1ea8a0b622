//! The client-facing APIs of a raft-kv member: the etcd v3 API over gRPC, its JSON gateway, the
//! services for orchestrators, and HTTP pages for monitoring. By default they share one port, which
//! requires TLS and a client certificate. Monitoring can have a separate port without either, and
//! `raft-kv etcd` also serves the APIs over `http://` if its options say so.
//!
//! Each module imports only from the modules below it in this table.
//!
//! | module | contains |
//! |---|---|
//! | [`listener`] | the ports: TLS, limits on connections, and the route of each request |
//! | [`monitoring`] | the pages `/health`, `/livez`, `/readyz`, `/metrics` and `/version` |
//! | [`gateway`] | the JSON form of all services, under `/v3` |
//! | [`orchestrator`] | the services for state, tasks, alerts and worker sessions |
//! | [`etcd`] | the services of etcd, and those for history and rollbacks |
//! | [`api`] | what all services share: the caller, deadlines, memory budgets, errors as gRPC status |
//! | [`telemetry`] | metrics and traces of requests |
//!
//! # Invariants
//! * A client presents a trusted certificate before any HTTP is read. The only exception is
//!   [`listener::monitoring`], which serves health and metrics and nothing else.
//! * A request runs with the permissions of its caller. The member checks them.
//! * The memory of requests and responses is limited, and each caller has a fair share.
//! * Errors have the codes and texts of etcd, because clients match on them.
//!
//! # What it must not know
//! The logic of the store: a service converts messages and calls the public API of `raft-kv`.
//! Command lines, configuration files and exit codes belong to `raft-kv-cli`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod api;
pub mod etcd;
pub mod gateway;
mod invalid_url;
pub mod listener;
pub mod monitoring;
pub mod orchestrator;
pub mod telemetry;

pub use invalid_url::InvalidUrl;
