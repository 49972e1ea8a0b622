//! Tests of single rules: validation, the encoding of messages, failures of the log, and
//! rejections.

use bytes::Bytes;
use raft::eraftpb::{Entry as RawEntry, Message, MessageType};
use raft_kv_types::codec::Wire;
use raft_kv_types::{ConfChange, ConfProposal, ConfState, MemberRecord, NodeId, SnapshotMeta};

use super::cluster::RaftCluster;
use super::{LogImage, MemLog, voters};
use crate::limits::{ELECTION_TICKS, MAX_APPEND_BYTES, MAX_CATCH_UP_APPENDS, MAX_FRAME_BYTES};
use crate::raft::memory_log::WriteDone;
use crate::raft::message::split;
use crate::raft::validation::is_sound;
use crate::raft::{
    DurabilityProof, LogView, MessageRejection, PeerMessage, RaftCore, RaftInput, RaftOptions,
    ReadContext,
};

const ONE: NodeId = NodeId(1);

fn fresh() -> RaftCore<MemLog> {
    let conf = voters(&[1, 2, 3]);
    let boundary = SnapshotMeta { index: 5, term: 2, conf: conf.clone() };
    let mut image = LogImage { boundary, ..LogImage::default() };
    image.hard.term = 2;
    image.hard.commit = 5;
    RaftCore::new(
        RaftOptions { id: ONE, seed: 1, election_ticks: ELECTION_TICKS, applied: 5, conf },
        MemLog::new(image),
    )
    .unwrap()
}

fn base(kind: MessageType) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.set_from(2);
    message.set_to(1);
    message.set_term(3);
    message
}

/// Sends a message from member 2 in term 3, prepared by `shape`, to a follower in term 2. The
/// follower's log ends at (index 5, term 2), and all of it is committed.
fn check(kind: MessageType, shape: impl Fn(&mut Message), expect: Result<(), MessageRejection>) {
    let mut message = base(kind);
    shape(&mut message);
    let out = fresh().step(RaftInput::Messages(vec![(NodeId(2), PeerMessage(message))])).unwrap();
    let result = out.invalid_messages.first().map_or(Ok(()), |(_, rejected)| Err(*rejected));
    assert_eq!(result, expect, "{kind:?}");
}

fn raw(index: u64, term: u64) -> RawEntry {
    RawEntry { index, term, ..Default::default() }
}

#[test]
fn invalid_messages_are_rejected() {
    use MessageRejection::*;
    use MessageType::*;
    let at_end = |message: &mut Message| {
        message.set_index(5);
        message.set_log_term(2);
    };

    check(MsgHeartbeat, |_| (), Ok(()));
    check(MsgHeartbeat, |m| m.set_commit(5), Ok(()));
    check(MsgHeartbeat, |m| m.set_commit(6), Err(BeyondLog));
    check(MsgHeartbeat, |m| m.set_from(3), Err(FalseSender));
    check(MsgHeartbeat, |m| m.set_to(3), Err(WrongReceiver));
    check(MsgHeartbeat, |m| m.set_term(0), Err(OutOfRange));
    check(MsgHeartbeat, |m| m.set_term(u64::MAX), Err(OutOfRange));
    check(MsgHeartbeat, |m| m.set_context(vec![0; 65].into()), Err(Inconsistent));

    for kind in [MsgHup, MsgBeat, MsgPropose, MsgUnreachable, MsgSnapStatus, MsgCheckQuorum] {
        check(kind, |_| (), Err(NotForPeers));
    }
    for kind in [MsgTransferLeader, MsgReadIndex, MsgReadIndexResp] {
        check(kind, |_| (), Err(NotForPeers));
    }
    check(MsgTimeoutNow, |_| (), Err(NotNow));
    check(MsgHeartbeatResponse, |_| (), Ok(()));

    check(MsgAppend, at_end, Ok(()));
    check(MsgAppend, |m| m.set_index(5), Err(Inconsistent));
    check(MsgAppend, |m| m.set_log_term(2), Err(Inconsistent));

    let with = |entries: &'static [(u64, u64)]| {
        move |m: &mut Message| {
            at_end(m);
            m.set_entries(
                entries.iter().map(|(index, term)| raw(*index, *term)).collect::<Vec<_>>().into(),
            );
        }
    };
    check(MsgAppend, with(&[(6, 2), (7, 3)]), Ok(()));
    check(MsgAppend, with(&[(7, 3)]), Err(BadEntries));
    check(MsgAppend, with(&[(6, 3), (8, 3)]), Err(BadEntries));
    check(MsgAppend, with(&[(6, 4)]), Err(BadEntries));
    check(MsgAppend, with(&[(6, 1)]), Err(BadEntries));
    check(MsgAppend, with(&[(6, 3), (7, 2)]), Err(BadEntries));

    let contradicting = |m: &mut Message| {
        m.set_index(4);
        m.set_log_term(1);
        m.set_entries(vec![raw(5, 3)].into());
    };
    check(MsgAppend, contradicting, Err(BadEntries));

    check(MsgRequestVote, at_end, Ok(()));
    check(MsgRequestVote, |m| m.set_priority(-1), Err(Inconsistent));
    check(MsgRequestVote, |m| m.set_context(Bytes::from_static(b"odd")), Err(Inconsistent));
    check(MsgRequestPreVote, |m| m.set_commit(1), Err(Inconsistent));

    let snapshot = |index, term, conf: ConfState| {
        move |m: &mut Message| {
            let meta = SnapshotMeta { index, term, conf: conf.clone() };
            m.set_snapshot(crate::raft::adapter::snapshot_to_raft(&meta));
        }
    };
    check(MsgSnapshot, snapshot(9, 3, voters(&[1, 2])), Ok(()));
    check(MsgSnapshot, snapshot(9, 4, voters(&[1, 2])), Err(BadSnapshot));
    check(MsgSnapshot, snapshot(0, 1, voters(&[1, 2])), Err(BadSnapshot));
    check(MsgSnapshot, snapshot(9, 3, voters(&[2, 3])), Err(BadSnapshot));
    check(MsgSnapshot, snapshot(5, 3, voters(&[1, 2])), Err(BadSnapshot));
    check(MsgSnapshot, snapshot(9, 3, ConfState::default()), Err(BadSnapshot));
}

