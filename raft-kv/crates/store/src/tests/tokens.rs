//! Join tokens: role, expiry, number of uses and secret, and readmission of nodes.

use proptest::prelude::*;

use super::*;

const LIFE: i64 = 1000;

fn create(id: &str, role: Role, expires: i64, uses: Option<u64>, now: i64) -> Command {
    let token =
        TokenRecord { expires: until(expires), uses, created: from_seconds(now), ..token(role) };
    Command::Trust(TrustChange::TokenCreate { id: id.into(), token, now })
}

fn issue_under(root: u8, id: u64, role: Role, token: &str, now: i64, renewal: bool) -> Command {
    let record = certified(NodeId(id), role, format!("n{id}"), RootDigest([root; 32]));
    let node = CertifiedNode {
        expires: until(now + LIFE),
        issued: from_seconds(now),
        token: token.into(),
        ..record
    };
    Command::Trust(TrustChange::Issue { node: node.into(), renewal, now })
}

fn enroll(id: u64, role: Role, token: &str, now: i64) -> Command {
    issue_under(1, id, role, token, now, false)
}

fn stored(bench: &Bench, id: &str) -> Option<TokenRecord> {
    bench.view(|view| read::token(view, id)).unwrap()
}

/// Applies a command. `expect` is a part of the expected error, if any.
#[track_caller]
fn check(bench: &mut Bench, command: Command, expect: Result<(), &str>) {
    match (bench.ask(command), expect) {
        (Ok(_), Ok(())) => {}
        (Err(rejection), Err(part)) => assert!(rejection.to_string().contains(part), "{rejection}"),
        (got, expect) => panic!("{got:?}, not {expect:?}"),
    }
}

/// Each use is counted, and none is accepted after the last one.
#[test]
fn the_uses_of_a_token_are_limited() {
    let mut bench = Bench::new();
    check(&mut bench, create("t", Role::Worker, 100, Some(2), 1), Ok(()));
    // A rejected request does not use the token.
    check(&mut bench, enroll(2, Role::Client, "t", 2), Err("for another role"));
    check(&mut bench, enroll(2, Role::Worker, "t", 2), Ok(()));
    check(&mut bench, enroll(2, Role::Worker, "t", 2), Err("another node has this ID"));
    check(&mut bench, enroll(3, Role::Worker, "t", 3), Ok(()));
    bench.reopen();
    check(&mut bench, enroll(4, Role::Worker, "t", 4), Err("no uses left"));
    assert_eq!(bench.node(4), None);
    assert_eq!(stored(&bench, "t").unwrap().uses, Some(0));
    // A renewal needs no use, a readmission needs one.
    check(&mut bench, issue_under(1, 2, Role::Worker, "", 5, true), Ok(()));
    check(&mut bench, issue_under(1, 2, Role::Worker, "t", 5, true), Err("no uses left"));
}

#[test]
fn a_restore_treats_a_token_that_was_used_up_as_revoked() {
    let [mut then, mut later] = [Bench::new(), Bench::new()];
    for bench in [&mut then, &mut later] {
        check(bench, create("t", Role::Worker, 100, Some(1), 1), Ok(()));
    }
    check(&mut later, enroll(2, Role::Worker, "t", 2), Ok(()));
    let revocations =
        then.view(|then| later.view(|later| crate::archive::later_revocations(then, later, true)));
    assert_eq!(
        Vec::from_iter(revocations.unwrap().into_iter().map(|revocation| revocation.what)),
        ["join token \"t\" was used up"]
    );
}

/// Only the secret changes.
#[test]
fn a_rotated_token_has_another_secret() {
    let mut bench = Bench::new();
    check(&mut bench, create("t", Role::Worker, 100, Some(2), 1), Ok(()));
    let before = stored(&bench, "t").unwrap();
    let secret = SealedSecret(bytes("another"));
    let rotate = |id: &str| {
        Command::Trust(TrustChange::TokenRotate { id: id.into(), secret: secret.clone(), now: 9 })
    };
    check(&mut bench, rotate("t"), Ok(()));
    let expect = TokenRecord { secret: secret.clone(), created: from_seconds(9), ..before };
    assert_eq!(stored(&bench, "t"), Some(expect));
    check(&mut bench, rotate("none"), Err("there is no token"));
}

