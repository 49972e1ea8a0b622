//! Two members and a witness, which is member 3. There is a test for each clause of the rule in
//! docs/src/internals/witness.md.

use raft_kv_types::codec::Wire;

use super::*;

const WITNESS: NodeId = NodeId(3);

/// The cluster, its leader and the other member with data.
pub(super) fn with_witness() -> (TestCluster, NodeId, NodeId) {
    let mut cluster = TestCluster::with_standbys(2, &[MemberKind::Witness]);
    cluster.until(|cluster| cluster.members[&WITNESS].engine.applied.conf.voters.len() == 3);
    cluster.run_for(Duration::from_secs(1));
    let leader = cluster.leader().unwrap();
    (cluster, leader, NodeId(3 - leader.0))
}

impl TestCluster {
    /// Writes a key at a member, and waits for the response. Returns how long that took.
    fn commit(&mut self, at: NodeId) -> Duration {
        let (began, ticket) = (self.now, self.request(at, vec![put("k", 1000)])[0]);
        self.deliver_now();
        self.wait_for(at, ticket).unwrap();
        self.now - began
    }

    /// Whether there is a leader after some election timeouts.
    fn elects(&mut self) -> bool {
        self.run_for(Duration::from_secs(6));
        self.leader().is_some()
    }
}

#[test]
fn any_one_of_the_three_can_fail() {
    for lost in 0..3 {
        let (mut cluster, leader, follower) = with_witness();
        assert_eq!(cluster.commit(leader), Duration::ZERO);
        cluster.members.remove(&[leader, follower, WITNESS][lost]);
        cluster.until(|cluster| cluster.leader().is_some());
        let leader = cluster.leader().unwrap();
        // Only the first write waits for a follower that is gone.
        let (took, longest) = (cluster.commit(leader), limits::WITNESS_WAIT + limits::TICK);
        assert!(took.is_zero() || (lost == 1 && took < longest), "{took:?} without member {lost}");
        for _ in 0..10 {
            assert_eq!(cluster.commit(leader), Duration::ZERO);
            cluster.tick();
        }
        assert_eq!(cluster.revision(leader), 13);
    }
}

fn witness_gets_no_values() -> bool {
    let (mut cluster, leader, _) = with_witness();
    let mut bytes = 0;
    for _ in 0..50 {
        cluster.commit(leader);
    }
    cluster.now += limits::TICK;
    cluster.process(leader, vec![EngineInput::Tick]);
    cluster.deliver_if(|to, frame| {
        bytes += if to == WITNESS { frame.to_bytes().len() } else { 0 };
        true
    });
    let last = |id| cluster.members[&id].engine.last_index();
    assert_eq!(last(WITNESS), last(leader));
    bytes < 500 && cluster.revision(WITNESS) == 1
}

fn witness_never_leads() -> bool {
    let (mut cluster, leader, follower) = with_witness();
    let ticket = cluster.request(leader, vec![NodeRequest::Transfer { to: Some(WITNESS) }])[0];
    assert!(matches!(cluster.response(leader, ticket), Some(Err(Error::Rejected(_)))));
    // Only the witness has a log that is new enough to win.
    let behind = cluster.members.remove(&follower).unwrap();
    cluster.commit(leader);
    cluster.members.remove(&leader);
    cluster.members.insert(follower, behind);
    cluster.elects();
    cluster.leader() != Some(WITNESS)
}

fn member_without_the_newest_writes_waits() -> bool {
    let (mut cluster, leader, follower) = with_witness();
    let behind = cluster.members.remove(&follower).unwrap();
    cluster.commit(leader);
    let newest = cluster.members.remove(&leader).unwrap();
    cluster.members.insert(follower, behind);
    if cluster.elects() {
        return false;
    }
    cluster.members.insert(leader, newest);
    cluster.elects() && cluster.revision(follower) == 2
}

/// The leader fails after an entry was lost on the way to the follower, which had been gone before.
fn follower_in_sync_takes_over() -> bool {
    let (mut cluster, leader, follower) = with_witness();
    let away = cluster.members.remove(&follower).unwrap();
    cluster.commit(leader);
    cluster.members.insert(follower, away);
    cluster.run_for(Duration::from_secs(1));
    cluster.request(leader, vec![put("k", 10)]);
    cluster.tick_without(follower);
    cluster.members.remove(&leader);
    cluster.elects()
}

