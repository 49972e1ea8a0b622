//! The members of the cluster: their records and incarnations, the cluster version that their
//! builds support, and the ways in which a cluster begins: genesis, an import, a restore, and a new
//! epoch.

pub(crate) mod changes;
pub mod cluster_version;
pub(crate) mod epoch;
pub(crate) mod genesis;
pub(crate) mod import;
pub(crate) mod incarnations;
pub(crate) mod kinds;
pub mod newer_build;
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) mod next_version;
mod records;
pub(crate) mod restore;
pub mod upgrade;

pub use records::*;
