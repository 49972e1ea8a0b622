//! x

#[allow(missing_docs)]
pub mod backup;
pub mod info;
pub mod limits;
pub mod messages;
pub mod node_config;
