//! The methods of public types that only raft-kv's own crates may call. They are in extension traits,
//! which `raft-kv` does not export, so they are not part of its API.

pub use crate::crypto::backup_key::BackupKeyExt;
pub use crate::crypto::identity::CredentialsExt;
pub use crate::crypto::keyring::UnlockKeyExt;
pub use crate::crypto::token::ClusterTokenExt;
pub use crate::crypto::token::MemberTokenExt;
pub use crate::crypto::token_proof::UnlockProofExt;
pub use crate::renewal_status::RenewalStatusExt;
