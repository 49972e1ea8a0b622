//! Tests of consensus: an in-memory log that loses what was not synced, a cluster on a simulated
//! network, protocol stories in text files, and random messages.

mod catch_up;
mod cluster;
mod election_memory;
mod promises;
mod random_faults;
mod random_messages;
mod rules;
mod stories;

use raft_kv_types::{ConfState, NodeId};

use crate::raft::memory_log::{LogImage, MemLog};

/// SplitMix64, so that the seed alone determines a run.
pub(super) struct SeededRng(u64);

impl SeededRng {
    fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`.
    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    /// True in `percent` of 100 cases.
    fn hits(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len() as u64) as usize]
    }
}

fn voters(ids: &[u64]) -> ConfState {
    ConfState { voters: ids.iter().map(|id| NodeId(*id)).collect(), ..Default::default() }
}
