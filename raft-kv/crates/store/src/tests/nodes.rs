//! Which nodes are accepted, and what remains in the state after a node is removed.

use raft_kv_types::ext::CertifiedNodeExt;

use super::*;

const LIFE: i64 = 1000;

fn issue_of(id: u64, role: Role, root: u8, now: i64, renewal: bool) -> Command {
    let record = certified(NodeId(id), role, format!("n{id}"), RootDigest([root; 32]));
    let node = CertifiedNode { expires: until(now + LIFE), issued: from_seconds(now), ..record };
    Command::Trust(TrustChange::Issue { node: node.into(), renewal, now })
}

fn issue(id: u64, now: i64) -> Command {
    issue_of(id, Role::Client, 1, now, false)
}

fn remove(id: u64, now: i64) -> Command {
    Command::Trust(TrustChange::NodeRemove { id: NodeId(id), now })
}

fn from(id: u64, command: impl Into<Proposal>) -> Proposal {
    from_node(NodeId(id), command)
}

#[track_caller]
fn rejected(result: Result<CommandResponse, Rejection>, part: &str) {
    let rejection = result.expect_err("it is refused");
    assert!(
        matches!(rejection, Rejection::CertificateRejected { .. } | Rejection::NodeRemoved)
            && rejection.to_string().contains(part),
        "{rejection}"
    );
}

/// A removed node is revoked until its certificate expires, and unknown afterwards.
#[test]
fn a_revocation_is_kept_until_the_certificate_ends() {
    let mut bench = Bench::new();
    assert_eq!(bench.standing(2), NodeStanding::Unknown);
    bench.ask(issue(2, 10)).unwrap();
    assert_eq!(bench.standing(2), NodeStanding::Known(Role::Client));
    bench.ask(remove(2, 20)).unwrap();
    for now in [20, 10 + LIFE] {
        bench.trust(TrustChange::RemoveExpired { now }).unwrap();
        assert_eq!(bench.standing(2), NodeStanding::Removed, "at {now}");
        rejected(bench.ask(issue_of(2, Role::Client, 1, now, true)), "was removed");
        rejected(bench.ask(issue(2, now)), "was removed");
    }
    bench.reopen();
    assert_eq!(bench.standing(2), NodeStanding::Removed);
    bench.trust(TrustChange::RemoveExpired { now: 11 + LIFE }).unwrap();
    assert_eq!(bench.standing(2), NodeStanding::Unknown);
    assert!(bench.ask(remove(2, 20)).is_err());
}

/// A removal survives a crash right afterwards.
#[test]
fn a_removal_survives_a_crash_right_after_it() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    bench.ask(remove(2, 20)).unwrap();
    bench.machine.store().crash(0);
    bench.reopen();
    assert_eq!(bench.standing(2), NodeStanding::Removed);
}

/// A command that was received before its node was removed is rejected when it is applied
/// afterwards.
#[test]
fn a_command_of_a_removed_node_is_rejected_when_it_is_applied() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    bench.ask(issue(3, 10)).unwrap();

    let (by, other) = (|key| from(2, put(key, "v")), |key| from(3, put(key, "v")));

    // All in one entry, so the node is already cached when it is removed.
    let all =
        vec![vec![by("a"), other("b"), remove(2, 20).into(), by("c"), other("d")], vec![by("e")]];
    let results: Vec<_> =
        bench.entries(&all).outcomes.into_iter().map(|outcome| outcome.result.is_ok()).collect();
    assert_eq!(results, [true, true, true, false, true, false]);
    assert_eq!(["a", "c", "e"].map(|key| bench.get(key, 0).is_some()), [true, false, false]);

    // The same applies to a removed member, although it has a record of its own.
    bench.ask(from(VOTER.0, put("m", "v"))).unwrap();
    let record = member(NodeId(9), "nine");
    bench.ask(issue_of(9, Role::Manager, 1, 10, false)).unwrap();
    let learners = |learners| ConfState { voters: vec![VOTER], learners };
    bench.configure(ConfChange::AddLearner(record), learners(vec![NodeId(9)]));
    bench.ask(from(9, put("n", "v"))).unwrap();
    bench.configure(ConfChange::Remove(NodeId(9)), learners(vec![]));

    rejected(bench.ask(from(9, put("n", "w"))), "was removed");
    assert_eq!(bench.standing(9), NodeStanding::Removed);

    rejected(bench.ask(from(77, put("k", "v"))), "never joined it");
}

