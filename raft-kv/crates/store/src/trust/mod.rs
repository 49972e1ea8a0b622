//! The replicated state of the certificate authority: trusted roots, nodes with certificates,
//! revoked nodes, and join tokens. Each has its own key, so no record grows with the number of
//! others.
//!
//! This module neither verifies certificates nor decrypts secrets; the crate `raft-kv-pki` does.
//! Each change is a log entry that is checked again when it is applied, so a replaced leader cannot
//! change anything.

mod change;
mod nodes;
mod purge;
mod records;
mod restore;
mod rotation;
mod sealing;
mod tokens;

pub use change::{change, validate};
pub use nodes::{
    EXPIRY_TIME, check_node, check_readmission, check_revocation, node_count, standing,
};
pub(crate) use nodes::{
    admit, admit_proposer, count_as_new, revoke_member, revoke_remaining_managers,
    store_epoch_member,
};
pub(crate) use purge::purge;
pub use purge::{plan_purge, revoked_members};
pub use records::{
    ends_key, had_other_members, node, node_key, nodes, revocation, token, token_key, tokens,
    trusted, trusted_key,
};
pub use restore::predecessors;
pub(crate) use restore::{keep_renewal, restore};
pub use rotation::{RotationAction, rotation_action};
#[cfg(test)]
pub use sealing::secrets;
pub use sealing::{DataKeyAction, seal_step, sealing};
pub(crate) use sealing::{SEALING, check_key};
