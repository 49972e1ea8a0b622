//! The purge: nothing that an attacker had or has added gives access afterwards, and no new secret
//! is sealed with a key that the attacker knows.

use raft_kv_types::error::AuthRejection;
use raft_kv_types::time::from_millis;

use super::sealing::{activation, with_key};
use super::trust::three_voters;
use super::users::sealed;
use super::*;

/// The member whose disk was stolen.
const STOLEN: NodeId = NodeId(9);

fn certificate(id: u64, issued_for: IssuedFor, renewal: bool) -> TrustChange {
    let node = certified(NodeId(id), Role::Client, format!("client{id}"), RootDigest([1; 32]));
    TrustChange::Issue { node: CertifiedNode { issued_for, ..node }.into(), renewal, now: 0 }
}

impl Bench {
    /// The time of the next entry.
    fn next_time(&self) -> i64 {
        10 * (self.machine.applied().index as i64 + 1)
    }

    fn proposed_by(
        &mut self,
        member: NodeId,
        change: TrustChange,
    ) -> Result<CommandResponse, Rejection> {
        let request = RequestId { member, ..RequestId::default() };
        let proposals = vec![Proposal { request, ..Command::Trust(change).into() }];
        let data = EntryData::new(proposals, self.next_time()).to_bytes();
        self.payload(CommittedPayload::Proposals(data)).outcomes.remove(0).result
    }

    fn add_user(&mut self, name: &str, is_root: bool) {
        let password = Some(PasswordHash::Sealed(sealed("hash")));
        self.ask(Command::Auth(AuthChange::UserAdd { name: name.into(), password })).unwrap();
        if is_root {
            self.ask(Command::Auth(AuthChange::UserGrant {
                name: name.into(),
                role: "root".into(),
            }))
            .unwrap();
        }
    }

    fn purge(&mut self, purge: &Purge) -> Result<PurgeReport, Rejection> {
        match self.trust(TrustChange::Purge { purge: purge.clone().into(), absent: Vec::new() })? {
            CommandResponse::Purged(report) => Ok(*report),
            other => panic!("{other:?}"),
        }
    }
}

/// A cluster after a key compromise, and the purge for it. The clients 20 to 24 are older than the
/// compromise.
fn after_a_compromise() -> (Bench, Purge) {
    let mut bench = three_voters();
    bench.add_user("root", true);
    bench.add_user("app", false);
    bench.ask(Command::Auth(AuthChange::Enable { token_key: sealed("token key") })).unwrap();
    for id in 20..=24 {
        let issued_for = if id <= 21 { IssuedFor::Administrator } else { IssuedFor::Anyone };
        bench.trust(certificate(id, issued_for, false)).unwrap();
    }
    let since = from_millis(bench.next_time());
    bench.trust(certificate(30, IssuedFor::Anyone, false)).unwrap();
    bench.trust(certificate(22, IssuedFor::Anyone, true)).unwrap();
    // The stolen member records its own key for a client. An honest member then renews that.
    bench.proposed_by(STOLEN, certificate(23, IssuedFor::Anyone, true)).unwrap();
    bench.trust(certificate(23, IssuedFor::Anyone, true)).unwrap();
    bench.add_user("backdoor", true);
    (bench, Purge::default().since(since).remove(vec!["n9".into()]).keep(vec!["client21".into()]))
}

#[test]
fn a_purge_leaves_the_attacker_no_credential() {
    let (mut bench, purge) = after_a_compromise();
    let login =
        Caller::User { name: "app".into(), revision: bench.view(auth::status).unwrap().revision };
    let planned = bench.view(|view| read::plan_purge(view, &purge, VOTER)).unwrap().unwrap();
    let report = bench.purge(&purge).unwrap();
    assert_eq!(report, planned);
    for id in [7, 8, 9, 20, 21, 22, 23, 24, 30] {
        assert_eq!(
            bench.standing(id) == NodeStanding::Removed,
            [9, 20, 23, 30].contains(&id),
            "node {id}"
        );
    }
    assert_eq!(bench.view(read::revoked_members).unwrap(), [STOLEN]);
    assert!(!report.tokens.is_empty() && bench.view(read::tokens).unwrap().is_empty());
    assert_eq!(report.deleted_users, ["backdoor"]);
    assert_eq!(report.remaining_passwords, ["app"]);
    assert!(
        bench.view(|view| auth::user(view, "root")).unwrap().unwrap().usable_password().is_none()
    );
    assert!(bench.view(auth::status).unwrap().token_key.0.is_empty());
    let stream = bench
        .view(|view| auth::still_authorized(view, &login, &auth::AccessRequest::Named))
        .unwrap();
    assert_eq!(stream, Err(Rejection::Auth(AuthRejection::OldRevision)));

    // These requests were on their way.
    let intruder = certificate(24, IssuedFor::Anyone, true);
    assert!(bench.proposed_by(STOLEN, intruder.clone()).is_err());
    for node in [STOLEN, NodeId(20)] {
        assert!(bench.ask(from_node(node, Command::Trust(intruder.clone()))).is_err());
    }
    assert_eq!(bench.purge(&purge).unwrap().removed, [], "it can be repeated");
}

