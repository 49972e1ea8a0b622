//! Named test suites: combinations of faults and workloads with a duration.
//! `cargo xtask test --all` runs every suite once; `cargo xtask soak` repeats them with new seeds.
//! To add a fault or workload to both, add its name here.

use crate::memory::floods;
use crate::{memory, small_disks};

/// The suites that follow their own script, and therefore ignore the options for faults and
/// workloads.
const SCRIPTED: [&str; 3] = [memory::NAME, floods::NAME, small_disks::NAME];

/// A named test suite. Its fields are values of command line options.
#[derive(Clone, Copy, Debug)]
pub struct Suite {
    /// The name.
    pub name: &'static str,
    /// A short description of what it tests.
    pub about: &'static str,
    /// Number of members.
    pub nodes: &'static str,
    /// The faults; each occurs at least once.
    pub nemesis: &'static str,
    /// The workloads, which run at the same time.
    pub workload: &'static str,
}

/// Minimum duration of the faults of a suite, in seconds.
const SECONDS: &str = "50";

/// The faults of the suites with a fleet.
const FLEET_FAULTS: &str =
    "kill-leader,kill-all,pause,pause-all,isolate-leader,cut-outbound,disk-slow,replace,rotate-ca";

/// The suites that run before a release. Each takes one or two minutes.
pub const SUITES: &[Suite] = &[
    Suite {
        name: "crashes",
        about: "processes crash, are suspended, or lack resources",
        nodes: "3",
        nemesis: "kill,kill-leader,kill-all,pause,pause-leader,pause-all,long-quorum-loss,low-cpu,low-memory,file-limit",
        workload: "register,append,set,bank",
    },
    Suite {
        name: "disks",
        about: "disks lose unsynced data, are full, slow, failing or outdated",
        nodes: "3",
        nemesis: "power-cut,power-cut-all,torn-write,disk-full,disk-slow,disk-read-only,disk-error,sync-error,\
                  bit-flip,old-image",
        workload: "register,append,set",
    },
    Suite {
        name: "partitions",
        about: "members can't reach each other, or only in one direction",
        nodes: "5",
        nemesis: "isolate,isolate-leader,cut-outbound,cut-inbound,bridge,ring,flapping",
        workload: "register,append,lock",
    },
    Suite {
        name: "network",
        about: "packets are delayed, lost, duplicated or corrupted, and clocks are wrong",
        nodes: "3",
        nemesis: "delay,loss,duplicates,reorder,corrupt,slow-link,slow-catch-up,mixed,clock-ahead,\
                  clock-back,clock-drift,clock-freeze,clock-strobe,kill-leader",
        workload: "register,ranges,lease",
    },
    Suite {
        name: "operators",
        about: "members are added and removed, history is compacted, backups are taken and restored",
        nodes: "3",
        nemesis: "move-leader,replace,replace-leader,replace-stopped,disk-lost,extra-member,compact,backup,needs-snapshot,quota,long-alarm,kill",
        workload: "register,append,set,tasks",
    },
    Suite {
        name: "trust",
        about: "the CA and join tokens are rotated, clients are evicted, keys are rolled back",
        nodes: "3",
        nemesis: "rotate-ca,rotate-ca-twice,abort-ca-rotation,rotate-tokens,evict,stolen-ca-key,stolen-disk,rollback,kill-leader",
        workload: "register,set,rollback",
    },
    Suite {
        name: "features",
        about: "locks, tasks, workers, fences and an archive meet rollbacks of all keys, and \
                restores",
        nodes: "3",
        nemesis: "kill,kill-leader,kill-all,pause-leader,isolate-leader,rotate-ca,rotate-tokens,evict,compact",
        workload: "lease,lock,tasks,workers,managers,rollback,rollback-all,archive",
    },
    Suite {
        name: "fleet",
        about: "the tasks of fifty workers keep running, whatever happens to their managers or network",
        nodes: "3",
        nemesis: FLEET_FAULTS,
        workload: "fleet-outages",
    },
    Suite {
        name: "fleet-go",
        about: "the same with managers in Go, and workers in Go and Rust",
        nodes: "3",
        nemesis: FLEET_FAULTS,
        workload: "fleet-go",
    },
];