/// Replaces the root at the time 31. The token with this ID gets another secret.
fn rotate_root(bench: &mut Bench, stolen: bool, token: &str) {
    let (authority, now) = (authority(2), 20);
    let rotate = TrustChange::Rotate { id: 5, authority, deadline: 30, stolen, now };
    check(bench, Command::Trust(rotate), Ok(()));
    check(bench, Command::Trust(TrustChange::Reissue { id: 5 }), Ok(()));
    check(bench, issue_under(2, VOTER.0, Role::Manager, "", 21, true), Ok(()));
    let nodes = vec![(VOTER, RootDigest([2; 32]))];
    check(bench, Command::Trust(verified(nodes)), Ok(()));
    let tokens = vec![(token.into(), SealedSecret(bytes("another")))];
    check(bench, Command::Trust(TrustChange::Settle { id: 5, tokens, now: 31 }), Ok(()));
}

/// A node that was excluded by a CA rotation, because the key of its root was stolen, can return
/// only if an operator readmits it.
#[test]
fn an_excluded_node_must_be_readmitted() {
    let mut bench = Bench::new();
    check(&mut bench, create("t", Role::Worker, i64::MAX, None, 1), Ok(()));
    check(&mut bench, enroll(2, Role::Worker, "t", 2), Ok(()));
    rotate_root(&mut bench, true, "t");

    let back = |now| issue_under(2, 2, Role::Worker, "t", now, true);
    check(&mut bench, back(32), Err("raft-kv node readmit 0000000000000002"));
    check(&mut bench, Command::Trust(TrustChange::Readmit { id: NodeId(2), until: 50 }), Ok(()));
    check(&mut bench, back(50), Err("without this node"));
    check(&mut bench, back(49), Ok(()));
    // After the readmission, a join token is sufficient again.
    check(&mut bench, back(60), Ok(()));
    assert_eq!(bench.node(2).unwrap().issuer, RootDigest([2; 32]));
}

#[test]
fn a_restore_does_not_keep_a_later_readmission() {
    let mut bench = Bench::new();
    check(&mut bench, create("t", Role::Worker, i64::MAX, None, 1), Ok(()));
    check(&mut bench, enroll(2, Role::Worker, "t", 2), Ok(()));
    rotate_root(&mut bench, true, "t");
    let then = bench.machine.store().snapshot();

    bench.trust(TrustChange::Readmit { id: NodeId(2), until: 50 }).unwrap();
    let (issuer, key) = (RootDigest([2; 32]), KeyDigest([5; 32]));
    let node = CertifiedNode { issuer, key, ..bench.node(2).unwrap() };
    bench.trust(TrustChange::Issue { node: node.into(), renewal: true, now: 49 }).unwrap();
    let revocations =
        then.view(|then| bench.view(|later| crate::archive::later_revocations(then, later, true)));
    assert!(revocations.unwrap().is_empty());
}

#[test]
fn only_a_stolen_root_key_ends_the_cluster_token() {
    for stolen in [false, true] {
        let mut bench = Bench::new();
        check(&mut bench, create(CLUSTER_TOKEN_ID, Role::Manager, i64::MAX, None, 1), Ok(()));
        let before = stored(&bench, CLUSTER_TOKEN_ID);
        rotate_root(&mut bench, stolen, CLUSTER_TOKEN_ID);
        let after = stored(&bench, CLUSTER_TOKEN_ID);
        assert!(after.is_some() && (after != before) == stolen, "stolen: {stolen}, {after:?}");
    }
}

