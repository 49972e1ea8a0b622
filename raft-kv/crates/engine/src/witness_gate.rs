//! When the leader sends entries to the witness: only when it has them on its own disk, and when
//! the voters that are in sync have them too. docs/src/internals/witness.md gives the reasons.
//!
//! The witness votes only for a member whose log is as new as its own. So it must not get ahead of
//! the members that may have to take over. The gate only delays messages, which can't break Raft's
//! guarantees.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use raft_kv_consensus::raft::WitnessAppend;
use raft_kv_types::{Index, NodeId};

use crate::limits::{TICK, WITNESS_WAIT};
use crate::mutation;

/// A voter is in sync again when it has what the witness got this many ticks ago. That is well
/// within [`WITNESS_WAIT`], so waiting for it does not end its turn at once.
const SYNC_TICKS: usize = (WITNESS_WAIT.as_millis() / TICK.as_millis() / 2) as usize;

/// The appends that a leader holds back, and the voters that they wait for.
#[derive(Debug, Default)]
pub(crate) struct WitnessGate {
    /// Oldest first, each with the time since which it waits.
    held: VecDeque<(Duration, WitnessAppend)>,
    in_sync: BTreeSet<NodeId>,
    /// The last entry that the witness was sent: now, and at each of the last ticks.
    released: Index,
    released_before: VecDeque<Index>,
}

impl WitnessGate {
    pub(crate) fn hold(&mut self, now: Duration, append: WitnessAppend) {
        self.held.push_back((now, append));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Whether entries can't be committed without the witness. `others` is the number of the other
    /// voters with data.
    pub(crate) fn is_needed(&self, others: usize) -> bool {
        self.in_sync.len() < (others + 2) / 2
    }

    pub(crate) fn tick(&mut self) {
        self.released_before.push_back(self.released);
        if self.released_before.len() > SYNC_TICKS {
            self.released_before.pop_front();
        }
    }

    /// Takes the appends that may be sent. `stored` is the last entry on a disk that stays in the
    /// cluster. `others` are the other voters with data, each with the last entry that it has
    /// acknowledged.
    pub(crate) fn release(
        &mut self,
        now: Duration,
        stored: Index,
        others: &[(NodeId, Index)],
    ) -> Vec<WitnessAppend> {
        // A new leader does not wait for voters that have not responded, such as the previous
        // leader.
        let mark = self.released_before.front().copied().unwrap_or(self.released).max(1);
        let is_in_sync =
            |(id, matched): &&(NodeId, Index)| self.in_sync.contains(id) || *matched >= mark;
        self.in_sync = others.iter().filter(is_in_sync).map(|(id, _)| *id).collect();
        let mut released: Vec<WitnessAppend> = Vec::new();
        while let Some((since, append)) = self.held.front() {
            let last = append.last_index();
            if last > stored && !mutation!(WitnessAheadOfLeader) {
                break;
            }
            let behind = || others.iter().filter(|(_, matched)| *matched < last).map(|(id, _)| id);
            if behind().any(|id| self.in_sync.contains(id)) {
                if now.saturating_sub(*since) < WITNESS_WAIT {
                    break;
                }
                self.in_sync.retain(|id| behind().all(|behind| behind != id));
                self.released_before = [last].into();
            }
            self.released = self.released.max(last);
            if !released.last_mut().is_some_and(|before| before.extend(append)) {
                released.push(append.clone());
            }
            self.held.pop_front();
        }
        released
    }
}
