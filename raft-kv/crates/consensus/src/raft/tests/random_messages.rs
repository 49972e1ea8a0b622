//! Random messages, plausible and absurd, to members in every state. None may cause a panic.

use bytes::Bytes;
use raft::eraftpb::{ConfState as RawConf, Entry as RawEntry, EntryType, Message, MessageType};
use raft_kv_types::codec::Wire;
use raft_kv_types::{
    ConfChange, ConfProposal, ConfState, Entry, EntryKind, MemberRecord, NodeId, RaftRole,
    SnapshotMeta,
};

use super::cluster::RaftCluster;
use super::{LogImage, MemLog, SeededRng, voters};
use crate::limits::ELECTION_TICKS;
use crate::raft::memory_log::WriteDone;
use crate::raft::{PeerMessage, RaftCore, RaftInput, RaftOptions};

const KINDS: [MessageType; 19] = [
    MessageType::MsgHup,
    MessageType::MsgBeat,
    MessageType::MsgPropose,
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgUnreachable,
    MessageType::MsgSnapStatus,
    MessageType::MsgCheckQuorum,
    MessageType::MsgTransferLeader,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

/// A number near `centre`, and sometimes an absurd one.
fn near(rng: &mut SeededRng, centre: u64) -> u64 {
    match rng.below(40) {
        0 => u64::MAX,
        1 => u64::MAX - 1,
        2 => 1 << 60,
        3 => 0,
        _ => centre.saturating_add(rng.below(5)).saturating_sub(2),
    }
}

fn raw_entry(rng: &mut SeededRng, index: u64, term: u64) -> RawEntry {
    let mut entry = RawEntry::default();
    entry.set_index(if rng.hits(3) { near(rng, index) } else { index });
    entry.set_term(if rng.hits(10) { near(rng, term) } else { term });

    if rng.hits(20) {
        let id = NodeId(rng.below(6));
        let change = match rng.below(5) {
            0 => ConfChange::AddLearner(MemberRecord { id, ..Default::default() }),
            1 => ConfChange::Promote(id),
            _ => ConfChange::Remove(id),
        };
        entry.set_entry_type(*rng.pick(&[
            EntryType::EntryConfChangeV2,
            EntryType::EntryConfChangeV2,
            EntryType::EntryConfChange,
        ]));
        let context = ConfProposal { change, request: None }.to_bytes();
        let context = if rng.hits(10) { Bytes::from_static(b"odd") } else { context };
        entry.set_context(context);
    } else {
        entry.set_data(Bytes::from_static(b"data"));
    }
    entry
}

fn raw_conf(rng: &mut SeededRng) -> RawConf {
    let mut list = |most: u64| (0..rng.below(most)).map(|_| rng.below(6)).collect::<Vec<_>>();
    let mut lists = [list(4), list(2)];
    if rng.hits(70) {
        lists[0].push(1);
        for list in &mut lists {
            list.sort_unstable();
            list.dedup();
        }
    }
    let [incoming, learners] = lists;
    let mut conf = RawConf::default();
    conf.set_voters(incoming);
    conf.set_learners(learners);
    conf
}

/// A random message to member 1, shaped so that the member may consider it plausible.
fn message(rng: &mut SeededRng, core: &RaftCore<MemLog>) -> (NodeId, PeerMessage) {
    let status = core.status();
    let mut message = Message::default();
    let useful = [3, 3, 3, 4, 4, 5, 6, 6, 7, 8, 9, 14, 17, 18, 18];
    let kind = match rng.below(10) {
        0 => *rng.pick(&KINDS),
        _ => KINDS[*rng.pick(&useful)],
    };
    message.set_msg_type(kind);

    let leader = status.leader.map_or(2, |id| id.0);
    let from = if rng.hits(70) { leader } else { rng.below(7) };
    let from = if from == 1 { 2 + rng.below(3) } else { from };
    message.set_from(if rng.hits(2) { rng.below(7) } else { from });
    message.set_to(if rng.hits(2) { rng.below(7) } else { 1 });
    message.set_term(if rng.hits(60) { status.term } else { near(rng, status.term) });
    if kind == MessageType::MsgRequestPreVoteResponse && rng.hits(60) {
        message.set_term(status.term + 1);
    }

    let spans = [status.commit, status.last_index, status.applied, status.first_index];
    let center = *rng.pick(&spans);
    let index = near(rng, center);
    let term_at = |index: u64| core.log().image.term(index).unwrap_or(status.term);
    let votes = matches!(kind, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
    if matches!(kind, MessageType::MsgAppend | MessageType::MsgAppendResponse)
        || votes
        || rng.hits(3)
    {
        message.set_index(index);
        let log_term = if rng.hits(70) { term_at(index) } else { near(rng, status.term) };
        message.set_log_term(log_term);
    }

    if rng.hits(70) {
        let center = *rng.pick(&spans);
        let commit = near(rng, center);
        message.set_commit(commit);
        if votes || rng.hits(3) {
            message.set_commit_term(if rng.hits(80) { term_at(commit) } else { near(rng, 2) });
        }
    }

    message.set_reject(rng.hits(25) && kind != MessageType::MsgAppend);
    if kind == MessageType::MsgAppendResponse || rng.hits(2) {
        message.set_reject_hint(near(rng, index));
    }
    if rng.hits(1) {
        message.set_request_snapshot(near(rng, 3));
        message.set_priority(-1);
    }

    if kind == MessageType::MsgAppend || rng.hits(2) {
        let mut term = message.get_log_term();
        for i in 0..rng.below(5) {
            if rng.hits(40) {
                term = term.max(message.get_term());
            }
            let entry = raw_entry(rng, message.get_index().wrapping_add(1 + i), term);
            message.mut_entries().push(entry);
        }
    }

    if kind == MessageType::MsgSnapshot || rng.hits(1) {
        let meta = message.mut_snapshot().mut_metadata();
        meta.set_index(near(rng, status.last_index));
        meta.set_term(near(rng, status.term));
        meta.set_conf_state(raw_conf(rng));
    }
    if rng.hits(3) {
        message.set_context(Bytes::from_static(raft::CAMPAIGN_TRANSFER));
    }
    (NodeId(from), PeerMessage(message))
}

/// Member 1 with a random log, configuration and applied state.
fn some_core(rng: &mut SeededRng) -> RaftCore<MemLog> {
    let confs: [ConfState; 5] = [
        voters(&[1]),
        voters(&[1, 2, 3]),
        ConfState { learners: vec![NodeId(4)], ..voters(&[1]) },
        ConfState { learners: vec![NodeId(1)], ..voters(&[2, 3]) },
        ConfState::default(),
    ];
    let conf = rng.pick(&confs).clone();
    let seed = rng.next();

    let mut image = LogImage::default();
    if conf != ConfState::default() {
        let start = 1 + rng.below(5);
        image.boundary = SnapshotMeta { index: start, term: 1, conf: conf.clone() };
        let mut term = 1;
        for i in 0..rng.below(8) {
            term += u64::from(rng.hits(30));
            let index = start + 1 + i;
            let (kind, data, context) = (EntryKind::Normal, Bytes::from_static(b"x"), Bytes::new());
            image.entries.push(Entry { index, term, kind, data, context });
        }
        image.hard.term = term + rng.below(2);
        image.hard.commit = start + rng.below(image.entries.len() as u64 + 1);
    }

    let applied = image.boundary.index;
    RaftCore::new(
        RaftOptions { id: NodeId(1), seed, election_ticks: ELECTION_TICKS, applied, conf },
        MemLog::new(image),
    )
    .expect("sound")
}

struct FuzzedMember {
    core: RaftCore<MemLog>,
    writes: Vec<u64>,
    handed_out: u64,
    installed: Option<u64>,
    roles: [u64; 5],
    accepted: u64,
    rejected: u64,
}

impl FuzzedMember {
    fn step(&mut self, input: RaftInput<WriteDone>) {
        let messages = match &input {
            RaftInput::Messages(messages) => messages.len() as u64,
            _ => 0,
        };
        let out = self.core.step(input).expect("the log can be read");
        self.writes.extend(out.writes.iter().map(|write| write.number));
        self.handed_out = out.install.as_ref().map_or(self.handed_out, |meta| meta.index);
        self.installed = out.install.map(|meta| meta.index).or(self.installed);
        self.handed_out = out.committed.last().map_or(self.handed_out, |entry| entry.index);
        self.rejected += out.invalid_messages.len() as u64;
        self.accepted += messages - out.invalid_messages.len() as u64;
    }
}

/// Sends `count` messages to new members, about 60 to each. Returns the steps spent in each role,
/// and the number of accepted and rejected messages.
pub(super) fn send_random_messages(seed: u64, count: u64) -> ([u64; 5], u64, u64) {
    let mut rng = SeededRng::new(seed);
    let (mut roles, mut accepted, mut rejected) = ([0; 5], 0, 0);
    let mut sent = 0;

    while sent < count {
        let core = some_core(&mut rng);
        let handed_out = core.status().applied;
        let mut drive = FuzzedMember {
            core,
            writes: Vec::new(),
            handed_out,
            installed: None,
            roles,
            accepted,
            rejected,
        };
        for _ in 0..90 {
            match rng.below(30) {
                0..20 => {
                    let count = 1 + rng.below(2);
                    let batch = (0..count).map(|_| message(&mut rng, &drive.core)).collect();
                    sent += count;
                    drive.step(RaftInput::Messages(batch));
                }
                20 => (0..rng.below(40)).for_each(|_| drive.step(RaftInput::Tick)),
                21 => drive.step(RaftInput::Campaign),
                22..25 if !drive.writes.is_empty() => {
                    let last = drive
                        .writes
                        .drain(..1 + rng.below(drive.writes.len() as u64) as usize)
                        .next_back();
                    drive.step(RaftInput::Durable(WriteDone(last.expect("at least one"))));
                }
                25 | 26 => {
                    let handed_out = drive.handed_out;
                    drive.step(RaftInput::Applied(handed_out));
                }
                27 => drive.step(RaftInput::Propose { entries: vec![Bytes::from_static(b"mine")] }),
                28 => drive.step(RaftInput::Transfer { to: Some(NodeId(rng.below(5))) }),
                29 => {
                    let change = if rng.hits(50) {
                        ConfChange::Remove(NodeId(rng.below(5)))
                    } else {
                        ConfChange::Promote(NodeId(rng.below(5)))
                    };
                    let proposal = ConfProposal { change, request: None };
                    drive.step(RaftInput::ProposeConf { proposal });
                }
                _ => {}
            }
            let role = drive.core.status().role;
            let at = [
                RaftRole::Leader,
                RaftRole::Follower,
                RaftRole::Candidate,
                RaftRole::PreCandidate,
                RaftRole::Learner,
            ];
            drive.roles[at.iter().position(|other| *other == role).expect("all listed")] += 1;
        }
        roles = drive.roles;
        accepted = drive.accepted;
        rejected = drive.rejected;
    }

    (roles, accepted, rejected)
}

#[test]
fn no_message_causes_a_panic() {
    let (roles, accepted, rejected) = send_random_messages(1, 400_000);
    println!("roles {roles:?}, accepted {accepted}, rejected {rejected}");
    assert!(roles.iter().all(|count| *count > 1_000), "{roles:?}");
    assert!(accepted > 50_000 && rejected > 50_000, "{accepted} {rejected}");
}

#[test]
fn invalid_bytes_are_decoded_or_rejected() {
    let mut cluster = RaftCluster::new(3, &voters(&[1, 2, 3]));
    let mut frames = Vec::new();
    for _ in 0..60 {
        for id in cluster.alive() {
            cluster.step(id, RaftInput::Tick);
            cluster.sync(id, usize::MAX);
        }
        frames.extend(cluster.in_flight.iter().map(|envelope| envelope.message.to_bytes()));
        for envelope in std::mem::take(&mut cluster.in_flight) {
            cluster.deliver(envelope);
        }
    }

    assert!(frames.len() > 50);

    let mut rng = SeededRng::new(5);
    for _ in 0..20_000 {
        let mut frame = rng.pick(&frames).to_vec();
        for _ in 0..1 + rng.below(3) {
            let at = rng.below(frame.len() as u64) as usize;
            frame[at] = rng.next() as u8;
        }
        frame.truncate(frame.len() - rng.below(3) as usize);
        let _ = PeerMessage::from_bytes(frame.into());
    }
}
