//! Reads of many objects, tasks or workers: as pages, as a stream of changes, or as counts.

pub(crate) mod change_stream;
pub(crate) mod counts;
pub(crate) mod page;
pub(crate) mod selection;