impl std::fmt::Display for Suite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { name, about, nodes, nemesis, workload, .. } = self;
        write!(
            f,
            "{name:12} {about}: {nodes} members, {SECONDS} s; faults {nemesis}; workloads \
             {workload}"
        )
    }
}

/// Appends the options that `--suite NAME` stands for to a command line. An explicit `--seconds`
/// or `--machines` overrides the suite's.
///
/// # Errors
/// The suite does not exist. The error lists the existing ones.
pub fn expand(mut args: Vec<String>) -> Result<Vec<String>, String> {
    let option_value = |option: &str| {
        let at = args.iter().position(|word| word.split('=').next() == Some(option))?;
        let inline = args[at].split_once('=').map(|(_, value)| value.to_owned());
        Some(inline.or_else(|| args.get(at + 1).cloned()).unwrap_or_default())
    };

    let Some(name) = option_value("--suite").filter(|name| !SCRIPTED.contains(&name.as_str()))
    else {
        return Ok(args);
    };
    let Some(suite) = SUITES.iter().find(|suite| suite.name == name) else {
        let suite_names: Vec<&str> =
            SUITES.iter().map(|suite| suite.name).chain(SCRIPTED).collect();
        return Err(format!("unknown suite {name:?}; available: {}", suite_names.join(", ")));
    };

    let mut defaults = vec![["--seconds", SECONDS], ["--machines", "unequal"]];
    defaults.retain(|[option, _]| option_value(option).is_none());
    let rest =
        [["--nodes", suite.nodes], ["--nemesis", suite.nemesis], ["--workload", suite.workload]];
    args.extend(rest.into_iter().chain(defaults).flatten().map(str::to_owned));
    Ok(args)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::nemesis;

    #[test]
    fn every_fault_is_in_a_suite() {
        let names: BTreeSet<&str> = SUITES.iter().map(|suite| suite.name).collect();
        assert_eq!(names.len(), SUITES.len());
        let nodes = |suite: &Suite| suite.nodes.parse::<usize>().expect("a number");
        let faults = |suite: &Suite| {
            nemesis::named(suite.nemesis, nodes(suite), false).expect("the faults of a suite exist")
        };
        let met: BTreeSet<&str> = SUITES.iter().flat_map(faults).map(|fault| fault.name).collect();
        let missing: Vec<&str> = nemesis::all()
            .filter(|fault| !fault.needs.other_build)
            .map(|fault| fault.name)
            .filter(|name| !met.contains(name))
            .collect();
        assert!(missing.is_empty(), "{missing:?} are in no suite");
    }

    #[test]
    fn a_suite_expands_to_options() {
        let spelled = |line: &str| {
            let args = line.split_whitespace().map(str::to_owned).collect();
            expand(args).map(|args| args.join(" "))
        };
        assert_eq!(spelled("jepsen --nodes 3").unwrap(), "jepsen --nodes 3");
        let suite = SUITES.iter().find(|suite| suite.name == "trust").expect("the suite exists");
        let rest = format!("--nodes 3 --nemesis {} --workload {}", suite.nemesis, suite.workload);
        assert_eq!(
            spelled("jepsen --suite trust").unwrap(),
            format!("jepsen --suite trust {rest} --seconds 50 --machines unequal")
        );
        assert_eq!(
            spelled("jepsen --suite=trust --seconds 9").unwrap(),
            format!("jepsen --suite=trust --seconds 9 {rest} --machines unequal")
        );
        assert!(spelled("jepsen --suite thrust").unwrap_err().contains("crashes, disks"));
    }
}
