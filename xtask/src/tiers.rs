//! What each tier of `cargo xtask test` builds, and which tests the first one leaves to `--ci`.
//!
//! The first tier runs the unit tests of the product, the simulator, and a few tests of whole
//! members for each feature. A pattern is a part of a test's name:
//! `DIRECTORY PROGRAM MODULE::FUNCTION`.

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

/// The packages that the first tier does not build, each with the first one that does. All packages
/// of `up` must stay: without one, cargo compiles some shared crates differently, and so all that
/// depends on them again.
const LATER_PACKAGES: &[(&str, Tier)] = &[
    ("raft-kv-benches", Tier::All),
    ("raft-kv-checker", Tier::Ci),
    ("raft-kv-conformance", Tier::Ci),
    ("raft-kv-fuzz", Tier::Ci),
    ("raft-kv-jepsen", Tier::Ci),
    ("raft-kv-manager-example", Tier::Ci),
];

/// Tests that take many seconds each.
const SLOW: &[&str] = &["cli processes ", "raft-kv raft_kv tests::", "sim managers ", "sim seeds "];

/// The slow tests that the first tier runs all the same.
const ALWAYS: &[&str] = &[
    // Consensus and storage.
    "seeds seeds_pass",
    "seeds all_features_meet",
    "raft_kv tests::member_failures::",
    "processes formats::",
    // Snapshots, backups, rollback points and CA rotation.
    "raft_kv tests::snapshots::an_interrupted_snapshot_resumes",
    "processes backup::lost_cluster_is_restored_from_its_backup",
    "processes rollback::",
    "raft_kv tests::rotation::a_root_is_replaced_under_load",
    // Tasks and state, with a leader that is killed.
    "processes orchestrator_services::",
    "processes workers::worker_session_continues_after_leader_death",
    // The etcd API and the command line.
    "processes auth_service::",
    "processes gateway::",
    "processes basic_cluster::every_command_works_on_one_member",
    "processes reference_pages::",
    "processes usage::",
];

impl Tier {
    /// The packages that it neither builds nor tests.
    pub fn excluded(self) -> impl Iterator<Item = &'static str> {
        LATER_PACKAGES.iter().filter(move |(_, first)| self < *first).map(|(package, _)| *package)
    }

    /// Whether it runs this test of its packages.
    pub fn runs(self, test: &str) -> bool {
        let is_among = |patterns: &[&str]| patterns.iter().any(|pattern| test.contains(pattern));
        self > Self::Test || !is_among(SLOW) || is_among(ALWAYS)
    }
}

/// Fails if a pattern matches none of all `tests`. A renamed test would otherwise leave the first
/// tier unnoticed.
pub fn check_patterns(tests: &[&str]) -> Result<(), String> {
    match SLOW
        .iter()
        .chain(ALWAYS)
        .find(|pattern| !tests.iter().any(|test| test.contains(**pattern)))
    {
        Some(pattern) => {
            Err(format!("no test matches {pattern:?}; correct it in xtask/src/tiers.rs"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_runs_what_the_first_tier_leaves_out() {
        let slow = "raft-kv-server/crates/cli processes compromise::a";
        assert!(!Tier::Test.runs(slow) && Tier::Ci.runs(slow));
        assert!(Tier::Test.runs("raft-kv-server/crates/cli processes rollback::a"));
        assert!(Tier::Test.runs("raft-kv/crates/store raft_kv_store tests::a"));
        assert!(Tier::Ci.excluded().eq(["raft-kv-benches"]));
        check_patterns(&[slow]).unwrap_err();
    }
}