#[test]
fn invalid_configurations_are_detected() {
    let ids = |list: &[u64]| list.iter().map(|id| NodeId(*id)).collect::<Vec<_>>();
    let conf = |voters: &[u64], learners: &[u64]| ConfState {
        voters: ids(voters),
        learners: ids(learners),
    };
    assert!(is_sound(&conf(&[1, 2], &[3])));
    for odd in [
        conf(&[], &[3]),
        conf(&[0, 1], &[]),
        conf(&[2, 1], &[]),
        conf(&[1, 1], &[]),
        conf(&[1], &[1]),
    ] {
        assert!(!is_sound(&odd), "{odd:?}");
    }
}

#[test]
fn a_large_append_is_split_without_a_gap() {
    let mut message = base(MessageType::MsgAppend);
    message.set_index(5);
    message.set_log_term(2);
    message.set_commit(6);

    for index in 6..206 {
        let mut entry = raw(index, 2 + index / 100);
        entry.set_data(vec![7; 100_000].into());
        message.mut_entries().push(entry);
    }

    let parts = split(message.clone());
    let (mut index, mut term) = (5, 2);
    for part in &parts {
        assert_eq!(part.get_index(), index);
        assert_eq!(part.get_log_term(), term);
        assert_eq!(part.get_commit(), 6);
        for entry in part.get_entries() {
            assert_eq!(entry.get_index(), index + 1);
            index = entry.get_index();
            term = entry.get_term();
        }
        let frame = PeerMessage(part.clone()).to_bytes();
        assert!(frame.len() < MAX_FRAME_BYTES && frame.len() as u64 <= MAX_APPEND_BYTES + 4096);
        assert_eq!(PeerMessage::from_bytes(frame).unwrap().0, *part);
    }

    assert_eq!(index, 205);
    assert_eq!(split(base(MessageType::MsgAppend)).len(), 1);
}

#[test]
fn a_failed_read_of_the_log_is_an_error_and_no_panic() {
    let mut met = 0;

    for reads in 0..120 {
        let conf = voters(&[1]);
        let boundary = SnapshotMeta { index: 1, term: 1, conf: conf.clone() };
        let image = LogImage { boundary, ..LogImage::default() };
        let log = MemLog::new(image);
        log.reads_left.set(reads);
        let Ok(mut core) = RaftCore::new(
            RaftOptions { id: ONE, seed: 1, election_ticks: ELECTION_TICKS, applied: 1, conf },
            log,
        ) else {
            met += 1;
            continue;
        };

        let mut run = || -> Result<(), raft_kv_types::error::StorageFailure> {
            let mut writes = Vec::new();
            for turn in 0..30 {
                let input = match turn % 6 {
                    0 if turn == 0 => RaftInput::Campaign,
                    1 => RaftInput::Propose { entries: vec![Bytes::from_static(b"x")] },
                    2 => RaftInput::Read {
                        context: ReadContext { node: ONE, boot: 1, counter: turn },
                    },
                    3 => {
                        let record = MemberRecord { id: NodeId(2), ..Default::default() };
                        let change = ConfChange::AddLearner(record);
                        RaftInput::ProposeConf { proposal: ConfProposal { change, request: None } }
                    }
                    4 if !writes.is_empty() => {
                        RaftInput::Durable(WriteDone(writes.drain(..).next_back().unwrap()))
                    }
                    _ => RaftInput::Tick,
                };
                let out = core.step(input)?;
                writes.extend(out.writes.iter().map(|write| write.number));
            }
            Ok(())
        };

        if let Err(first) = run() {
            met += 1;
            assert_eq!(core.step(RaftInput::Tick).unwrap_err(), first, "it stays failed");
        }
    }

    assert!(met > 20, "{met}");
}

