//! How objects, tasks and workers are stored: their keys, their encoding, and their indexes.

pub(crate) mod describe;
pub(crate) mod layout;
pub(crate) mod object_records;
pub(crate) mod stored;
pub(crate) mod task_records;
