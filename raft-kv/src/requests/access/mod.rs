//! Authentication, authorization, admission limits and the audit log.

pub(crate) mod audit;
#[cfg(test)]
mod audit_tests;
pub(crate) mod auth;
pub(crate) mod auth_token;
pub(crate) mod blocked_writes;
pub(crate) mod costly_writes;
pub(crate) mod current_certificate;
pub(crate) mod login_limiter;
pub(crate) mod origin;
pub(crate) mod request_queue;
pub(crate) mod reserved_keys;
pub(crate) mod response_memory;
pub(crate) mod token_uses;
pub(crate) mod worker_access;
