//! Members on a network that the test controls. Each step checks raft's properties: one leader per
//! term, one entry per index and term, one committed entry per index, and no linearizable read that
//! is older than what was committed when it was requested.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::{
    CommittedEntry, CommittedPayload, ConfState, Entry, Index, NodeId, RaftRole, SnapshotMeta, Term,
};

use super::{LogImage, MemLog};
use crate::limits::ELECTION_TICKS;
use crate::raft::memory_log::{MemWrite, WriteDone};
use crate::raft::{
    MessageRejection, PeerMessage, RaftCore, RaftInput, RaftOptions, RaftOutput, ReadContext,
};

/// A member with its disk and its state machine.
pub(super) struct ClusterMember {
    pub(super) core: Option<RaftCore<MemLog>>,
    pub(super) disk: LogImage,
    pub(super) writes: VecDeque<MemWrite>,
    pub(super) handed_out: Index,
    pub(super) applied: Index,
    seed: u64,
}

/// A message that is being delivered.
#[derive(Clone, Debug)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: PeerMessage,
}

#[derive(Default)]
pub(super) struct RaftCluster {
    pub(super) members: BTreeMap<NodeId, ClusterMember>,
    pub(super) in_flight: Vec<Envelope>,
    /// The first committed entry that a member handed out at each index.
    pub(super) chosen: BTreeMap<Index, CommittedEntry>,
    /// The configuration from each index on.
    confs: BTreeMap<Index, (Term, ConfState)>,
    leaders: BTreeMap<Term, NodeId>,
    written: BTreeMap<(Index, Term), Entry>,
    floors: BTreeMap<ReadContext, Index>,
    pub(super) reads: Vec<(ReadContext, Index)>,
    pub(super) rejected_reads: Vec<ReadContext>,
    pub(super) rejected: usize,
    pub(super) rejected_conf_change: usize,
    pub(super) installs: usize,
    pub(super) invalid_messages: BTreeMap<MessageRejection, usize>,
    pub(super) wanted: BTreeSet<NodeId>,
    /// Members that asked whether their leader's process has exited.
    pub(super) leader_checks: BTreeSet<NodeId>,
    /// A transcript of all events, one line each.
    pub(super) transcript: Vec<String>,
    counter: u64,
    seed: u64,
}

impl RaftCluster {
    /// The members of `conf`, all with an empty log that begins after index 1.
    pub(super) fn new(seed: u64, conf: &ConfState) -> Self {
        let mut new = Self { seed, ..Default::default() };
        new.confs.insert(1, (1, conf.clone()));
        let boundary = SnapshotMeta { index: 1, term: 1, conf: conf.clone() };
        let mut ids: Vec<_> = conf.voters.clone();
        ids.extend(&conf.learners);
        for id in ids {
            let mut disk = LogImage { boundary: boundary.clone(), ..LogImage::default() };
            disk.hard.term = 1;
            disk.hard.commit = 1;
            new.add(id, disk);
        }
        new
    }

    /// Adds a member that waits for its first snapshot.
    pub(super) fn add_blank(&mut self, id: NodeId) {
        self.add(id, LogImage::default());
    }

    fn add(&mut self, id: NodeId, disk: LogImage) {
        if self.members.contains_key(&id) {
            return;
        }
        let at = disk.boundary.index;
        let seed = self.seed ^ id.0;
        let writes = VecDeque::new();
        self.members.insert(
            id,
            ClusterMember { core: None, disk, writes, handed_out: at, applied: at, seed },
        );
        self.start(id);
    }

    /// The configuration at `index`, with its term.
    pub(super) fn meta(&self, index: Index) -> SnapshotMeta {
        let (_, (_, conf)) = self.confs.range(..=index).next_back().expect("the first is at 1");
        let term = self.chosen.get(&index).map_or(1, |entry| entry.term);
        SnapshotMeta { index, term, conf: conf.clone() }
    }

    /// Starts a member from its disk and its applied state.
    pub(super) fn start(&mut self, id: NodeId) {
        let (applied, meta) = {
            let member = &self.members[&id];
            let blank = member.applied == 0;
            let meta = if blank { SnapshotMeta::default() } else { self.meta(member.applied) };
            (member.applied, meta)
        };

        let member = self.members.get_mut(&id).expect("known");
        // A crash came after the installation of a snapshot and before the log's record of it.
        if applied > 0 && member.disk.term(applied) != Some(meta.term) {
            let hard = member.disk.hard;
            member.disk = LogImage { hard, boundary: meta.clone(), entries: Vec::new() };
        }

        let log = MemLog::new(member.disk.clone());
        let options = RaftOptions {
            id,
            seed: member.seed,
            election_ticks: ELECTION_TICKS,
            applied,
            conf: meta.conf,
        };
        member.handed_out = applied;
        member.seed += 1;
        member.core = Some(RaftCore::new(options, log).expect("disk and state agree"));
        self.transcript.push(format!("{} starts at {applied}", id.0));
    }