#[test]
fn a_renewal_gives_no_other_rights() {
    let mut bench = Bench::new();
    let issue = |id: u64, issued_for: IssuedFor, renewal: bool| {
        let record = certified(NodeId(id), Role::Client, "c", RootDigest([1; 32]));
        let node =
            CertifiedNode { expires: until(LIFE), issued: from_seconds(1), issued_for, ..record };
        Command::Trust(TrustChange::Issue { node: node.into(), renewal, now: 1 })
    };
    for (id, first) in
        [(2, IssuedFor::Anyone), (3, IssuedFor::Administrator), (4, IssuedFor::user("u"))]
    {
        check(&mut bench, issue(id, first.clone(), false), Ok(()));
        for other in [IssuedFor::Administrator, IssuedFor::Anyone] {
            check(&mut bench, issue(id, other, true), Ok(()));
            let node = bench.node(id).unwrap();
            assert_eq!(node.issued_for, first);
        }
    }
}

#[test]
fn a_token_is_valid_until_it_expires_or_is_revoked() {
    let mut bench = Bench::new();
    check(&mut bench, create("t", Role::Client, 10, None, 1), Ok(()));
    check(&mut bench, create("t", Role::Client, 10, None, 1), Err("already"));
    check(&mut bench, enroll(2, Role::Client, "t", 9), Ok(()));
    check(&mut bench, enroll(3, Role::Client, "t", 10), Err("expired"));
    check(&mut bench, Command::Trust(TrustChange::TokenRevoke { id: "t".into() }), Ok(()));
    check(&mut bench, enroll(3, Role::Client, "t", 9), Err("revoked"));
}

#[test]
fn unusable_tokens_are_removed() {
    let mut bench = Bench::new();
    let all = crate::limits::MAX_JOIN_TOKENS;
    for number in 1..all {
        check(&mut bench, create(&format!("t-{number}"), Role::Client, 10, Some(1), 1), Ok(()));
    }
    check(&mut bench, create("more", Role::Client, 10, None, 1), Err("revoke unused"));
    check(&mut bench, enroll(2, Role::Client, "t-5", 2), Ok(()));
    check(&mut bench, create("more", Role::Client, 10, None, 3), Ok(()));
    assert_eq!(stored(&bench, "t-5"), None);
    check(&mut bench, create("later", Role::Client, 30, None, 20), Ok(()));
    assert_eq!(bench.view(read::tokens).unwrap().len(), 2);
}

#[test]
fn a_label_must_be_printable() {
    for (label, good) in [("build farm \u{e4}", true), ("two\nlines", false), ("\u{1b}[31m", false)]
    {
        let token = TokenRecord { label: label.into(), ..token(Role::Client) };
        let change = TrustChange::TokenCreate { id: "t".into(), token, now: 1 };
        assert_eq!(validate(&Command::Trust(change)).is_ok(), good, "{label:?}");
    }
}

proptest! {
    #[test]
    fn uses_and_rotations_never_admit_too_many_nodes(
        uses in 1u64..5, steps in prop::collection::vec((0u8..3, 0i64..20), 1..30), expires in 1i64..20,
    ) {
        let mut bench = Bench::new();
        bench.ask(create("t", Role::Worker, expires, Some(uses), 0)).unwrap();

        let mut left = uses;
        for (number, (what, now)) in steps.into_iter().enumerate() {
            let id = 100 + number as u64;
            match what {
                0 => {
                    let secret = SealedSecret(bytes(&format!("s{number}")));
                    bench.trust(TrustChange::TokenRotate { id: "t".into(), secret, now }).unwrap();
                }
                1 => prop_assert!(bench.ask(enroll(id, Role::Client, "t", now)).is_err()),
                _ => {
                    let good = left > 0 && now < expires;
                    prop_assert_eq!(bench.ask(enroll(id, Role::Worker, "t", now)).is_ok(), good);
                    left -= u64::from(good);
                }
            }

            prop_assert_eq!(stored(&bench, "t").unwrap().uses, Some(left));
        }
    }
}
