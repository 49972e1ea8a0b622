//! A member with a large backlog of entries takes part in an election without loading them all.

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft_kv_types::codec::Wire;
use raft_kv_types::{
    ConfChange, ConfProposal, Entry, EntryKind, HardState, Index, NodeId, RaftRole, SnapshotMeta,
};

use super::{LogImage, MemLog, voters};
use crate::limits::{ELECTION_TICKS, MAX_COMMITTED_BYTES};
use crate::raft::{PeerMessage, RaftCore, RaftInput, RaftOptions, conf_change};

/// The last entry of the backlog, which begins after entry 1. Each entry has 1 MiB.
const LAST: Index = 40;

/// Starts member 1 with the backlog in its log and none of it applied. The entry at `change_at`
/// removes member 5.
fn with_backlog(commit: Index, change_at: Option<Index>) -> RaftCore<MemLog> {
    let change = ConfChange::Remove(NodeId(5));
    let removal = Bytes::from(conf_change::to_raft(&change).write_to_bytes().unwrap());
    let proposal = ConfProposal { change, request: None }.to_bytes();
    let large = Bytes::from(vec![0; 1 << 20]);
    let entry = |index| {
        let (kind, data, context) = if change_at == Some(index) {
            (EntryKind::Config, removal.clone(), proposal.clone())
        } else {
            (EntryKind::Normal, large.clone(), Bytes::new())
        };
        Entry { index, term: 1, kind, data, context }
    };

    let conf = voters(&[1, 2, 3, 4, 5]);
    let image = LogImage {
        hard: HardState { term: 1, commit, ..HardState::default() },
        boundary: SnapshotMeta { index: 1, term: 1, conf: conf.clone() },
        entries: (2..=LAST).map(entry).collect(),
    };
    let options =
        RaftOptions { id: NodeId(1), seed: 1, election_ticks: ELECTION_TICKS, applied: 1, conf };
    RaftCore::new(options, MemLog::new(image)).unwrap()
}

/// The member's role, after checking that it has never read much of its log at once.
fn role_of(core: &RaftCore<MemLog>) -> RaftRole {
    let largest_read = core.log().largest_read.get();
    assert!(largest_read as u64 <= MAX_COMMITTED_BYTES, "one read had {largest_read} bytes");
    core.leadership().role
}

#[test]
fn a_member_campaigns_unless_its_backlog_contains_a_membership_change() {
    let role_after_campaign = |change_at| {
        let mut core = with_backlog(LAST, change_at);
        core.step(RaftInput::Campaign).unwrap();
        role_of(&core)
    };
    assert_eq!(role_after_campaign(None), RaftRole::PreCandidate);
    for change_at in [2, LAST / 2, LAST] {
        assert_eq!(role_after_campaign(Some(change_at)), RaftRole::Follower);
    }
}

#[test]
fn a_candidate_gives_up_if_a_vote_commits_a_membership_change() {
    let role_after_rejection = |change_at| {
        let mut core = with_backlog(1, change_at);
        core.step(RaftInput::Campaign).unwrap();

        let rejection = Message {
            msg_type: MessageType::MsgRequestPreVoteResponse,
            from: 2,
            to: 1,
            term: 1,
            reject: true,
            commit: LAST - 1,
            commit_term: 1,
            ..Message::default()
        };
        core.step(RaftInput::Messages(vec![(NodeId(2), PeerMessage(rejection))])).unwrap();
        assert_eq!(core.status().commit, LAST - 1);
        role_of(&core)
    };
    for uncommitted in [None, Some(LAST)] {
        assert_eq!(role_after_rejection(uncommitted), RaftRole::PreCandidate);
    }
    for change_at in [2, LAST / 2, LAST - 1] {
        assert_eq!(role_after_rejection(Some(change_at)), RaftRole::Follower);
    }
}
