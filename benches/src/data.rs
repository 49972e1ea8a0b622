//! Keys, values and log entries for measurements.

use bytes::Bytes;
use raft_kv_store::{Command, EntryData, Genesis, Proposal};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{
    CertificateAuthority, CertifiedNode, ClusterId, CommittedEntry, CommittedPayload, Entry,
    EntryKind, Event, EventKind, Index, KeyValue, MemberRecord, NodeId, PutRequest, RequestId,
    Revision, RevisionEvents, Role, RootDigest,
};
use rand::Rng;

/// Size of a value in bytes, in all measurements.
pub const VALUE_BYTES: usize = 256;

/// A value that does not compress.
pub fn value() -> Bytes {
    value_of(VALUE_BYTES)
}

/// A value of this size that does not compress.
pub fn value_of(bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    rand::rng().fill_bytes(&mut value);
    value.into()
}

/// A value of this size that compresses like JSON: the same fields, with random identifiers.
pub fn json_of(bytes: usize) -> Bytes {
    let mut value = String::with_capacity(2 * bytes);
    while value.len() < bytes {
        let (id, port) = rand::random::<(u64, u16)>();
        value += &format!(
            r#"{{"name":"task-{id:x}","image":"example/web:1.27","port":{port},"restart":"always"}},"#
        );
    }
    value.truncate(bytes);
    value.into()
}

/// The key with this number.
pub fn key(number: u64) -> String {
    format!("key/{number:012}")
}

/// The numbers of `count` keys that are spread evenly over `keys` keys.
pub fn spread(count: u64, keys: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |at| at * (keys / count).max(1))
}

/// Returns a put with a value that does not compress.
pub fn put(key: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value(), ..PutRequest::default() }
}

/// The payload of a log entry: `count` puts, with keys beginning at `from`.
pub fn proposals(from: u64, count: u64) -> Bytes {
    let proposal = |number| Proposal {
        request: RequestId { member: NodeId(1), boot: 1, seq: number },
        origin: Default::default(),
        command: Command::Put(put(key(number))),
    };
    EntryData::new((from..from + count).map(proposal).collect(), 1).to_bytes()
}

/// A committed entry with that payload.
pub fn committed(index: Index, from: u64, count: u64) -> CommittedEntry {
    CommittedEntry { index, term: 1, payload: CommittedPayload::Proposals(proposals(from, count)) }
}

/// A committed entry with these commands.
pub fn commands(index: Index, commands: impl IntoIterator<Item = Command>) -> CommittedEntry {
    let data = EntryData::new(commands.into_iter().map(Proposal::from).collect(), 1);
    CommittedEntry { index, term: 1, payload: CommittedPayload::Proposals(data.to_bytes()) }
}

/// An entry of the Raft log with this many bytes of data.
pub fn entry(index: Index, bytes: usize) -> Entry {
    let data = Bytes::from(vec![7; bytes]);
    Entry { index, term: 1, kind: EntryKind::Normal, data, context: Bytes::new() }
}

/// A revision that put one of a thousand keys, as watchers receive it.
pub fn change(revision: Revision) -> RevisionEvents {
    let kv = KeyValue {
        key: format!("key/{:04}", revision % 1000).into(),
        mod_revision: revision,
        create_revision: revision,
        version: 1,
        value: value(),
        lease: 0,
    };
    RevisionEvents { revision, events: vec![Event { kind: EventKind::Put, kv, prev: None }] }
}

/// The initial state of a store with one member.
pub fn genesis() -> Genesis {
    Genesis {
        cluster: ClusterId(1),
        member: MemberRecord {
            id: NodeId(1),
            name: "n1".into(),
            addr: "127.0.0.1:1".into(),
            ..Default::default()
        },
        authority: CertificateAuthority::default(),
        node: CertifiedNode::new(NodeId(1), Role::Manager, "one", RootDigest::default()),
        tokens: Vec::new(),
        voters: 1,
    }
}
