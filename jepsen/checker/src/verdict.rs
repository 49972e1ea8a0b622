//! What every checker returns.

/// The result of one checker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The property that was checked.
    pub property: &'static str,
    /// A summary of what was examined.
    pub checked: String,
    /// Descriptions of the violations; empty if the check passed.
    pub violations: Vec<String>,
}