/// Members count the leases of each node, even after a restart.
#[test]
fn a_lease_belongs_to_the_node_that_requested_it() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    let own = bench.run(Command::LeaseGrant { id: 1, ttl: 9 }).leases;
    let other = bench.run(from(2, Command::LeaseGrant { id: 2, ttl: 9 })).leases;
    assert_eq!(other, [LeaseChange::Granted { id: 2, ttl: 9, node: Some(NodeId(2)) }]);
    bench.ask(put_leased("k", 2)).unwrap();
    bench.reopen();
    assert_eq!(bench.view(read::lease_grants).unwrap(), [own, other].concat());
}

#[test]
fn a_command_of_an_excluded_node_is_rejected_after_a_rotation() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    bench.ask(issue(3, 10)).unwrap();
    let (authority, now) = (authority(2), 20);
    let rotate = TrustChange::Rotate { id: 5, authority, deadline: 30, stolen: true, now };
    bench.trust(rotate).unwrap();
    bench.trust(TrustChange::Reissue { id: 5 }).unwrap();
    for (id, role) in [(VOTER.0, Role::Manager), (2, Role::Client)] {
        bench.ask(issue_of(id, role, 2, 21, true)).unwrap();
        let nodes = vec![(NodeId(id), RootDigest([2; 32]))];
        bench.trust(verified(nodes)).unwrap();
    }
    bench.ask(from(3, put("k", "1"))).unwrap();
    bench.trust(TrustChange::Settle { id: 5, tokens: vec![], now: 31 }).unwrap();
    bench.ask(from(2, put("k", "2"))).unwrap();
    rejected(bench.ask(from(3, put("k", "3"))), "was replaced");
}

#[test]
fn a_stored_response_is_not_returned_to_a_removed_node() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    bench.ask_with_key(1, 1, from(2, put("k", "v"))).unwrap();
    bench.ask_with_key(1, 1, from(2, put("k", "v"))).unwrap();
    bench.ask(remove(2, 20)).unwrap();
    rejected(bench.ask_with_key(1, 1, from(2, put("k", "v"))), "was removed");
}

#[test]
fn a_command_of_a_node_is_checked_like_others() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    let as_anyone = |proposal| by_caller(Caller::Anonymous, proposal);
    bench.ask(from(2, as_anyone(put("k", "v")))).unwrap();
    bench.ask(Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::NoSpace))).unwrap();
    assert_eq!(
        bench.ask(from(2, put("k", "v"))),
        Err(Rejection::AlarmActive { kind: AlarmKind::NoSpace })
    );
    let plain = Proposal::from(put("k", "v")).to_bytes().len();
    assert_eq!(from(2, put("k", "v")).to_bytes().len(), plain + 8);
}

#[test]
fn an_origin_has_one_encoding() {
    let fields: [fn(Proposal) -> Proposal; 4] = [
        |proposal| with_key(IdempotencyKey { client: 1, seq: 2 }, proposal),
        |proposal| from(3, proposal),
        |proposal| by_caller(Caller::Anonymous, proposal),
        |proposal| annotated(Annotation::default(), proposal),
    ];
    for bits in 0..16 {
        let chosen = fields.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
        let origin = chosen.fold(Command::Noop.into(), |proposal, (_, add)| add(proposal)).origin;
        assert_eq!(origin.to_bytes()[0], bits);
        assert_eq!(Origin::from_bytes(origin.to_bytes()), Ok(origin));
    }
    for invalid in [&[16][..], &[4, 1]] {
        assert!(Origin::from_bytes(invalid.into()).is_err());
    }
}

