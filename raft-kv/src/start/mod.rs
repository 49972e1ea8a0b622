//! How a member starts: it creates, joins, imports or opens a cluster. `start_node.rs` shows the
//! order of the steps.

pub(crate) mod conversion_peers;
pub(crate) mod create_member;
pub(crate) mod form_cluster;
pub(crate) mod forming_listener;
pub(crate) mod gate;
pub(crate) mod import;
mod replay;
pub(super) mod restored_member;
mod rivals;
pub(crate) mod start_node;
pub(crate) mod wait_log;
