//! Read replicas, their feeders, and spares.

use raft_kv_consensus::raft::RelayOrder;
use raft_kv_types::MemberRole;

use super::*;

pub(super) const SPARE: MemberKind = MemberKind::Spare { replace_after: limits::MIN_REPLACE_AFTER };
const REPLICAS: [NodeId; 3] = [NodeId(4), NodeId(5), NodeId(6)];

impl TestCluster {
    pub(super) fn roles(&self) -> Vec<MemberRole> {
        self.members[&self.leader().unwrap()].replica.members().iter().map(|member| member.role).collect()
    }

    /// Writes a key at the leader. Returns the receivers of its entry, with the kind of frame.
    fn write(&mut self, mut arrives: impl FnMut(&PeerFrame) -> bool) -> Vec<(u64, &'static str)> {
        let mut received = Vec::new();
        self.request(self.leader().unwrap(), vec![put("k", 10)]);
        self.deliver_if(|to, frame| {
            match frame {
                PeerFrame::Raft(append) if append.entry_count() > 0 => received.push((to.0, "direct")),
                PeerFrame::Relayed(append) if append.entry_count() > 0 => received.push((to.0, "relayed")),
                _ => {}
            }
            arrives(frame)
        });
        received.retain(|(to, _)| *to > 3);
        received.sort_unstable();
        received
    }
}

fn with_replicas() -> TestCluster {
    let mut cluster = TestCluster::with_standbys(3, &[MemberKind::Replica; 3]);
    cluster.run_for(Duration::from_secs(1));
    cluster
}

#[test]
fn a_replica_feeds_the_others_of_its_zone() {
    let mut cluster = with_replicas();
    assert_eq!(cluster.write(|_| true), [(4, "direct"), (5, "relayed"), (6, "relayed")]);
    let labels = [("zone".to_owned(), "far".to_owned())].into();
    cluster.request(NodeId(6), vec![Command::MemberLabels { id: NodeId(6), labels }.into()]);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.write(|_| true), [(4, "direct"), (5, "relayed"), (6, "direct")]);
    cluster.deliver();
    assert_eq!(REPLICAS.map(|id| cluster.revision(id)), [3; 3]);
}

#[test]
fn the_leader_feeds_replicas_whose_feeder_does_not_reach_them() {
    let mut cluster = with_replicas();
    let arrives = |frame: &PeerFrame| !matches!(frame, PeerFrame::Relayed(_));
    cluster.write(arrives);
    assert_eq!(cluster.revision(NodeId(5)), 1);
    for _ in 0..20 {
        cluster.tick_without_delivery();
        cluster.deliver_if(|_, frame| arrives(frame));
    }
    assert_eq!(REPLICAS.map(|id| cluster.revision(id)), [2; 3]);
}

#[test]
fn a_replica_is_never_promoted() {
    let mut cluster = with_replicas();
    let leader = cluster.leader().unwrap();
    let (spare, voter) = (NodeId(4), cluster.follower());
    for change in [ConfChange::Promote(spare), ConfChange::Replace { spare, voter }, ConfChange::LeaveJoint] {
        let ticket = cluster.request(leader, vec![NodeRequest::Conf(change)])[0];
        assert!(matches!(cluster.response(leader, ticket), Some(Err(Error::Rejected(_)))));
    }
    cluster.members.remove(&voter);
    cluster.run_for(3 * limits::MIN_REPLACE_AFTER);
    assert_eq!(cluster.roles()[3..], [MemberRole::Replica; 3]);
}

/// The leader's append of a new entry for a follower, which is not delivered.
fn withheld_append(cluster: &mut TestCluster, to: NodeId) -> PeerMessage {
    cluster.request(cluster.leader().unwrap(), vec![put("k", 10)]);
    let mut frames = std::mem::take(&mut cluster.frames).into_iter();
    let append = frames.find_map(|(_, receiver, frame)| match frame {
        PeerFrame::Raft(append) if receiver == to && append.entry_count() > 0 => Some(append),
        _ => None,
    });
    append.unwrap()
}

fn voter_ignores_relayed_append() -> bool {
    let mut cluster = with_replicas();
    let voter = cluster.follower();
    let (append, before) =
        (withheld_append(&mut cluster, voter), cluster.members[&voter].replica.last_index());
    cluster.process(voter, vec![ReplicaInput::Frames(vec![(NodeId(4), PeerFrame::Relayed(append))])]);
    cluster.members[&voter].replica.last_index() == before
}

