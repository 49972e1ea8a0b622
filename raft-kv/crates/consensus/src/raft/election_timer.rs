//! Election timeouts, drawn from the member's own seed.
//!
//! Raft draws them from the thread's random generator at every change of role or term. The value
//! matters only during a tick. So replacing it after every input makes runs independent of Raft's
//! generator.
//!
//! Timeouts are random so that candidates rarely split the vote (paper, §5.2).

use std::ops::Range;

use raft::{RawNode, StateRole, Storage};
use raft_kv_types::{NodeId, Term};

use crate::limits::ELECTION_TICKS;

/// Ticks until the first member campaigns after a leader's process has exited.
const FIRST_CAMPAIGN: usize = 2;
/// Ticks between the campaigns of one member and the next.
const CAMPAIGN_INTERVAL: usize = 3;

/// The current timeout, and the state of the generator.
pub(super) struct ElectionTimer {
    state: u64,
    /// The possible timeouts, in ticks.
    pub(super) range: Range<usize>,
    timeout: usize,
    seen: (Term, StateRole),
}

impl ElectionTimer {
    pub(super) fn new(seed: u64, id: NodeId, least: usize) -> Self {
        let range = least..least + least / 2;
        // Members with the same seed must not time out together.
        let mut new = Self {
            state: seed ^ id.0.rotate_left(32),
            range,
            timeout: 0,
            seen: (0, StateRole::Follower),
        };
        new.draw();
        new
    }

    /// Draws a new timeout if the role or term has changed or an election has just started.
    /// Replaces Raft's own timeout.
    pub(super) fn update<S: Storage>(&mut self, raw: &mut RawNode<S>, begun: bool) {
        let now = (raw.raft.term, raw.raft.state);
        if begun || now != self.seen {
            self.seen = now;
            self.draw();
        }
        raw.raft.set_randomized_election_timeout(self.timeout);
    }

    /// Shortens the current timeout. Members that learn at the same time that there is no leader
    /// campaign one after the other: `before` members go first. So each member knows about the
    /// leader before it is asked for a vote.
    pub(super) fn shorten<S: Storage>(&self, raw: &mut RawNode<S>, before: usize) {
        let wait = (FIRST_CAMPAIGN + before * CAMPAIGN_INTERVAL).min(ELECTION_TICKS / 2);
        raw.raft.election_elapsed = raw.raft.election_elapsed.max(self.timeout - wait);
    }

    /// SplitMix64 (Steele, Lea, Flood 2014).
    fn draw(&mut self) {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;
        self.timeout = self.range.start + (z % self.range.len() as u64) as usize;
    }
}
