//! What a member may send, and when.

use raft::eraftpb::{Message, MessageType};
use raft_kv_types::{HardState, NodeId};

use super::cluster::RaftCluster;
use super::voters;
use crate::raft::{PeerMessage, RaftInput};

const ONE: NodeId = NodeId(1);

fn vote_request(from: u64, term: u64) -> (NodeId, PeerMessage) {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgRequestVote);
    message.set_from(from);
    message.set_to(1);
    message.set_term(term);
    message.set_index(1);
    message.set_log_term(1);
    message.set_commit(1);
    message.set_commit_term(1);
    (NodeId(from), PeerMessage(message))
}

/// A vote is sent only after it is on disk.
#[test]
fn a_vote_waits_for_the_disk() {
    let mut cluster = RaftCluster::new(1, &voters(&[1, 2, 3]));
    cluster.step(ONE, RaftInput::Messages(vec![vote_request(2, 7)]));
    assert!(cluster.in_flight.is_empty(), "a vote was given before it was on disk");
    cluster.sync(ONE, usize::MAX);
    assert_eq!(cluster.in_flight.len(), 1);
    assert!(!cluster.in_flight[0].message.0.get_reject());
}

/// A member votes only once in a term, even if it crashes in between.
#[test]
fn a_vote_survives_a_crash() {
    let mut cluster = RaftCluster::new(1, &voters(&[1, 2, 3]));
    cluster.step(ONE, RaftInput::Messages(vec![vote_request(2, 7)]));
    cluster.sync(ONE, usize::MAX);
    cluster.crash(ONE, 1);
    assert_eq!(cluster.members[&ONE].disk.hard, HardState { term: 7, vote: NodeId(2), commit: 1 });
    cluster.start(ONE);
    cluster.in_flight.clear();
    cluster.step(ONE, RaftInput::Messages(vec![vote_request(3, 7)]));
    cluster.sync(ONE, usize::MAX);
    assert!(cluster.in_flight.iter().all(|envelope| envelope.message.0.get_reject()));
}

/// In one step, a leader first has nothing new for a follower, and then learns that it lacks
/// entries.
#[test]
fn entries_follow_the_index_of_their_append() {
    let (mut cluster, behind) = (RaftCluster::new(1, &voters(&[1, 2, 3])), NodeId(3));
    cluster.step(ONE, RaftInput::Campaign);
    cluster.settle(&|_| false);
    cluster.propose(ONE, "lost");
    cluster.settle(&|envelope| envelope.to == behind);

    cluster.propose(ONE, "rejected");
    let append = cluster.in_flight.iter().find(|envelope| envelope.to == behind).unwrap().clone();
    let term = append.message.term();
    cluster.deliver(append);
    let rejection = cluster.in_flight.pop().unwrap().message;

    let response = Message {
        msg_type: MessageType::MsgHeartbeatResponse,
        from: 3,
        to: 1,
        term,
        ..Message::default()
    };
    cluster
        .step(ONE, RaftInput::Messages(vec![(behind, PeerMessage(response)), (behind, rejection)]));

    cluster.ticks(10, &|_| false);
    assert_eq!(cluster.members[&behind].applied, cluster.members[&ONE].applied);
}
