//! The checkers of `jepsen/` that work without a cluster, included for the reason in `lib.rs`.

#[path = "../../jepsen/src/checker/cycles.rs"]
pub mod cycles;
#[path = "../../jepsen/src/checker/linear.rs"]
pub mod linear;
#[path = "../../jepsen/src/checker/revision_order.rs"]
pub mod revision_order;

/// The result of a checker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The property that was checked.
    pub property: &'static str,
    /// How much was checked, as text.
    pub checked: String,
    /// The violations; empty if the property holds.
    pub violations: Vec<String>,
}
