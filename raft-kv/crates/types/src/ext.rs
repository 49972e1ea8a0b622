//! The methods of public types that only raft-kv's own crates may call. They are in extension traits,
//! which `raft-kv` does not export, so they are not part of its API.

pub use crate::backup_status::BackupStatusExt;
pub use crate::error::ErrorExt;
pub use crate::error::NotDoneExt;
pub use crate::error::StorageFailureExt;
pub use crate::kv::KeyRangeExt;
pub use crate::kv::KeyValueExt;
pub use crate::kv::RangeRequestExt;
pub use crate::member::RoleExt;
pub use crate::points::RollbackPointExt;
pub use crate::points::SecretRollbackExt;
pub use crate::purge::ReportedNodeExt;
pub use crate::secrets::RoleSecretsExt;
pub use crate::state_class::KeptCountsExt;
pub use crate::state_class::StateClassExt;
pub use crate::trust::CertifiedNodeExt;
