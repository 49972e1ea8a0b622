//! The tiers of `cargo xtask test`, and the packages that each of them builds.
//!
//! The first tier runs the unit tests of the product, the simulator, and a few tests of whole
//! members for each feature. It leaves the tests that are marked with `#[ignore]` to `--ci`.

/// How thorough a run is. Each tier includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tier {
    /// For every change. It needs only the compilers, and no optimized build.
    Test,
    /// What CI runs. It also needs root, and Go to build etcd.
    Ci,
    /// Everything. A skipped step fails the run.
    All,
}

/// The packages that the first tier skips, each with the lowest tier that builds it.
///
/// Do not list a package that `up` builds. Without it, cargo would select different features for
/// some shared crates, and recompile everything that depends on them.
const LATER_PACKAGES: &[(&str, Tier)] = &[
    ("raft-kv-benches", Tier::All),
    ("raft-kv-checker", Tier::Ci),
    ("raft-kv-conformance", Tier::Ci),
    ("raft-kv-fuzz", Tier::Ci),
    ("raft-kv-jepsen", Tier::Ci),
    ("raft-kv-manager-example", Tier::Ci),
];

impl Tier {
    /// Returns the packages that this tier neither builds nor tests.
    pub fn excluded(self) -> impl Iterator<Item = &'static str> {
        LATER_PACKAGES.iter().filter(move |(_, first)| self < *first).map(|(package, _)| *package)
    }
}
