//! What a member knows about its own condition, and its background tasks.

pub(crate) mod alert_list;
pub(crate) mod background_tasks;
pub(crate) mod freshness;
pub(crate) mod job_log;
pub(crate) mod leader_log;
pub(crate) mod metrics;
pub(crate) mod orchestration_status;
pub(crate) mod task_health;
