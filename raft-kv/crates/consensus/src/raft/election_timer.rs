//! Randomized election timeouts that depend only on the member's seed.
//!
//! raft-rs draws a timeout from the thread's random number generator whenever its role or term
//! changes. That value is used only during a tick, so replacing it after every input makes a run
//! deterministic.
//!
//! Timeouts are random so that candidates rarely split the vote (paper, §5.2).

use std::ops::Range;

use raft::{RawNode, StateRole, Storage};
use raft_kv_types::{NodeId, Term};

use crate::limits::ELECTION_TICKS;

/// The ticks until the first voter campaigns, after the leader's process has exited.
const FIRST_CAMPAIGN: usize = 2;
/// Ticks between the campaigns of one member and the next.
const CAMPAIGN_INTERVAL: usize = 3;

/// The current timeout, and the state of the generator.
pub(super) struct ElectionTimer {
    state: u64,
    /// The possible timeouts, in ticks.
    pub(super) range: Range<usize>,
    timeout: usize,
    /// The term and the role for which the timeout was drawn.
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

    /// Replaces the timeout of raft-rs with our own. A new timeout is drawn if the role or the term
    /// has changed, or if an election has just begun.
    pub(super) fn update<S: Storage>(&mut self, raw: &mut RawNode<S>, began_election: bool) {
        let now = (raw.raft.term, raw.raft.state);
        if began_election || now != self.seen {
            self.seen = now;
            self.draw();
        }
        raw.raft.set_randomized_election_timeout(self.timeout);
    }

    /// Shortens the current timeout after the leader has exited. The voters learn of the exit at
    /// about the same time, so they campaign in turn, and `before` of them go first. The first one
    /// also waits briefly, so that the others have noticed the exit when it asks for their votes.
    pub(super) fn shorten<S: Storage>(&self, raw: &mut RawNode<S>, before: usize) {
        let wait = (FIRST_CAMPAIGN + before * CAMPAIGN_INTERVAL).min(ELECTION_TICKS / 2);
        raw.raft.election_elapsed = raw.raft.election_elapsed.max(self.timeout - wait);
    }

    /// Draws the next timeout with SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
    fn draw(&mut self) {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^= z >> 31;

        self.timeout = self.range.start + (z % self.range.len() as u64) as usize;
    }
}
