//! Helpers and tests for network traffic and access control.

mod access_control;
pub mod capture;
pub mod connections;
pub mod framing;
pub mod recorded_cluster;
pub mod secret_scanner;
mod signing_requests;
