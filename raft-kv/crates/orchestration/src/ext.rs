//! The methods of public types that only raft-kv's own crates may call. They are in extension traits,
//! which `raft-kv` does not export, so they are not part of its API.

pub use crate::controller::ControllerExt;
