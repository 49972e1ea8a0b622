//! How a member starts: it creates, joins, converts or opens a cluster. `start_node.rs` shows the
//! order of the steps.

pub(crate) mod check_conversion;
pub(crate) mod convert;
pub(crate) mod create_member;
pub(crate) mod etcd_folders;
pub(crate) mod form_cluster;
pub(crate) mod forming_listener;
pub(crate) mod from_etcd;
pub(super) mod gate;
mod replay;
pub(super) mod restored_member;
mod rivals;
pub(crate) mod start_node;
pub(crate) mod wait_log;