/// The leader crashes before an entry is on its disk, while the follower is gone.
fn leader_returns_after_a_crash() -> bool {
    let (mut cluster, leader, follower) = with_witness();
    cluster.members.remove(&follower);
    cluster.commit(leader);
    let member = cluster.members.get_mut(&leader).unwrap();
    let disk = member.engine.core.log().image.clone();
    let request = LocalRequest { ticket: 999, deadline: Duration::MAX, request: put("k", 10) };
    let sent = member
        .engine
        .process(cluster.now, vec![EngineInput::Requests(vec![request])])
        .unwrap()
        .frames;
    member.restart_with(disk);
    cluster.frames.extend(sent.into_iter().map(|(to, frame)| (leader, to, frame)));
    cluster.deliver_now();
    cluster.elects()
}

/// The leader fails while it removes the follower, which is then elected.
fn removed_member_takes_no_entries_along() -> bool {
    let (mut cluster, leader, follower) = with_witness();
    let request = LocalRequest {
        ticket: 999,
        deadline: Duration::MAX,
        request: NodeRequest::Conf(ConfChange::Remove(follower)),
    };
    cluster.process(leader, vec![EngineInput::Requests(vec![request])]);
    cluster.deliver_if(|to, _| to == follower);
    let away = cluster.members.remove(&leader).unwrap();
    cluster.elects();
    // A member stops as soon as it has applied its removal.
    if cluster.members[&follower].engine.applied.conf.voters.len() == 2 {
        cluster.members.remove(&follower);
    }
    cluster.members.insert(leader, away);
    cluster.run_for(Duration::from_secs(1));
    cluster.elects() && cluster.leader() == Some(leader)
}

fn last_member_with_data_stays() -> bool {
    let (mut cluster, leader, follower) = with_witness();
    let mut remove = |id| {
        let ticket = cluster.request(leader, vec![NodeRequest::Conf(ConfChange::Remove(id))])[0];
        cluster.wait_for(leader, ticket)
    };
    remove(follower).unwrap();
    matches!(remove(leader), Err(Error::Rejected(Rejection::MemberRequired { .. })))
}

#[test]
fn each_clause_of_the_rule_holds() {
    assert!(witness_gets_no_values());
    assert!(witness_never_leads());
    assert!(member_without_the_newest_writes_waits());
    assert!(follower_in_sync_takes_over());
    assert!(leader_returns_after_a_crash());
    assert!(last_member_with_data_stays());
    assert!(removed_member_takes_no_entries_along());
}

/// A change of a key, of another member, or of trust.
fn frames_of_an_attacker() -> Vec<crate::wire::PeerFrame> {
    use raft_kv_types::{ConfProposal, MemberRecord, PutRequest, TrustChange};

    let forward =
        |command: Command| PeerFrame::Forward { term: 1, proposals: vec![command.into()] };
    vec![
        forward(Command::Put(PutRequest::default())),
        forward(Command::MemberUpdate(MemberRecord { id: NodeId(1), ..MemberRecord::default() })),
        forward(Command::Trust(TrustChange::TokenRevoke { id: "cluster".into() })),
        PeerFrame::ForwardConf {
            term: 1,
            proposal: ConfProposal { change: ConfChange::Remove(NodeId(1)), request: None },
        },
        PeerFrame::Transfer { to: None },
        PeerFrame::Raft(raft_kv_consensus::raft::PeerMessage::snapshot(
            NodeId(3),
            NodeId(1),
            9,
            &Default::default(),
        )),
    ]
}

#[test]
fn a_witness_can_neither_lead_nor_propose() {
    assert!(!frames_of_an_attacker().iter().any(|frame| frame.may_come_from_witness(WITNESS)));
}

#[test]
fn a_witness_cannot_declare_a_directory_stale() {
    let (mut cluster, leader, _) = with_witness();
    let engine = &mut cluster.members.get_mut(&leader).unwrap().engine;
    let verdict = (
        engine.directory_check.incarnation(),
        Some(raft_kv_types::StaleDirectory::Incarnation { newest: 999 }),
        false,
    );
    engine.handle_incarnation_reply(cluster.now, WITNESS, verdict, &mut EngineOutput::default());
    assert!(!engine.directory_check.is_passive());
}
