//! The other members: where they are, and what is exchanged with them.

pub(crate) mod addresses;
pub(crate) mod ask_member;
pub(crate) mod compare_data;
pub(crate) mod find_members;
pub(crate) mod membership;
pub(crate) mod other_members;
pub(crate) mod receive_frames;
pub(crate) mod receive_snapshot;
pub(crate) mod transport;
