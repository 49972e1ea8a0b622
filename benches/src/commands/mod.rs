//! The subcommands of `bench` that measure times.

mod backup_speed;
mod catchup;
mod client;
mod compare;
mod handover;
mod rollback;
mod scale;
mod stall;
mod standbys;
mod steady;
mod workers;

use crate::program::{run_measurement, run_on_all_processors};

/// A measurement. The comment on its arguments is its help.
#[derive(clap::Subcommand)]
#[allow(missing_docs)]
pub enum Measurement {
    BackupSpeed(backup_speed::Args),
    Catchup(catchup::Args),
    Client(client::Args),
    Compare(compare::Args),
    Handover(handover::Args),
    Rollback(rollback::Args),
    Scale(scale::Args),
    Stall(stall::Args),
    Standbys(standbys::Args),
    Steady(steady::Args),
    Workers(workers::Args),
}

impl Measurement {
    /// Measures, and prints the results.
    ///
    /// # Errors
    /// The measurement has failed, or a signal has ended it.
    pub fn run(self) -> Result<(), String> {
        match self {
            Self::BackupSpeed(args) => run_on_all_processors(backup_speed::run(args)),
            Self::Catchup(args) => run_measurement(catchup::run(args)),
            Self::Client(args) => run_on_all_processors(client::run(args)),
            Self::Compare(args) => run_measurement(compare::run(args)),
            Self::Handover(args) => run_on_all_processors(handover::run(args)),
            Self::Rollback(args) => rollback::run(args),
            Self::Scale(args) => run_measurement(scale::run(args)),
            Self::Stall(args) => run_on_all_processors(stall::run(args)),
            Self::Standbys(args) => run_measurement(standbys::run(args)),
            Self::Steady(args) => run_measurement(steady::run(args)),
            Self::Workers(args) => run_on_all_processors(workers::run(args)),
        }
    }
}
