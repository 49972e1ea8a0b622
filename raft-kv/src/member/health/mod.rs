//! What a member knows about its own condition, and its background tasks.

pub(crate) mod alerts;
pub(crate) mod background_tasks;
pub(crate) mod freshness;
pub(crate) mod leader_log;
pub(crate) mod metrics;
pub(crate) mod task_health;
