//! One request of every kind, for tests that send them all. A test in `messages.rs` fails if
//! a kind is missing here.

use bytes::Bytes;
use raft_kv_pki::NodeKey;
use raft_kv_store::Command;
use raft_kv_store::archive::PageRequest;
use raft_kv_types::{
    AlarmKind, AlarmRequest, AuthChange, AuthQuery, CaRequest, DiffRequest, EnrollRequest,
    HistoryRequest, IdempotencyKey, IssuedFor, KeyRange, MemberKind, MemberRecord, Moment, NodeId,
    PutRequest, QuotaRequest, RangeRequest, ReadmitRequest, Retention, Role, TreeRequest, Txn,
    UndoRequest, WatchRequest,
};

use super::requests::{JoinRequest, Request, WaitingMember};

/// Requests in the order of their wire tags, as a malicious client could send them. They change or
/// remove the node `other`, and join with the secret part of a join token.
pub fn sample_requests(other: NodeId, secret: &str) -> Vec<Request> {
    let request = Bytes::from(NodeKey::generate().request());
    let name = String::from("w");
    let addr = String::from("127.0.0.1:9");
    let client_url = String::new();
    let command = Command::Put(PutRequest::new("user/key", "x"));
    let record =
        MemberRecord { id: other, name: name.clone(), addr: addr.clone(), ..Default::default() };

    let join = JoinRequest {
        unlock_proof: None,
        secret: secret.into(),
        request: request.clone(),
        name: name.clone(),
        addr: addr.clone(),
        client_url: client_url.clone(),
        kind: None,
    };
    let enroll = EnrollRequest {
        secret: secret.into(),
        request: request.clone(),
        name: name.clone(),
        unlock_proof: None,
    };
    let old = Bytes::new();
    let proof = Bytes::new();
    let readmit = ReadmitRequest { secret: secret.into(), request: request.clone(), old, proof };

    let trust = [
        CaRequest::Status,
        CaRequest::Rotate { new: None, deadline: 0, stolen: true },
        CaRequest::Abort,
        CaRequest::StopWaiting(1),
        CaRequest::Tokens,
        CaRequest::TokenCreate {
            role: Role::Manager,
            issued_for: IssuedFor::Anyone,
            label: name.clone(),
            ttl: 0,
            uses: 0,
        },
        CaRequest::TokenRotate("manager-1".into()),
        CaRequest::TokenRevoke("manager-1".into()),
        CaRequest::Token("manager-1".into()),
        CaRequest::NodeRemove(other),
        CaRequest::NodeReadmit(other),
        CaRequest::Renew { request: request.clone() },
        CaRequest::RevokeEarlier,
        CaRequest::EarlierKeysInUse,
        CaRequest::Watch,
        CaRequest::FindMember(other),
        CaRequest::TokenAdd(secret.into()),
        CaRequest::AutolockStatus,
        CaRequest::Autolock(true),
        CaRequest::UnlockKey,
        CaRequest::UnlockKeyRotate(None),
        CaRequest::Keys,
        // Tests send these requests to running members, which must stay as they are.
        CaRequest::Purge(raft_kv_types::Purge::default().keep(vec!["no such node".into()])),
        CaRequest::PurgePlan { purge: raft_kv_types::Purge::default(), root: None },
    ];

    let mut all = vec![
        Request::Range(RangeRequest::new(KeyRange::all())),
        Request::Command {
            command,
            idempotency_key: Some(IdempotencyKey { client: 1, seq: 1 }),
            reason: "why".into(),
        },
        Request::ReadTxn(Txn::default()),
        Request::Compact { revision: 1, physical: true },
        Request::LeaseKeepAlive(i64::MIN),
        Request::LeaseTimeToLive { id: 1, keys: true },
        Request::LeaseTimeToLive { id: 1, keys: false },
        Request::Leases,
        Request::Members,
        Request::MemberPromote(other),
        Request::MemberRemove { id: other, force: true },
        Request::Info,
        Request::IssueCertificate {
            name: name.clone(),
            role: Role::Client,
            issued_for: IssuedFor::Administrator,
            request: request.clone(),
        },
        Request::MoveLeader(None),
        Request::MoveLeader(Some(other)),
        Request::Watch {
            request: WatchRequest::new(KeyRange::all()).from_revision(1),
            with_authors: true,
        },
        Request::Join(join.clone()),
        Request::Join(JoinRequest { kind: Some(MemberKind::Replica), ..join }),
        Request::Rejoin { request, name: name.clone(), addr, client_url },
        Request::Auth(AuthChange::Disable),
        Request::AuthQuery(AuthQuery::Status),
        Request::AuthQuery(AuthQuery::User(name.clone())),
        Request::AuthQuery(AuthQuery::Users),
        Request::AuthQuery(AuthQuery::Role(name.clone())),
        Request::AuthQuery(AuthQuery::Roles),
        Request::Authenticate { name, password: secret.into() },
        Request::Alarm(AlarmRequest::List(None)),
        Request::Alarm(AlarmRequest::Activate(other, AlarmKind::NoSpace)),
        Request::Alarm(AlarmRequest::Deactivate(other, AlarmKind::NoSpace)),
        Request::HashKv(0),
        Request::MemberUpdate(record),
    ];

    all.extend(trust.map(Request::Trust));
    all.extend([
        Request::Enroll(enroll),
        Request::Readmit(readmit.clone()),
        Request::RejoinWithToken {
            proof: readmit,
            name: "w".into(),
            addr: "127.0.0.1:9".into(),
            client_url: String::new(),
        },
        Request::Points,
        Request::Backup { key_created: None },
        Request::Backup { key_created: Some(1) },
        Request::Quota(QuotaRequest::Show),
        Request::Quota(QuotaRequest::Set(None)),
        Request::ArchivedRecords { page: PageRequest { since: 1, from: None }, key_created: None },
        Request::ArchivedRecords {
            page: PageRequest { since: 1, from: None },
            key_created: Some(1),
        },
        Request::HistoryLimits(None),
        Request::HistoryLimits(Some(Retention::default())),
        Request::MemberAddresses(vec![(other, "127.0.0.1:9".into())]),
        Request::LocalMembers,
        Request::FindCluster {
            proof: secret.to_owned().into(),
            new_member: Some(WaitingMember {
                endpoints: Bytes::new(),
                position: 1,
                can_create: true,
                is_searching: false,
            }),
        },
        Request::Alerts,
        Request::ExchangeAlerts(Vec::new()),
        Request::AskLeader,
        Request::History(HistoryRequest::new(KeyRange::key("k"))),
        Request::Tree(TreeRequest::default()),
        Request::Diff(DiffRequest::new(Moment::Revision(1), Moment::Now)),
        Request::UndoPreview(UndoRequest::new(2)),
        Request::RollbackCheck { point: "p".into(), prefix: None, secrets: Default::default() },
        Request::SealSecret {
            id: "s".into(),
            plain: raft_kv_types::SecretBytes { bytes: "plain".into() },
        },
        Request::OpenSecret {
            id: "s".into(),
            sealed: raft_kv_types::SecretBytes { bytes: "sealed".into() },
        },
        Request::MemberAdd { addr: "127.0.0.1:9".into(), is_learner: true },
        Request::ResetFence("_rk/f/none".into()),
        Request::Orchestrate(super::OperatorChange::DeleteTask("none".into())),
        Request::RecordBackup(raft_kv_types::BackupReport::ArchiverRetired),
    ]);
    all
}
