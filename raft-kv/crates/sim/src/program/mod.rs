//! Runs an embedder's own programs in the simulated cluster.

mod env;
mod executor;
mod mailbox;
mod net;
mod programs;
mod simulation;
mod store;

pub use env::{ProgramClock, ProgramEnv};
pub use executor::MachineId;
pub use mailbox::{Connection, Disconnected, MessageSender};
pub(crate) use programs::Programs;
pub use simulation::Simulation;
pub use store::{MemberEvents, MemberStore};
