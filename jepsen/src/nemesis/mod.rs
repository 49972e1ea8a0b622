//! Injects faults. Related faults share a file and are listed in one table, [`all`]. Each fault is
//! injected, held for a while and ended; both events are recorded in the history.
//!
//! Faults can overlap: while one fault makes a member unavailable, another that only slows the
//! cluster down may be active.

mod catch_up;
mod clock;
mod context;
mod damage;
mod disk;
mod fault;
mod limits;
mod link_conditions;
mod maintenance;
mod members;
mod outage;
mod partition;
mod rollback;
mod schedule;
mod stolen_disk;
mod stolen_key;
mod torn_write;
mod trust;
mod upgrade;

pub use context::FaultContext;
pub use fault::{Action, Fault, Impact, Targets};
pub use schedule::{Schedule, ScheduledFault};

/// Every fault, in the order of the files.
pub fn all() -> impl Iterator<Item = &'static Fault> {
    let machines = [outage::FAULTS, partition::FAULTS, link_conditions::FAULTS, catch_up::FAULTS];
    let parts = [limits::FAULTS, clock::FAULTS, disk::FAULTS, torn_write::FAULTS, damage::FAULTS];
    let operators = [
        members::FAULTS,
        maintenance::FAULTS,
        rollback::FAULTS,
        trust::FAULTS,
        stolen_key::FAULTS,
        stolen_disk::FAULTS,
        upgrade::FAULTS,
    ];
    machines.into_iter().chain(parts).chain(operators).flatten()
}

/// Selects faults for a cluster of `nodes` members. `list` is `all`, `none`, or names separated by
/// commas.
///
/// Faults that may change a node's ID must be named explicitly, because their damage may show only
/// during another fault. Faults that need another build must also be named, and require `other`.
///
/// # Errors
/// A name is unknown, or a fault needs more members or another build.
pub fn named(list: &str, nodes: usize, other: bool) -> Result<Vec<&'static Fault>, String> {
    let parse_fault = |word| {
        let fault = find(word).ok_or_else(|| unknown(word))?;
        if !fault.fits(nodes) {
            return Err(format!("{word} needs more members (--nodes)"));
        }
        if fault.needs.other_build && !other {
            return Err(format!(
                "{word} needs another build of raft-kv: --other-bin PATH (jepsen/README.md)"
            ));
        }
        Ok(fault)
    };

    match list {
        "none" => Ok(Vec::new()),
        "all" => Ok(all()
            .filter(|fault| {
                fault.impact != Impact::Identity && fault.fits(nodes) && !fault.needs.other_build
            })
            .collect()),
        _ => list.split(',').map(parse_fault).collect(),
    }
}

/// The fault with this name.
pub fn find(name: &str) -> Option<&'static Fault> {
    all().find(|fault| fault.name == name)
}

fn unknown(word: &str) -> String {
    let fault_names: Vec<&str> = all().map(|fault| fault.name).collect();
    format!("unknown fault {word:?}; use all, none, or any of {}", fault_names.join(", "))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn faults_affect_their_targets() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut victims = |name: &str, leader| find(name).unwrap().victims(3, leader, &mut rng);
        assert_eq!(victims("kill-leader", Some(2)), [2]);
        assert_eq!(victims("kill-all", None), [0, 1, 2]);
        assert_eq!(victims("pause", None).len(), 1);
    }

    #[test]
    fn faults_are_selected_by_name() {
        let names = |list: &str| {
            named(list, 3, false).map(|all| all.iter().map(|fault| fault.name).collect::<Vec<_>>())
        };
        assert_eq!(names("pause,kill").unwrap(), ["pause", "kill"]);
        assert!(names("none").unwrap().is_empty());
        assert!(names("all").unwrap().len() > 10 && !names("all").unwrap().contains(&"bit-flip"));
        assert!(
            names("ring").is_err()
                && named("ring", 5, false).is_ok()
                && !names("all").unwrap().contains(&"ring")
        );
        assert!(names("kil").unwrap_err().contains("kill-all"));
        assert!(!names("all").unwrap().contains(&"upgrade"));
        assert!(names("upgrade").unwrap_err().contains("--other-bin"));
        assert_eq!(named("upgrade", 3, true).unwrap().len(), 1);
    }

    #[test]
    fn fault_names_are_unique() {
        let mut names: Vec<&str> = all().map(|fault| fault.name).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}