/// The feeder has an entry of the previous leader at the position that the new one names.
fn feeder_keeps_other_entries() -> bool {
    let mut cluster = with_replicas();
    let (old, feeder) = (cluster.leader().unwrap(), NodeId(4));
    let append = withheld_append(&mut cluster, feeder);
    cluster.process(feeder, vec![ReplicaInput::Frames(vec![(old, PeerFrame::Raft(append))])]);
    cluster.members.remove(&old);
    let member = cluster.members.remove(&feeder).unwrap();
    let mut order = None;
    while order.is_none() {
        cluster.tick_without_delivery();
        cluster.deliver_if(|to, frame| {
            if let PeerFrame::Raft(append) = frame
                && (to, append.entry_count()) == (NodeId(5), 1)
            {
                order = RelayOrder::of(append);
            }
            true
        });
    }
    let order = order.unwrap();
    assert_eq!(order.last_index(), member.replica.last_index());
    cluster.members.insert(feeder, member);
    cluster.process(
        feeder,
        vec![ReplicaInput::Frames(vec![(order.leader(), PeerFrame::Relay(Box::new(order)))])],
    );
    cluster.frames.iter().all(|(.., frame)| !matches!(frame, PeerFrame::Relayed(_)))
}

#[test]
fn only_the_leaders_entries_are_relayed_and_only_to_replicas() {
    assert!(voter_ignores_relayed_append() && feeder_keeps_other_entries());
}

#[test]
fn mutations_are_detected() {
    use crate::mutation::with;
    assert!(!with(Some(mutation::VoterAcceptsRelayed), voter_ignores_relayed_append));
    assert!(!with(Some(mutation::RelayOtherEntries), feeder_keeps_other_entries));
    assert!(!with(Some(mutation::PromoteBeforeDemote), writes_go_on_if_the_spare_fails_too));
    assert!(with(Some(mutation::PromoteReplica), with_replicas).roles()[3..].contains(&MemberRole::Voter));
}

#[test]
fn a_spare_replaces_a_voter_which_returns_as_a_spare() {
    let mut cluster = TestCluster::with_standbys(3, &[SPARE]);
    let gone = cluster.follower();
    let member = cluster.members.remove(&gone).unwrap();
    cluster.run_for(limits::MIN_REPLACE_AFTER - 2 * limits::TICK);
    assert_eq!(cluster.roles()[3], MemberRole::Spare);
    cluster.until(|cluster| cluster.roles()[3] == MemberRole::Voter);
    // All four vote in the joint configuration. The next leader ends it.
    assert_eq!(cluster.roles(), [MemberRole::Voter; 4]);
    let leader = cluster.leader().unwrap();
    cluster.members.get_mut(&leader).unwrap().restart();
    cluster.until(|cluster| cluster.leader().is_some() && cluster.roles().contains(&MemberRole::Spare));
    cluster.members.insert(gone, member);
    cluster.run_for(3 * limits::MIN_REPLACE_AFTER);
    let voters: Vec<_> = (1..=4).map(NodeId).filter(|id| *id != gone).collect();
    assert!(cluster.members.values().all(|member| member.replica.status().conf.voters == voters));
}

/// The spare fails just before it replaces a voter, so that the leader does not notice.
fn writes_go_on_if_the_spare_fails_too() -> bool {
    let mut cluster = TestCluster::with_standbys(3, &[SPARE]);
    let (leader, gone) = (cluster.leader().unwrap(), cluster.follower());
    cluster.members.remove(&gone);
    cluster.run_for(limits::MIN_REPLACE_AFTER - 2 * limits::TICK);
    let last_index = |cluster: &TestCluster| cluster.members[&leader].replica.core.last_index();
    let before = last_index(&cluster);
    while last_index(&cluster) == before {
        cluster.deliver();
        cluster.tick_without_delivery();
    }
    cluster.members.remove(&NodeId(4));
    cluster.until(|cluster| cluster.roles()[3] == MemberRole::Voter);
    cluster.run_for(limits::MIN_REPLACE_AFTER);
    let before = cluster.revision(leader);
    cluster.request(leader, vec![put("k", 10)]);
    cluster.deliver();
    cluster.revision(leader) > before
}

#[test]
fn a_replacement_does_not_depend_on_the_spare() {
    assert!(writes_go_on_if_the_spare_fails_too());
}