#[test]
fn until_the_root_is_replaced_nodes_only_renew() {
    let (mut bench, purge) = after_a_compromise();
    bench.purge(&purge).unwrap();
    bench.trust(certificate(24, IssuedFor::Anyone, true)).unwrap();
    let result = bench.trust(certificate(31, IssuedFor::Anyone, false));
    assert!(result.unwrap_err().to_string().contains("stolen root"));
}

#[test]
fn new_secrets_wait_for_a_data_key_that_the_attacker_does_not_have() {
    let (mut bench, purge) = after_a_compromise();
    bench.trust(TrustChange::KeyNext { id: 2, now: 1 }).unwrap();

    let store = |bench: &mut Bench, id| {
        for node in [VOTER, NodeId(8)] {
            bench.trust(TrustChange::KeyStored { id, node }).unwrap();
        }
    };

    store(&mut bench, 2);
    bench.purge(&purge).unwrap();

    assert!(bench.trust(activation(2)).is_err(), "the attacker may have fetched it");

    let rotate = |key| {
        let authority =
            CertificateAuthority { key: Some(with_key(key, "root key")), ..authority(2) };
        TrustChange::Rotate { id: 9, authority, deadline: 30, stolen: false, now: 1 }
    };
    assert!(bench.trust(rotate(1)).is_err());

    let DataKeyAction::Create(id) = bench.view(|view| read::seal_step(view, 1, 1)).unwrap() else {
        panic!()
    };
    bench.trust(TrustChange::KeyNext { id, now: 1 }).unwrap();
    store(&mut bench, id);
    bench.trust(activation(id)).unwrap();

    assert_eq!(bench.view(auth::status).unwrap().token_key.key(), Some(id));
    bench.trust(rotate(id)).unwrap();
    assert!(bench.trusted().rotation.unwrap().stolen && !bench.trusted().rotation_requested);
}

#[test]
fn a_rejected_purge_changes_nothing() {
    let (mut bench, purge) = after_a_compromise();
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
    let before = (bench.view(read::nodes).unwrap(), bench.view(read::sealing).unwrap());
    for (purge, expect) in [
        (purge.clone().remove(names(&["n8", "n9"])), "not a majority"),
        (purge.clone().remove(names(&["n10"])), "n10"),
        (purge.clone().remove(names(&["client21"])), "to be kept"),
        (purge.clone().remove(vec![VOTER.to_string()]), "used for this command"),
        (purge.clone().keep(names(&["000000"])), "several nodes"),
        (purge.clone().keep(names(&["client30"])), "give its ID"),
        (purge.clone().keep_users(names(&["nobody"])), "nobody"),
    ] {
        let why = bench.purge(&purge).unwrap_err().to_string();
        assert!(why.contains(expect), "{why}");
        assert_eq!((bench.view(read::nodes).unwrap(), bench.view(read::sealing).unwrap()), before);
    }
}

/// A changed program on the stolen member can propose more than a client can ask for.
#[test]
fn a_stolen_member_leaves_no_other_member_or_key_behind() {
    let (mut bench, purge) = after_a_compromise();
    let after = ConfState { learners: vec![NodeId(40)], ..bench.machine.applied().conf };
    bench.configure(ConfChange::AddLearner(member(NodeId(40), "without-record")), after);
    let plan = |bench: &Bench| bench.view(|view| read::plan_purge(view, &purge, VOTER)).unwrap();
    assert!(plan(&bench).unwrap().removes(NodeId(40)));

    bench.ask(Command::MemberUpdate(member(STOLEN, "other"))).unwrap();
    bench.ask(Command::MemberUpdate(member(NodeId(40), "n9"))).unwrap();
    let renamed =
        bench.view(|view| read::plan_purge(view, &purge.clone().remove(Vec::new()), VOTER));
    assert!(renamed.unwrap().unwrap().removes(STOLEN));
    bench.ask(Command::MemberUpdate(member(NodeId(40), "without-record"))).unwrap();
    bench.ask(Command::MemberUpdate(member(STOLEN, "n9"))).unwrap();

    let node = CertifiedNode { key: KeyDigest([6; 32]), ..bench.node(VOTER.0).unwrap() };
    bench
        .proposed_by(STOLEN, TrustChange::Issue { node: node.into(), renewal: true, now: 0 })
        .unwrap();
    assert!(plan(&bench).unwrap_err().to_string().contains("the attacker may have its key"));
}

/// Such a member may follow the attacker, and could then win an election with the attacker's log.
#[test]
fn a_member_that_misses_the_purge_is_excluded_immediately() {
    let mut bench = three_voters();
    let purge = |absent| TrustChange::Purge { purge: Purge::default().into(), absent };
    let error = bench.trust(purge(vec![NodeId(8), NodeId(9)])).unwrap_err();
    assert!(error.to_string().contains("not a majority"), "{error}");

    bench.trust(purge(vec![NodeId(9)])).unwrap();
    assert_eq!(bench.standing(8), NodeStanding::Known(Role::Manager));
    assert_eq!(bench.standing(9), NodeStanding::Excluded);

    // Not even a readmission gets the member a certificate under its old ID.
    bench.trust(TrustChange::Readmit { id: NodeId(9), until: 50 }).unwrap();
    let node = bench.node(9).unwrap().into();
    let error = bench.trust(TrustChange::Issue { node, renewal: true, now: 0 }).unwrap_err();
    assert!(error.to_string().contains("new ID"), "{error}");
}
