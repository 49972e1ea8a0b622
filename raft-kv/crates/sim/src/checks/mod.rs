//! The invariants, with one property per file. Each check takes plain data and returns a verdict,
//! so it can be tested with hand-written good and bad histories.

pub mod authors;
pub mod changes;
pub mod cluster_versions;
pub mod commits;
pub mod elections;
pub mod history;
pub mod leased_keys;
pub mod leases;
pub mod logs;
pub mod model;
pub mod permissions;
pub mod points;
pub mod progress;
pub mod promises;
pub mod replicas;
pub mod restores;
pub mod revision_order;
pub mod revocations;
pub mod space;
pub mod states;
pub mod trust;
pub mod undo;
pub mod watches;
pub mod workers;

/// A violated invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The name of the check.
    pub check: &'static str,
    /// A description of the observation.
    pub detail: String,
}

impl Violation {
    /// A violation of `check`.
    pub fn new(check: &'static str, detail: impl Into<String>) -> Self {
        Self { check, detail: detail.into() }
    }
}

/// Whether a property held.
pub type CheckResult = Result<(), Violation>;

/// Returns a violation.
pub(crate) fn violation<T>(check: &'static str, detail: String) -> Result<T, Violation> {
    Err(Violation { check, detail })
}