/// Renews the certificate of node 2. The keys are numbers.
fn renewed(bench: &mut Bench, key: u8, previous: u8, now: i64) {
    let node = CertifiedNode {
        key: KeyDigest([key; 32]),
        previous_key: Some(KeyDigest([previous; 32])),
        replaced: None,
        expires: until(now + LIFE),
        ..bench.node(2).unwrap()
    };
    bench.trust(TrustChange::Issue { node: node.into(), renewal: true, now }).unwrap();
}

/// Issues the client 2 the key 0 at the time 0, and then one key per second, up to `newest`. The
/// client uses each key at once.
fn client_renewed_to(newest: u8) -> Bench {
    let mut bench = Bench::new();
    bench.ask(issue(2, 0)).unwrap();
    for key in 1..=newest {
        renewed(&mut bench, key, key - 1, key.into());
        let nodes = vec![(NodeId(2), KeyDigest([key; 32]))];
        bench.trust(TrustChange::Confirmed { nodes, now: key.into() }).unwrap();
    }
    bench
}

fn accepted_keys(bench: &Bench, now: i64) -> Vec<u8> {
    let record = bench.node(2).unwrap();
    (0..=u8::MAX)
        .filter(|key| record.accepts_key(&KeyDigest([*key; 32]), from_seconds(now)))
        .collect()
}

#[test]
fn a_client_may_use_its_earlier_certificates_until_they_expire() {
    let mut bench = client_renewed_to(3);
    assert_eq!(accepted_keys(&bench, LIFE), [0, 1, 2, 3]);
    assert_eq!(accepted_keys(&bench, LIFE + 2), [2, 3]);

    // Only the newest key may renew the certificate.
    assert!(!bench.node(2).unwrap().uses_key(&KeyDigest([2; 32])));

    renewed(&mut bench, 4, 3, LIFE + 2);
    assert_eq!(bench.node(2).unwrap().earlier.len(), 2, "expired certificates are forgotten");
}

#[test]
fn a_client_keeps_a_limited_number_of_earlier_certificates() {
    let newest = crate::limits::MAX_EARLIER_CERTIFICATES as u8 + 1;
    assert_eq!(accepted_keys(&client_renewed_to(newest), 100), Vec::from_iter(1..=newest));
}

#[test]
fn only_the_newest_key_revokes_the_earlier_certificates() {
    let mut bench = client_renewed_to(2);
    renewed(&mut bench, 3, 2, 3);
    let revoke =
        |key| TrustChange::RevokeEarlier { id: NodeId(2), key: KeyDigest([key; 32]), now: 4 };

    rejected(bench.trust(revoke(2)), "newest certificate");
    assert_eq!(accepted_keys(&bench, 4), [0, 1, 2, 3]);
    bench.trust(revoke(3)).unwrap();
    assert_eq!(accepted_keys(&bench, 4), [3]);

    // A replay of the last renewal does not revive the previous key.
    renewed(&mut bench, 3, 2, 5);
    assert_eq!(accepted_keys(&bench, 5), [3]);
}

