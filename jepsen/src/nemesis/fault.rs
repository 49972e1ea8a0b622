//! What a kind of fault consists of, and how it begins and ends.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::FaultContext;
use crate::cluster::DedicatedResources;
use crate::history::{Event, Function, Kind, NEMESIS};

/// The members that a fault affects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Targets {
    /// One random member.
    Any,
    /// The leader, or a random member if the leader is not known.
    Leader,
    /// Every member.
    All,
    /// Every member, in clusters with at least this many.
    AllOf(usize),
}

/// The effect of an active fault on the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Impact {
    /// Only speed: all members serve, so it may overlap with another fault.
    Latency,
    /// The affected member may be unavailable; the others are a quorum.
    Member,
    /// The whole cluster may be unavailable.
    Quorum,
    /// The affected member may have to rejoin under a new ID.
    Identity,
}

/// An action that injects or heals a fault.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Runs for each affected member in turn.
    Each(fn(&mut FaultContext, usize) -> Result<(), String>),
    /// Runs once with all affected members.
    Together(fn(&mut FaultContext, &[usize]) -> Result<(), String>),
    /// Runs once for the whole cluster.
    Once(fn(&mut FaultContext) -> Result<(), String>),
}

impl Action {
    /// Restarts the affected members and waits until they serve.
    pub(super) const RESTART: Self =
        Self::Together(|context, victims| context.cluster.restart(victims));
    /// Does nothing, for a fault that is over as soon as it has been injected.
    pub(super) const NOTHING: Self = Self::Once(|_| Ok(()));

    fn run(self, context: &mut FaultContext, victims: &[usize]) -> Result<(), String> {
        match self {
            Self::Each(act) => victims.iter().try_for_each(|&index| act(context, index)),
            Self::Together(act) => act(context, victims),
            Self::Once(act) => act(context),
        }
    }
}

/// A kind of fault.
#[derive(Debug)]
pub struct Fault {
    /// The name in histories and on the command line.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// The affected members.
    pub targets: Targets,
    /// The effect on the cluster.
    pub impact: Impact,
    /// The dedicated resources that each member needs.
    pub needs: DedicatedResources,
    /// Starts the fault. It may block, while clients keep working.
    pub inject: Action,
    /// Ends the fault. Returns when the affected members run again; they may have no leader yet.
    pub heal: Action,
}

impl Fault {
    /// The same fault, but it affects the leader.
    pub(super) const fn of_leader(self, name: &'static str, about: &'static str) -> Self {
        Self { name, about, targets: Targets::Leader, ..self }
    }

    /// The same fault, but it makes all members unavailable.
    pub(super) const fn of_all(self, name: &'static str, about: &'static str) -> Self {
        Self { name, about, targets: Targets::All, impact: Impact::Quorum, ..self }
    }

    /// Whether a quorum remains available during the fault.
    pub fn leaves_quorum(&self) -> bool {
        self.impact != Impact::Quorum
    }

    pub(super) fn fits(&self, nodes: usize) -> bool {
        !matches!(self.targets, Targets::AllOf(least) if nodes < least)
    }

    pub(super) fn victims(
        &self,
        nodes: usize,
        leader: Option<usize>,
        rng: &mut ChaCha8Rng,
    ) -> Vec<usize> {
        match self.targets {
            Targets::Any => vec![rng.random_range(0..nodes)],
            Targets::Leader => vec![leader.unwrap_or_else(|| rng.random_range(0..nodes))],
            Targets::All | Targets::AllOf(_) => (0..nodes).collect(),
        }
    }

    /// Starts the fault and returns the affected members. `leader` is the index of the leader, if
    /// known.
    ///
    /// # Errors
    /// The fault can't be injected.
    pub fn begin(
        &self,
        context: &mut FaultContext,
        leader: Option<usize>,
    ) -> Result<Vec<usize>, String> {
        let victims = self.victims(context.cluster.members().len(), leader, context.rng);
        self.record(Function::Break, context, &victims);
        self.inject.run(context, &victims).map_err(|why| format!("{}: {why}", self.name))?;
        Ok(victims)
    }

    /// Ends the fault. Returns when the affected members run again; they may have no leader yet.
    ///
    /// # Errors
    /// A member does not recover.
    pub fn end(&self, context: &mut FaultContext, victims: &[usize]) -> Result<(), String> {
        self.heal.run(context, victims).map_err(|why| format!("ending {}: {why}", self.name))?;
        self.record(Function::Heal, context, victims);
        Ok(())
    }

    fn record(&self, f: Function, context: &FaultContext, victims: &[usize]) {
        let members = context.cluster.members();
        let elements = victims.iter().map(|&index| members[index].name.as_str().into()).collect();
        let event = Event::new(f).with_value(self.name);
        context.state.recorder.record(Event {
            process: NEMESIS,
            kind: Kind::Info,
            elements,
            ..event
        });
    }
}