#[test]
fn state_and_log_must_match() {
    let open = |applied, commit| {
        let conf = voters(&[1, 2, 3]);
        let boundary = SnapshotMeta { index: 5, term: 2, conf: conf.clone() };
        let mut image = LogImage { boundary, ..LogImage::default() };
        image.hard.commit = commit;
        RaftCore::new(
            RaftOptions { id: ONE, seed: 1, election_ticks: ELECTION_TICKS, applied, conf },
            MemLog::new(image),
        )
        .map(|core| core.status())
    };
    assert!(open(4, 5).is_err() && open(6, 5).is_err() && open(5, 6).is_err());
    // The commit index may lag. The term is never lower than that of the last entry.
    let status = open(5, 0).unwrap();
    assert_eq!(status.commit, 5);
    assert_eq!(status.term, 2);
    assert_eq!(status.applied, 5);
}

#[test]
fn only_a_leader_accepts_requests() {
    let mut core = fresh();
    let data = Bytes::from_static(b"x");
    let out = core.step(RaftInput::Propose { entries: vec![data.clone()] }).unwrap();
    assert_eq!(out.rejected, [data]);
    let context = ReadContext { node: ONE, boot: 1, counter: 1 };
    assert_eq!(core.step(RaftInput::Read { context }).unwrap().rejected_reads, [context]);
    let proposal = ConfProposal { change: ConfChange::Remove(NodeId(2)), request: None };
    let out = core.step(RaftInput::ProposeConf { proposal: proposal.clone() }).unwrap();
    assert_eq!(out.rejected_conf_change.unwrap().proposal, proposal);
}

#[test]
fn impossible_membership_changes_are_rejected() {
    let mut cluster = RaftCluster::new(1, &voters(&[1]));
    cluster.step(ONE, RaftInput::Campaign);
    cluster.settle(&|_| false);
    for change in [
        ConfChange::AddLearner(MemberRecord::default()),
        ConfChange::AddLearner(MemberRecord { id: ONE, ..Default::default() }),
        ConfChange::Promote(ONE),
        ConfChange::Promote(NodeId(9)),
        ConfChange::Remove(ONE),
        ConfChange::Remove(NodeId(9)),
    ] {
        let before = cluster.rejected_conf_change;
        cluster
            .step(ONE, RaftInput::ProposeConf { proposal: ConfProposal { change, request: None } });
        assert_eq!(cluster.rejected_conf_change, before + 1);
    }
    let _: u64 = WriteDone(3).number();
    assert_eq!(cluster.core(ONE).log().last_index(), 2);
}

#[test]
fn a_follower_that_catches_up_gets_few_large_entries_at_a_time() {
    let (leader, behind) = (NodeId(1), NodeId(3));
    let mut cluster = RaftCluster::new(1, &voters(&[1, 2, 3]));
    cluster.step(leader, RaftInput::Campaign);
    cluster.settle(&|_| false);
    let large = "x".repeat(1 << 20);
    for _ in 0..40 {
        cluster.propose(leader, &large);
        cluster.settle(&|envelope| envelope.to == behind);
    }

    let most = std::cell::Cell::new(0);
    while cluster.core(behind).last_index() < cluster.core(leader).last_index() {
        // The entries that arrive between two acknowledgments.
        let unacknowledged = std::cell::Cell::new(0);
        cluster.ticks(1, &|envelope| {
            if envelope.from == behind {
                unacknowledged.set(0);
            } else if envelope.to == behind {
                unacknowledged.set(unacknowledged.get() + envelope.message.entry_count());
                most.set(most.get().max(unacknowledged.get()));
            }
            false
        });
    }
    assert!((2..=MAX_CATCH_UP_APPENDS).contains(&most.get()), "{most:?}");
}