    /// Crashes a member. What was not synced is lost, and the applied state falls back to
    /// `applied`.
    pub(super) fn crash(&mut self, id: NodeId, applied: Index) {
        let member = self.members.get_mut(&id).expect("known");
        member.core = None;
        member.writes.clear();
        let least = member.disk.boundary.index;
        member.applied = applied.clamp(least.min(member.applied), member.applied);
        self.transcript.push(format!("{} crashes", id.0));
    }

    pub(super) fn alive(&self) -> Vec<NodeId> {
        self.members.iter().filter(|(_, member)| member.core.is_some()).map(|(id, _)| *id).collect()
    }

    pub(super) fn core(&self, id: NodeId) -> &RaftCore<MemLog> {
        self.members[&id].core.as_ref().expect("alive")
    }

    /// The leader with the highest term among the running members.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let leads = |id: &NodeId| self.core(*id).status().role == RaftRole::Leader;
        self.alive().into_iter().filter(leads).max_by_key(|id| self.core(*id).status().term)
    }

    /// Passes one input to a member, handles its output, and checks all properties.
    pub(super) fn step(&mut self, id: NodeId, input: RaftInput<WriteDone>) {
        let Some(core) = self.members.get_mut(&id).and_then(|member| member.core.as_mut()) else {
            return;
        };
        let out = core.step(input).expect("the log can be read");
        self.take(id, out);
    }

    fn take(&mut self, id: NodeId, out: RaftOutput<MemWrite>) {
        for (to, message) in out.messages {
            let decoded =
                PeerMessage::from_bytes(message.to_bytes()).expect("its own form is read");
            assert_eq!(decoded, message);
            assert!(message.to_bytes().len() <= crate::limits::MAX_FRAME_BYTES);
            self.in_flight.push(Envelope { from: id, to, message });
        }

        for (sender, rejected) in out.invalid_messages {
            assert!(
                !rejected.is_fault(),
                "{id} rejected a message from the correct member {sender}: {rejected}"
            );
            *self.invalid_messages.entry(rejected).or_default() += 1;
        }

        for write in &out.writes {
            for entry in write.entries() {
                let known = self.written.entry((entry.index, entry.term)).or_insert(entry.clone());
                assert_eq!(known, entry, "two entries at one index of one term");
            }
        }

        if let Some(meta) = &out.install {
            let member = self.members.get_mut(&id).expect("known");
            assert!(meta.index >= member.handed_out);
            member.handed_out = meta.index;
            member.applied = meta.index;
            self.installs += 1;
            self.transcript.push(format!("{} installs {}", id.0, meta.index));
            assert_eq!(*meta, self.meta(meta.index));
        }

        for entry in out.committed {
            self.commit(id, entry);
        }
        let member = self.members.get_mut(&id).expect("known");
        member.writes.extend(out.writes);

        if let Some(now) = out.leadership {
            if now.role == RaftRole::Leader {
                let first = *self.leaders.entry(now.term).or_insert(id);
                assert_eq!(first, id, "two leaders in term {}", now.term);
            }
            let leader = now.leader.map_or("none".into(), |id| id.0.to_string());
            let ready = if now.ready { ", ready" } else { "" };
            self.transcript
                .push(format!("{} {:?} term {} of {leader}{ready}", id.0, now.role, now.term));
        }

        for (context, index) in out.reads {
            let floor = self.floors[&context];
            assert!(index >= floor, "a read at {index} missed what was committed at {floor}");
            self.reads.push((context, index));
            self.transcript.push(format!("{} read at {index}", id.0));
        }
        for context in out.rejected_reads {
            self.rejected_reads.push(context);
            self.transcript.push(format!("{} rejects a read", id.0));
        }

        self.rejected += out.rejected.len();
        if let Some(rejected) = out.rejected_conf_change {
            self.rejected_conf_change += 1;
            self.transcript.push(format!("{} rejects: {}", id.0, rejected.reason));
        }
        if out.silent_leader.is_some() {
            self.leader_checks.insert(id);
        }
        if !out.want_snapshot.is_empty() {
            self.wanted.insert(id);
        }

        if out.install.is_some() {
            let applied = self.members[&id].applied;
            self.step(id, RaftInput::Applied(applied));
        }
    }

    fn commit(&mut self, id: NodeId, entry: CommittedEntry) {
        let member = self.members.get_mut(&id).expect("known");
        assert_eq!(entry.index, member.handed_out + 1, "handed out in order, once");
        member.handed_out = entry.index;

        match &entry.payload {
            CommittedPayload::Config { after, change, .. } => {
                self.confs.insert(entry.index, (entry.term, after.clone()));
                self.transcript.push(format!(
                    "{} commits {}: {}",
                    id.0,
                    entry.index,
                    short(change)
                ));
            }
            CommittedPayload::Proposals(data) => self.transcript.push(format!(
                "{} commits {}: {:?}",
                id.0,
                entry.index,
                String::from_utf8_lossy(data)
            )),
        }

        let first = self.chosen.entry(entry.index).or_insert(entry.clone());
        assert_eq!(*first, entry, "two committed entries at one index");
    }

    /// Completes the first `count` writes of a member with one sync.
    pub(super) fn sync(&mut self, id: NodeId, count: usize) {
        let member = self.members.get_mut(&id).expect("known");
        let mut last = None;
        for write in member.writes.drain(..count.min(member.writes.len())) {
            member.disk.apply(&write);
            last = Some(WriteDone(write.number));
        }
        if let Some(done) = last {
            self.step(id, RaftInput::Durable(done));
        }
    }

    /// The state machine of a member applies up to `index`.
    pub(super) fn apply(&mut self, id: NodeId, index: Index) {
        let member = self.members.get_mut(&id).expect("known");
        if member.core.is_some() && index > member.applied && index <= member.handed_out {
            member.applied = index;
            self.step(id, RaftInput::Applied(index));
        }
    }

    /// Requests a linearizable read at a member.
    pub(super) fn read(&mut self, id: NodeId) {
        self.counter += 1;
        let context = ReadContext { node: id, boot: 1, counter: self.counter };
        let floor = self.chosen.keys().next_back().copied().unwrap_or(1);
        self.floors.insert(context, floor);
        self.step(id, RaftInput::Read { context });
    }

    pub(super) fn propose(&mut self, id: NodeId, text: &str) {
        let entries = vec![Bytes::copy_from_slice(text.as_bytes())];
        self.step(id, RaftInput::Propose { entries });
    }

    /// Delivers one message. The sender of a snapshot is notified of its arrival.
    pub(super) fn deliver(&mut self, envelope: Envelope) {
        let Envelope { from, to, message } = envelope;
        let snapshot = message.is_snapshot();
        let ok = self.members.get(&to).is_some_and(|member| member.core.is_some());
        self.step(to, RaftInput::Messages(vec![(from, message)]));
        if snapshot {
            self.step(from, RaftInput::SnapshotSent { to, ok });
        }
    }

    /// Makes the requested snapshots, from the applied state.
    pub(super) fn checkpoint(&mut self) {
        for id in std::mem::take(&mut self.wanted) {
            let applied = self.members[&id].applied;
            if applied > 0 {
                let meta = self.meta(applied);
                self.step(id, RaftInput::SnapshotMade(meta));
            }
        }
    }

    /// Syncs, applies and delivers until nothing is left to do. Messages for which `lost` returns
    /// true are dropped.
    pub(super) fn settle(&mut self, lost: &dyn Fn(&Envelope) -> bool) {
        loop {
            for id in self.alive() {
                self.sync(id, usize::MAX);
                let handed_out = self.members[&id].handed_out;
                self.apply(id, handed_out);
            }

            self.checkpoint();
            let in_flight = std::mem::take(&mut self.in_flight);
            if in_flight.is_empty() && self.members.values().all(|member| member.writes.is_empty())
            {
                return;
            }

            for envelope in in_flight {
                if !lost(&envelope) {
                    self.deliver(envelope);
                } else if envelope.message.is_snapshot() {
                    let to = envelope.to;
                    self.step(envelope.from, RaftInput::SnapshotSent { to, ok: false });
                }
            }
        }
    }

    /// Ticks all members and settles, `count` times.
    pub(super) fn ticks(&mut self, count: usize, lost: &dyn Fn(&Envelope) -> bool) {
        for _ in 0..count {
            for id in self.alive() {
                self.step(id, RaftInput::Tick);
            }
            self.settle(lost);
        }
    }
}

fn short(change: &raft_kv_types::ConfChange) -> String {
    use raft_kv_types::ConfChange::*;
    match change {
        AddLearner(record) => format!("add learner {}", record.id.0),
        Promote(id) => format!("promote {}", id.0),
        Remove(id) => format!("remove {}", id.0),
        AddAs(..) => format!("{change:?}"),
    }
}
