//! Finds out whether appends to a follower were lost, without sending any entry twice.
//!
//! raft-rs takes each heartbeat response of a follower that is behind as a sign of loss: it repeats
//! its probe, or sends entries beyond the window. However, heartbeats overtake entries on our
//! transport, and every round of linearizable reads is a heartbeat. On a slow link, the copies
//! would pile up faster than they are delivered, and the follower would never catch up.
//!
//! The leader therefore sends an *empty* append instead, as etcd's library does
//! (etcd-io/etcd#14633). It travels behind the entries. If they have arrived, the follower
//! acknowledges it, and otherwise the follower rejects it, so that Raft sends them again.

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState, RawNode, StateRole, Storage};

/// Handles the responses of followers on behalf of a leader.
#[derive(Debug, Default)]
pub(super) struct LossDetector {
    /// The followers that were sent an empty append in this tick. One for each round of reads would
    /// fill the queue of a slow link.
    checked: BTreeSet<u64>,
}

impl LossDetector {
    pub(super) fn tick(&mut self) {
        self.checked.clear();
    }

    /// Passes a heartbeat response to Raft, but replaces the entries that it would send again with
    /// an empty append.
    pub(super) fn step_heartbeat_response<S: Storage>(
        &mut self,
        raw: &mut RawNode<S>,
        response: Message,
    ) {
        let follower = response.from;
        // If the entries that the follower needs have been truncated, Raft has to send a snapshot.
        let first_index = raw.raft.raft_log.first_index();
        let waiting = follower_progress(raw, &response).filter(|progress| {
            awaits_acknowledgement(progress) && progress.next_idx >= first_index
        });
        let Some(&Progress { state, paused, next_idx, .. }) = waiting else {
            let _ = raw.step(response);
            return;
        };

        // Raft must still count the response toward reads and as a sign of life. In the `Snapshot`
        // state, it does this and nothing else.
        progress_mut(raw, follower).state = ProgressState::Snapshot;
        let _ = raw.step(response);
        let progress = progress_mut(raw, follower);
        progress.state = state;
        progress.paused = paused;

        if self.checked.insert(follower) {
            send_empty_append(raw, follower, next_idx - 1);
        }
    }

    /// Passes an append response to Raft, and resumes replication if it shows that a probe was
    /// lost.
    pub(super) fn step_append_response<S: Storage>(raw: &mut RawNode<S>, response: Message) {
        // This acknowledges an empty append that followed the probe. Raft would ignore it, because
        // it acknowledges nothing new, and would wait for the probe forever.
        let follower = response.from;
        let is_probe_lost = follower_progress(raw, &response).is_some_and(|progress| {
            let is_probing = progress.state == ProgressState::Probe && progress.paused;
            let precedes_probe = response.index + 1 == progress.next_idx;
            is_probing && precedes_probe && !response.reject && response.index == progress.matched
        });

        let _ = raw.step(response);
        if is_probe_lost {
            // The logs are known to match up to this index. If Raft probed again instead, it would
            // repeat the probe for every empty append that is still in flight.
            progress_mut(raw, follower).become_replicate();
            raw.raft.send_append(follower);
        }
    }
}

/// Returns this member's record of the sender's progress, if this member is the leader in the term
/// of `response`.
fn follower_progress<'a, S: Storage>(
    raw: &'a RawNode<S>,
    response: &Message,
) -> Option<&'a Progress> {
    let leads = raw.raft.state == StateRole::Leader && raw.raft.term == response.term;
    if leads { raw.raft.prs().get(response.from) } else { None }
}

/// Whether the follower was sent entries that it has not acknowledged yet. Its acknowledgement will
/// then cause the next entries to be sent.
fn awaits_acknowledgement(progress: &Progress) -> bool {
    match progress.state {
        ProgressState::Probe => progress.paused,
        ProgressState::Replicate => progress.next_idx > progress.matched + 1,
        ProgressState::Snapshot => false,
    }
}

fn progress_mut<S: Storage>(raw: &mut RawNode<S>, follower: u64) -> &mut Progress {
    raw.raft.mut_prs().get_mut(follower).expect("a response removes no member")
}

/// Asks a follower whether its log contains the entry at `index`.
fn send_empty_append<S: Storage>(raw: &mut RawNode<S>, follower: u64, index: u64) {
    let raft = &mut raw.raft;
    // The adapter keeps a failure of the log, and the core reports it.
    let Ok(log_term) = raft.raft_log.term(index) else { return };

    let append = Message {
        msg_type: MessageType::MsgAppend,
        from: raft.id,
        to: follower,
        term: raft.term,
        index,
        log_term,
        commit: raft.raft_log.committed,
        ..Message::default()
    };
    raft.msgs.push(append);
}
