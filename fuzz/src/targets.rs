//! The library's fuzz targets and their seeds. Larger targets are in separate files.

use std::fmt::Debug;

use bytes::Bytes;
use raft_kv_engine::wire::PeerFrame;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_pki::ext::ClusterTokenExt;
use raft_kv_pki::{ClusterToken, JoinToken};
use raft_kv_store::{
    Command, CommandResponse, EntryData, Origin, Proposal, StateStore, read, validate,
};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{
    Annotation, Caller, CommittedEntry, CommittedPayload, Compare, ConfState, DeleteRequest, Entry,
    EntryKind, HardState, Header, IdempotencyKey, KeyRange, MemberRecord, NodeId, PutRequest,
    RangeRequest, RequestId, SnapshotMeta, Txn, TxnOp, UndoRequest,
};

use crate::choices::noise;
use crate::test_state_machine::{genesis, new_machine};
use crate::{
    backup_file, certificate_chain, consensus, etcd_files, keys, log_files, log_records, node_file,
    orchestration, permissions, snapshot_stream,
};

/// A target: its name, which is also the name of its corpus, and the function that runs an input.
pub type Target = (&'static str, fn(&[u8]));

/// All targets.
pub const TARGETS: &[Target] = &[
    ("proposals", proposals),
    ("state_machine", state_machine),
    ("log_values", log_values),
    ("peer_frame", peer_frame),
    ("client_message", client_message),
    ("token", token),
    ("certificate", certificate),
    ("orchestration", orchestration::orchestration),
    ("consensus", consensus::consensus),
    ("log_files", log_files::log_files),
    ("log_records", log_records::log_records),
    ("snapshot_stream", snapshot_stream::snapshot_stream),
    ("backup_file", backup_file::backup_file),
    ("certificate_chain", certificate_chain::certificate_chain),
    ("node_file", node_file::node_file),
    ("permissions", permissions::permissions),
    ("keys", keys::keys),
    ("etcd_files", etcd_files::etcd_files),
];

/// The targets that interpret their input as choices. Any other byte would be an equally valid
/// choice, so the replay test does not mutate these inputs.
pub const BY_CHOICE: &[&str] = &[
    "consensus",
    "log_files",
    "log_records",
    "snapshot_stream",
    "backup_file",
    "certificate_chain",
    "permissions",
    "keys",
];

/// Checks that the encoding is unique: a value that was decoded must encode to the same bytes.
fn decode_unique<T: Wire + Debug>(bytes: &[u8]) -> Option<T> {
    let value = T::from_bytes(Bytes::copy_from_slice(bytes)).ok()?;
    assert_eq!(value.to_bytes(), bytes, "{value:?} has another encoding");
    Some(value)
}

/// Decodes and validates the proposals of a log entry.
pub fn proposals(bytes: &[u8]) {
    let Ok(data) = EntryData::from_bytes(Bytes::copy_from_slice(bytes)) else { return };
    assert_eq!(data.to_bytes(), bytes, "an entry has only one encoding");
    for proposal in data.proposals {
        let _ = (proposal.origin.validate(), validate(&proposal.command));
    }
}

/// Decodes the other values in the log and in snapshots. The first byte selects the type.
pub fn log_values(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind {
        0 => drop(decode_unique::<Entry>(bytes)),
        1 => drop(decode_unique::<HardState>(bytes)),
        2 => drop(decode_unique::<ConfState>(bytes)),
        3 => drop(decode_unique::<SnapshotMeta>(bytes)),
        4 => drop(decode_unique::<MemberRecord>(bytes)),
        _ => {}
    }
}

/// Decodes a request of a client or of a joining node, or a response. The first byte selects which.
pub fn client_message(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind {
        0 => {
            if let Some(Request::Command { command, .. }) = decode_unique::<Request>(bytes) {
                let _ = validate(&command);
            }
        }
        _ => {
            // A response may have fields of a newer build, which are dropped.
            if let Ok(response) = ServiceResult::from_bytes(Bytes::copy_from_slice(bytes)) {
                assert_eq!(decode_unique(&response.to_bytes()), Some(response));
            }
        }
    }
}

/// Parses a join token or a cluster token as a user might type it.
pub fn token(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(token) = text.parse::<JoinToken>() {
        assert_eq!(token.to_string().parse().as_ref(), Ok(&token));
    }
    if let Ok(token) = text.parse::<ClusterToken>() {
        assert_eq!(token.to_string().parse().as_ref(), Ok(&token));
        token.secret();
    }
}

/// Parses a certificate request of a joining node and a certificate that a peer presents.
pub fn certificate(bytes: &[u8]) {
    let _ = raft_kv_pki::request_public_key(bytes);
    let _ = raft_kv_pki::Identity::from_cert(bytes);
    let _ = raft_kv_pki::certificate_validity(bytes);
}

/// Decodes a frame from another member and calls the functions that the transport uses.
pub fn peer_frame(bytes: &[u8]) {
    let Ok(frame) = PeerFrame::from_bytes(Bytes::copy_from_slice(bytes)) else { return };
    // The input itself may have another form, because the lists of members in a snapshot are sorted
    // when it is decoded.
    let _: Option<PeerFrame> = decode_unique(&frame.to_bytes());
    let _ = frame.urgent();
    if let PeerFrame::Raft(message) = frame {
        let _ =
            (message.from(), message.to(), message.term(), message.kind(), message.entry_count());
        let _ = (message.is_heartbeat(), message.is_snapshot(), message.snapshot_meta());
    }
}

/// Applies arbitrary proposals on two members, only one of which serves the first proposal's
/// client. Both must reach the same state and remain readable.
pub fn state_machine(bytes: &[u8]) {
    let Ok(EntryData { proposals: list, .. }) =
        EntryData::from_bytes(Bytes::copy_from_slice(bytes))
    else {
        return;
    };

    let client = list.first().map(|proposal| proposal.request).unwrap_or_default();
    let run = |has_client: bool| {
        let mut machine = new_machine();
        if has_client {
            machine = machine.with_clients(client.member, client.boot);
        }

        let payload = CommittedPayload::Proposals(Bytes::copy_from_slice(bytes));
        let entry = CommittedEntry { index: machine.applied().index + 1, term: 2, payload };
        let before = machine.revision();
        let mut applied = machine.apply(vec![entry]).expect("the in-memory store does not fail");

        assert_eq!(applied.outcomes.len(), list.len(), "one outcome for each proposal");
        for outcome in &mut applied.outcomes {
            // Only the member with the client reads the ranges in a transaction.
            if let Ok(response @ (CommandResponse::Txn(_) | CommandResponse::TooLarge)) =
                &mut outcome.result
            {
                *response = CommandResponse::Done;
            }
        }

        assert!(machine.revision() >= before && machine.compacted() <= machine.revision());
        assert!(
            machine.revision() - before <= list.iter().map(revisions).sum(),
            "too many revisions"
        );
        for (position, change) in applied.changes.iter().enumerate() {
            assert_eq!(change.revision, before + 1 + position as i64, "revisions have no gaps");
        }

        while machine.collect().expect("the in-memory store does not fail") {}
        let hash = machine.store().view(read::hash).expect("the in-memory store does not fail");
        (applied, hash)
    };

    assert_eq!(run(true), run(false), "two members have different states");
}

/// Maximum number of revisions that a request makes.
fn revisions(proposal: &Proposal) -> i64 {
    match &proposal.command {
        Command::LeaseExpire { ids, .. } => ids.len() as i64,
        _ => 1,
    }
}

/// The seeds, each with the name of its target.
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let mut seeds = vec![];
    for list in lists() {
        seeds.push(("proposals", list.clone()));
        seeds.push(("state_machine", list));
    }

    let conf = ConfState { voters: vec![NodeId(1), NodeId(2)], learners: vec![NodeId(3)] };
    let (data, context) = (Bytes::from_static(b"data"), Bytes::from_static(b"context"));
    let entry = Entry { index: 9, term: 3, kind: EntryKind::Normal, data, context };
    for kind in 1..=10 {
        let entries = if kind == 1 { vec![entry.clone()] } else { vec![] };
        let snapshot = (kind == 9).then(|| SnapshotMeta { index: 9, term: 3, conf: conf.clone() });
        seeds.push(("peer_frame", raft_message(kind, &entries, snapshot)));
    }

    let forward = PeerFrame::Forward { term: 3, proposals: vec![] };
    let others = [
        forward,
        PeerFrame::Declined { requests: vec![], why: Error::NotDone(NotDone::NoLeader) },
        PeerFrame::Transfer { to: None },
    ];
    seeds.extend(others.map(|frame| ("peer_frame", frame.to_bytes().to_vec())));

    let values = [
        entry.to_bytes(),
        HardState { term: 3, vote: NodeId(2), commit: 8 }.to_bytes(),
        conf.to_bytes(),
        SnapshotMeta { index: 9, term: 3, conf }.to_bytes(),
        genesis().member.to_bytes(),
    ];

    let range =
        RangeRequest { range: KeyRange::prefix(&b"k"[..]), limit: 3, ..RangeRequest::default() };
    let calls =
        [Request::Range(range), Request::Members, Request::LeaseKeepAlive(7), Request::Info];
    seeds.extend(calls.map(|call| ("client_message", [&[0][..], &call.to_bytes()].concat())));
    let responses: [ServiceResult; 2] =
        [Ok((Header::default(), Response::Done)), Err(Error::NotDone(NotDone::NoLeader))];
    seeds.extend(
        responses.map(|response| ("client_message", [&[1][..], &response.to_bytes()].concat())),
    );

    // These tokens are fixed, so that the corpora do not change.
    let text = |digit: &str| format!("RAFTKV-1-{}-{}", digit.repeat(52), digit.repeat(40));
    seeds.extend(["a", "2"].map(|digit| ("token", text(digit).into_bytes())));
    let certificates = [&include_bytes!("request.der")[..], include_bytes!("leaf.der")];
    seeds.extend(certificates.map(|der| ("certificate", der.to_vec())));

    for (kind, value) in values.into_iter().enumerate() {
        seeds.push(("log_values", [&[kind as u8][..], &value].concat()));
    }

    let own: [(&'static str, Vec<Vec<u8>>); 10] = [
        ("orchestration", orchestration::seeds()),
        ("consensus", noise(6, 600)),
        ("log_files", noise(6, 250)),
        ("log_records", noise(6, 400)),
        ("snapshot_stream", noise(6, 200)),
        ("backup_file", backup_file::seeds()),
        ("certificate_chain", certificate_chain::seeds()),
        ("node_file", node_file::seeds()),
        ("permissions", noise(6, 200)),
        ("keys", noise(6, 300)),
    ];
    seeds.extend(
        own.into_iter().flat_map(|(name, all)| all.into_iter().map(move |bytes| (name, bytes))),
    );
    seeds.extend(etcd_files::seeds().into_iter().map(|bytes| ("etcd_files", bytes)));
    seeds
}

/// Encodes a frame with a Raft message by hand, because only the Raft core can create one.
fn raft_message(kind: u8, entries: &[Entry], snapshot: Option<SnapshotMeta>) -> Vec<u8> {
    let mut bytes = vec![1, kind];
    // From, to, term, index, log term, commit, commit term, reject hint.
    for number in [1u64, 2, 3, 8, 3, 7, 0, 0] {
        bytes.extend(number.to_le_bytes());
    }
    bytes.extend(false.to_bytes());
    bytes.extend(Bytes::from_static(b"context").to_bytes());
    bytes.extend(entries.to_vec().to_bytes());
    bytes.extend(snapshot.to_bytes());
    bytes
}

fn lists() -> Vec<Vec<u8>> {
    let put = PutRequest::new;
    let delete = DeleteRequest::new(KeyRange::all()).with_prev_kv();
    let nested = Txn::new()
        .when([Compare::version("a").equals(1)])
        .then([TxnOp::put("b", "2"), TxnOp::Range(RangeRequest::default())])
        .otherwise([TxnOp::Txn(Txn::new().then([TxnOp::Delete(delete.clone())]))]);
    let leased = put("c", "3").with_lease(5).with_prev_kv();
    let reason = Annotation { reason: "why".into(), ..Annotation::default() };

    let lists = [
        vec![],
        vec![Command::Noop],
        vec![Command::Put(put("a", "1"))],
        vec![Command::Put(put("a", "1")), Command::Txn(nested), Command::Delete(delete)],
        vec![
            Command::LeaseGrant { id: 5, ttl: 10 },
            Command::Put(leased),
            Command::LeaseExpire { ids: vec![5], term: 2 },
            Command::Compact { revision: 2 },
            Command::LeaseRevoke { id: 5 },
        ],
        vec![Command::Put(put("a", "1")), Command::undo(UndoRequest::new(2))],
    ];

    let proposal = |(seq, command)| Proposal {
        request: RequestId { member: NodeId(1), boot: 2, seq },
        origin: Origin {
            idempotency_key: (seq % 2 == 1).then_some(IdempotencyKey { client: 3, seq }),
            node: (seq % 3 == 2).then_some(NodeId(1)),
            caller: if seq == 3 { Caller::Anonymous } else { Caller::Internal },
            annotation: (seq == 0).then(|| Box::new(reason.clone())),
        },
        command,
    };
    let entry = |list: Vec<Command>| EntryData::new((0..).zip(list).map(proposal).collect(), 1);
    lists.map(|list| entry(list).to_bytes().to_vec()).to_vec()
}
