//! The subcommands of `bench` that measure time, as opposed to counting instructions.

mod catch_up;
mod compare;
mod fleet;
mod kubernetes;
mod resume;
mod scale;
mod slow_member;
mod stall;
mod steady;

use crate::error::Result;
use crate::program::run_measurement;

/// A benchmark. Its help text is the doc comment of its arguments.
#[derive(clap::Subcommand)]
#[allow(missing_docs)]
pub enum Measurement {
    CatchUp(catch_up::Args),
    Compare(compare::Args),
    Fleet(fleet::Args),
    Kubernetes(kubernetes::Args),
    Resume(resume::Args),
    Scale(scale::Args),
    SlowMember(slow_member::Args),
    Stall(stall::Args),
    Steady(steady::Args),
    #[command(flatten)]
    FleetProcess(crate::fleet_processes::FleetProcess),
}

impl Measurement {
    /// Measures, and prints the results.
    ///
    /// # Errors
    /// Fails if the benchmark fails or is interrupted by a signal.
    pub fn run(self) -> Result {
        // Benchmarks that run members in this process need a thread for each core. Benchmarks that
        // only run clients get half as many, because additional threads would mostly wake each
        // other and interrupt the members.
        let all = std::thread::available_parallelism().map_or(1, usize::from);
        let half = all.div_ceil(2);

        match self {
            Self::CatchUp(args) => {
                raft_kv_jepsen::network::enter(true)?;
                run_measurement(half, catch_up::run(args))
            }
            Self::Compare(args) => run_measurement(half, compare::run(args)),
            Self::Kubernetes(args) => run_measurement(half, kubernetes::run(args)),
            Self::Resume(args) => run_measurement(half, resume::run(args)),
            Self::Scale(args) => run_measurement(half, scale::run(args)),
            Self::SlowMember(args) => run_measurement(all, slow_member::run(args)),
            Self::Stall(args) => run_measurement(all, stall::run(args)),
            Self::Steady(args) => run_measurement(half, steady::run(args)),
            Self::Fleet(args) => run_measurement(half, fleet::run(args)),
            Self::FleetProcess(process) => run_measurement(process.threads(all), process.run()),
        }
    }
}
