//! What the clients do. Each workload has its own file and one line in [`ALL`]; what it records is
//! checked by a file in `jepsen/checker`.

pub mod append;
pub mod archive;
pub mod bank;
mod client;
mod clients;
mod definition;
pub mod fleet;
pub mod lease;
pub mod lock;
pub mod managers;
pub mod membership;
pub mod probe;
pub mod ranges;
mod records;
pub mod register;
pub mod replicas;
pub mod rollback;
mod session;
pub mod set;
pub mod tasks;
pub mod watch;
pub mod workers;

pub use client::{RecordingClient, RunState};
pub use clients::RunningClients;
pub use definition::{BoxFuture, Fallible, FinalCheck, RunSize, Runner, Workload};

/// Every workload, in the order of `--help`.
pub static ALL: [&Workload; 21] = [
    &register::WORKLOAD,
    &append::WORKLOAD,
    &set::WORKLOAD,
    &watch::WORKLOAD,
    &ranges::WORKLOAD,
    &bank::WORKLOAD,
    &lease::WORKLOAD,
    &lock::WORKLOAD,
    &lock::UNFENCED,
    &tasks::WORKLOAD,
    &workers::WORKLOAD,
    &managers::WORKLOAD,
    &fleet::WORKLOAD,
    &fleet::WITH_OUTAGES,
    &fleet::IN_GO,
    &archive::WORKLOAD,
    &probe::WORKLOAD,
    &replicas::WORKLOAD,
    &rollback::WORKLOAD,
    &rollback::OF_ALL_KEYS,
    &membership::WORKLOAD,
];

/// The workloads that every run includes. They cost little, and their results are used to check the
/// others. For example, watchers show what became of operations with an unknown outcome.
static ALWAYS: [&Workload; 4] =
    [&watch::WORKLOAD, &probe::WORKLOAD, &replicas::WORKLOAD, &membership::WORKLOAD];

/// Adds the workloads of every run and removes duplicates.
pub fn complete(mut workloads: Vec<&'static Workload>) -> Vec<&'static Workload> {
    workloads.extend(ALWAYS);
    let mut known = std::collections::BTreeSet::new();
    workloads.retain(|workload| known.insert(workload.name));
    workloads
}

/// The workload with this name.
pub fn named(name: &str) -> Option<&'static Workload> {
    ALL.into_iter().find(|workload| workload.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_each_workload_once() {
        let names = |workloads: Vec<&'static Workload>| -> Vec<&str> {
            complete(workloads).iter().map(|workload| workload.name).collect()
        };
        assert_eq!(
            names(vec![&set::WORKLOAD, &watch::WORKLOAD]),
            ["set", "watch", "probe", "replicas", "membership"]
        );
        assert_eq!(names(Vec::new()), ["watch", "probe", "replicas", "membership"]);
    }

    #[test]
    fn workloads_have_separate_prefixes() {
        for (at, one) in ALL.iter().enumerate() {
            assert!(std::ptr::eq(named(one.name).unwrap(), *one), "{} is one name", one.name);
            // The other forms of the fleet take its place.
            let writes = |other: &&&Workload| {
                !one.prefix.is_empty()
                    && !other.prefix.is_empty()
                    && ![fleet::WITH_OUTAGES.name, fleet::IN_GO.name].contains(&other.name)
            };
            for other in ALL.iter().skip(at + 1).filter(writes) {
                let apart =
                    !one.prefix.starts_with(other.prefix) && !other.prefix.starts_with(one.prefix);
                assert!(apart, "{} and {}", one.name, other.name);
            }
        }
    }
}
