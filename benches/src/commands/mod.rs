//! The subcommands of `bench` that measure times.

mod backup_speed;
mod catchup;
mod client;
mod compare;
mod fleet;
mod handover;
mod kubernetes;
mod resume;
mod rollback;
mod scale;
mod slow_member;
mod stall;
mod standbys;
mod steady;

use crate::error::Result;
use crate::program::run_measurement;

/// A measurement. The comment on its arguments is its help.
#[derive(clap::Subcommand)]
#[allow(missing_docs)]
pub enum Measurement {
    BackupSpeed(backup_speed::Args),
    Catchup(catchup::Args),
    Client(client::Args),
    Compare(compare::Args),
    Fleet(fleet::Args),
    Handover(handover::Args),
    Kubernetes(kubernetes::Args),
    Resume(resume::Args),
    Rollback(rollback::Args),
    Scale(scale::Args),
    SlowMember(slow_member::Args),
    Stall(stall::Args),
    Standbys(standbys::Args),
    Steady(steady::Args),
    #[command(flatten)]
    FleetProcess(crate::fleet_processes::FleetProcess),
}

impl Measurement {
    /// Measures, and prints the results.
    ///
    /// # Errors
    /// The measurement has failed, or a signal has ended it.
    pub fn run(self) -> Result {
        // Members in this process need a thread for each processor. Mere clients get half of them: with
        // more threads, they would mostly wake each other and interrupt the members.
        let all = std::thread::available_parallelism().map_or(1, usize::from);
        let half = all.div_ceil(2);
        match self {
            Self::BackupSpeed(args) => run_measurement(all, backup_speed::run(args)),
            Self::Catchup(args) => run_measurement(half, catchup::run(args)),
            Self::Client(args) => run_measurement(all, client::run(args)),
            Self::Compare(args) => run_measurement(half, compare::run(args)),
            Self::Handover(args) => run_measurement(all, handover::run(args)),
            Self::Kubernetes(args) => run_measurement(half, kubernetes::run(args)),
            Self::Resume(args) => run_measurement(half, resume::run(args)),
            Self::Rollback(args) => rollback::run(args),
            Self::Scale(args) => run_measurement(half, scale::run(args)),
            Self::SlowMember(args) => run_measurement(all, slow_member::run(args)),
            Self::Stall(args) => run_measurement(all, stall::run(args)),
            Self::Standbys(args) => run_measurement(half, standbys::run(args)),
            Self::Steady(args) => run_measurement(half, steady::run(args)),
            Self::Fleet(args) => run_measurement(half, fleet::run(args)),
            Self::FleetProcess(process) => run_measurement(process.threads(all), process.run()),
        }
    }
}
