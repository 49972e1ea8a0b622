//! What a kind of fault consists of, and how it begins and ends.

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::FaultContext;
use crate::cluster::{Cluster, DedicatedResources};
use crate::history::{Event, Function, Kind, NEMESIS, Recorder};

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

/// What the cluster loses while a fault is active.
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

/// A kind of fault.
#[derive(Debug)]
pub struct Fault {
    /// The name in histories and on the command line.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// The affected members.
    pub targets: Targets,
    /// What the cluster loses.
    pub impact: Impact,
    /// The dedicated resources that each member needs.
    pub needs: DedicatedResources,
    /// Starts the fault. It may block, while clients keep working.
    pub inject: fn(&mut FaultContext, &[usize]) -> Result<(), String>,
    /// Ends the fault. Returns when the affected members serve again.
    pub heal: fn(&mut FaultContext, &[usize]) -> Result<(), String>,
}

impl Fault {
    /// Whether a quorum remains available during the fault.
    pub fn leaves_quorum(&self) -> bool {
        self.impact != Impact::Quorum
    }

    pub(super) fn fits(&self, nodes: usize) -> bool {
        !matches!(self.targets, Targets::AllOf(least) if nodes < least)
    }

    pub(super) fn victims(&self, nodes: usize, leader: Option<usize>, rng: &mut ChaCha8Rng) -> Vec<usize> {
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
        recorder: &Recorder,
    ) -> Result<Vec<usize>, String> {
        let victims = self.victims(context.cluster.members().len(), leader, context.rng);
        self.record(Function::Break, context.cluster, &victims, recorder);
        (self.inject)(context, &victims).map_err(|why| format!("{}: {why}", self.name))?;
        Ok(victims)
    }

    /// Ends the fault. Returns when the affected members serve again.
    ///
    /// # Errors
    /// A member does not recover.
    pub fn end(
        &self,
        context: &mut FaultContext,
        victims: &[usize],
        recorder: &Recorder,
    ) -> Result<(), String> {
        (self.heal)(context, victims).map_err(|why| format!("ending {}: {why}", self.name))?;
        self.record(Function::Heal, context.cluster, victims, recorder);
        Ok(())
    }

    fn record(&self, f: Function, cluster: &Cluster, victims: &[usize], recorder: &Recorder) {
        recorder.record(Event {
            process: NEMESIS,
            kind: Kind::Info,
            f,
            value: Some(self.name.into()),
            elements: victims.iter().map(|&index| cluster.members()[index].name.as_str().into()).collect(),
            ..Event::default()
        });
    }
}