#[test]
fn a_workers_previous_key_is_accepted_until_shortly_after_the_newest_one_was_used() {
    let grace = crate::limits::REPLACED_CERTIFICATE_GRACE.as_secs() as i64;
    let mut bench = Bench::new();
    bench.ask(issue_of(2, Role::Worker, 1, 10, false)).unwrap();
    renewed(&mut bench, 5, 4, 20);
    let accepts = |bench: &Bench, now| {
        let record = bench.node(2).unwrap();
        [3, 4, 5].map(|key| record.accepts_key(&KeyDigest([key; 32]), from_seconds(now)))
    };
    let confirm = |bench: &mut Bench, key, now| {
        let nodes = vec![(NodeId(2), KeyDigest([key; 32])), (NodeId(77), KeyDigest([key; 32]))];
        bench.trust(TrustChange::Confirmed { nodes, now }).unwrap();
    };
    // The response may have been lost, or another key was seen.
    assert_eq!(accepts(&bench, 900), [false, true, true]);
    confirm(&mut bench, 4, 30);
    assert_eq!(accepts(&bench, 900), [false, true, true]);
    // Only the first use counts.
    confirm(&mut bench, 5, 40);
    confirm(&mut bench, 5, 800);
    assert_eq!(accepts(&bench, 40 + grace - 1), [false, true, true]);
    assert_eq!(accepts(&bench, 40 + grace), [false, false, true]);

    // A replay of the renewal neither counts as a retry, nor revives the previous key.
    assert!(!bench.node(2).unwrap().is_repeated_request(&KeyDigest([4; 32]), &KeyDigest([5; 32])));
    renewed(&mut bench, 5, 4, 50);
    assert_eq!(accepts(&bench, 40 + grace), [false, false, true]);
}

/// A member whose clock is a year ahead issues some certificates. Nodes whose certificates are
/// valid must still be known when the clock is right again.
#[test]
fn a_clock_that_is_ahead_removes_no_valid_nodes() {
    const YEAR: i64 = 365 * 24 * 3600;
    let mut bench = Bench::new();
    let expires = 90 * 24 * 3600;
    let record = certified(NodeId(2), Role::Client, "n2", RootDigest([1; 32]));
    let node = CertifiedNode { expires: until(expires), ..record };
    bench.trust(TrustChange::Issue { node: node.into(), renewal: false, now: 10 }).unwrap();
    for id in 10..17 {
        bench.ask(issue(id, YEAR)).unwrap();
    }
    assert_eq!(bench.standing(2), NodeStanding::Known(Role::Client));
    bench.trust(TrustChange::RemoveExpired { now: 20 }).unwrap();
    assert_eq!(bench.standing(2), NodeStanding::Known(Role::Client));
    for day in 0..=100 {
        bench.trust(TrustChange::RemoveExpired { now: day * 24 * 3600 }).unwrap();
    }
    assert_eq!(bench.standing(2), NodeStanding::Unknown, "its certificate has expired");
}

/// A member starts with a clock at 1970 and issues a certificate. Expired nodes are removed as
/// before when the clock is right again.
#[test]
fn a_clock_that_is_behind_keeps_no_expired_nodes() {
    const DAY: i64 = 24 * 3600;
    let mut bench = Bench::new();
    let remove_expired = |now| Command::Trust(TrustChange::RemoveExpired { now });
    for day in 0..=10 {
        bench.ask(remove_expired(day * DAY)).unwrap();
    }
    bench.ask(issue(2, 10 * DAY)).unwrap();
    bench.ask(issue(3, 0)).unwrap();
    for _ in 0..3 {
        bench.ask(remove_expired(12 * DAY)).unwrap();
    }
    assert_eq!(bench.standing(2), NodeStanding::Unknown);
}

#[test]
fn a_node_can_rejoin_only_while_it_is_readmitted() {
    let mut bench = Bench::new();
    bench.ask(issue(2, 10)).unwrap();
    let readmit = |id, until| Command::Trust(TrustChange::Readmit { id: NodeId(id), until });
    assert!(bench.ask(readmit(3, 50)).is_err());
    bench.ask(readmit(2, 50)).unwrap();
    let record = |bench: &Bench| bench.node(2).unwrap();
    assert_eq!(record(&bench).readmit, Some(from_seconds(50)));
    bench.ask(issue_of(2, Role::Client, 1, 20, true)).unwrap();
    assert_eq!(record(&bench).readmit, None, "once");
    bench.ask(remove(2, 30)).unwrap();
    assert!(bench.ask(readmit(2, 50)).is_err());
}
