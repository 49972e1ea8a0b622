//! Runs your own programs on a whole cluster in one thread, with a simulated disk, network and
//! clock. An hour of cluster time takes seconds, and a seed reproduces every failure.
//!
//! Managers run in the members' processes. Other programs, such as workers, run on their own
//! machines. A program is an async function that receives a [`ProgramEnv`], which provides its
//! member's store, a clock, randomness, further tasks, and connections to other machines. For a run
//! to repeat exactly, a program must use nothing else, and must select among futures only with
//! `tokio::select! { biased; … }`.
//!
//! A [`Simulation`] advances programs and cluster one event at a time. It also injects faults:
//! machines can crash, pause or be disconnected.
//!
//! ```
//! use std::sync::Arc;
//! use std::sync::atomic::{AtomicUsize, Ordering};
//! use std::time::Duration;
//!
//! use raft_kv_orchestration::run_while_leader;
//! use raft_kv_sim::{ClusterOptions, Simulation};
//!
//! let terms = Arc::new(AtomicUsize::new(0));
//! let counted = terms.clone();
//! let mut simulation = Simulation::new(7, ClusterOptions::default(), move |env| {
//!     let counted = counted.clone();
//!     run_while_leader(env.leadership(), env.store(), env.clock(), "scheduler", move |_duty| {
//!         counted.fetch_add(1, Ordering::Relaxed);
//!         std::future::pending::<()>()
//!     })
//! });
//! simulation.run_for(Duration::from_secs(20));
//! let leader = simulation.leader().unwrap();
//! simulation.crash(leader);
//! simulation.run_for(Duration::from_secs(20));
//! assert!(terms.load(Ordering::Relaxed) >= 2, "another member took over");
//! ```
//!
//! # For contributors
//!
//! [`run()`] adds clients, faults and checks to a cluster; `cargo xtask sim` calls it.
//! The manual's page on the simulator describes what is simulated and what is checked.
//!
//! | module | content |
//! |---|---|
//! | `program` | [`Simulation`]: your own managers and workers in the cluster |
//! | `run` | one seed: formation, faults, recovery, final checks |
//! | `cluster`, `scheduler`, `network` | the hosts, the virtual clock and the links |
//! | `member`, `process`, `apply`, `reads`, `watch_delivery` | a member: the production engine, log and store |
//! | `join`, `trust`, `certificates`, `replicas`, `builds`, `disk_space` | its joins, certificates, kind, version and free space |
//! | `workload`, `requests`, `*_clients`, `operator` | what clients and operators do |
//! | `managers`, `archiver` | an orchestrator and an archive beside them |
//! | `faults`, `fault_kinds`, `*_faults`, `bitrot`, `targeted_crashes` | what goes wrong |
//! | `catch_up` | a member that has missed large entries, behind a slow link |
//! | `small_disks` | a cluster whose data fills its disks, and is then deleted |
//! | `restore_recovery`, `disk_image` | a new cluster from a backup or from one disk |
//! | [`checks`], `*invariants` | one property in each file, and what passes events to them |
//! | `mutations`, `coverage` | the deliberate bugs that a run must detect, and counts of what happened |
//!
//! A seed always produces the same trace, byte for byte, so this crate must not use real time,
//! threads, sockets or RocksDB. It enables the `test-hooks` feature, and is therefore only for
//! tests.

mod apply;
mod archiver;
mod bitrot;
mod builds;
mod catch_up;
mod certificates;
pub mod checks;
mod cluster;
mod coverage;
mod disk_faults;
mod disk_image;
mod disk_space;
mod fault_kinds;
mod faults;
mod invariants;
mod join;
mod key_invariants;
mod lasting_faults;
pub mod limits;
mod link_faults;
mod managers;
mod member;
pub mod mutation;
mod mutations;
mod network;
mod operator;
mod point_clients;
mod process;
mod program;
mod quota_clients;
mod rbac_clients;
mod reads;
mod replicas;
mod requests;
mod restore_recovery;
mod run;
mod scheduler;
mod small_disks;
mod targeted_crashes;
mod trust;
mod watch_delivery;
mod workload;

pub use certificates::{SimCertificate, SimCredentials, TrustSettings, authority};
pub use cluster::{COMPARE_EVERY, Cluster, ClusterCounts, ClusterEvent, ClusterOptions, WatchKey};
pub use coverage::MEETINGS;
pub use member::{Host, Promise, Speed, StopReason};
pub use mutations::{FOUND_BY_SIMULATION, mutation_named, needs_all_features};
pub use network::{FrameStream, Network, NetworkCounts, NetworkOptions};
pub use program::{
    Connection, Disconnected, MachineId, MemberEvents, MemberStore, MessageSender, ProgramClock,
    ProgramEnv, Simulation,
};
pub(crate) use raft_kv_types::is_mutated as mutation;
pub use run::{RunFailure, RunOptions, RunReport, quiet_panics, run};
pub use scheduler::{Trace, stream};
pub use trust::HandshakeFailure;

/// Number of keys that clients use.
const KEYS: u64 = 8;

/// Index of a host in the cluster, from 0.
pub type HostId = usize;
