//! The fuzz targets of the etcd API, which decode arbitrary bytes as each service's requests, and
//! arbitrary JSON as a request body of the gateway.
//!
//! A decoded message must survive a round trip through protobuf and through JSON. A stream must be
//! split into the same objects, regardless of where its chunks end.

use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;
use raft_kv_grpc::json::{self, Bounds, JsonError, Splitter};
use raft_kv_grpc::{codec, etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::targets::Target;

/// All targets.
pub const TARGETS: &[Target] = &[
    ("api_kv", |bytes| choose(KV, bytes)),
    ("api_watch", |bytes| choose(WATCH, bytes)),
    ("api_lease", |bytes| choose(LEASE, bytes)),
    ("api_cluster", |bytes| choose(CLUSTER, bytes)),
    ("api_maintenance", |bytes| choose(MAINTENANCE, bytes)),
    ("api_auth", |bytes| choose(AUTH, bytes)),
    ("api_lock", |bytes| choose(LOCK, bytes)),
    ("api_election", |bytes| choose(ELECTION, bytes)),
    ("gateway", gateway),
];

/// The limits of a request. They are small, so that the fuzzer can reach them.
pub const BOUNDS: Bounds = Bounds { bytes: 4096, values: 512 };

/// A message type: its name, a function that checks its protobuf form, a function that checks its
/// JSON form, and a function that converts a seed from JSON to protobuf.
pub type Kind = (&'static str, fn(&[u8]), fn(&[u8]), fn(&str) -> Vec<u8>);

macro_rules! kinds {
    ($name:ident: $($message:path),* $(,)?) => {
        /// The requests of the service. The first byte of the input selects one.
        pub const $name: &[Kind] = &[$((stringify!($message), binary::<$message>, text::<$message>, to_binary::<$message>)),*];
    };
}

kinds!(KV: pb::RangeRequest, pb::PutRequest, pb::DeleteRangeRequest, pb::TxnRequest, pb::CompactionRequest);
kinds!(WATCH: pb::WatchRequest);
kinds!(LEASE: pb::LeaseGrantRequest, pb::LeaseRevokeRequest, pb::LeaseKeepAliveRequest,
    pb::LeaseTimeToLiveRequest, pb::LeaseLeasesRequest);
kinds!(CLUSTER: pb::MemberAddRequest, pb::MemberRemoveRequest, pb::MemberUpdateRequest,
    pb::MemberListRequest, pb::MemberPromoteRequest);
kinds!(MAINTENANCE: pb::AlarmRequest, pb::StatusRequest, pb::DefragmentRequest, pb::HashRequest,
    pb::HashKvRequest, pb::SnapshotRequest, pb::MoveLeaderRequest, pb::DowngradeRequest);
kinds!(AUTH: pb::AuthEnableRequest, pb::AuthDisableRequest, pb::AuthStatusRequest, pb::AuthenticateRequest,
    pb::AuthUserAddRequest, pb::AuthUserGetRequest, pb::AuthUserListRequest, pb::AuthUserDeleteRequest,
    pb::AuthUserChangePasswordRequest, pb::AuthUserGrantRoleRequest, pb::AuthUserRevokeRoleRequest,
    pb::AuthRoleAddRequest, pb::AuthRoleGetRequest, pb::AuthRoleListRequest, pb::AuthRoleDeleteRequest,
    pb::AuthRoleGrantPermissionRequest, pb::AuthRoleRevokePermissionRequest);
kinds!(LOCK: lock::LockRequest, lock::UnlockRequest);
kinds!(ELECTION: election::CampaignRequest, election::ProclaimRequest, election::LeaderRequest,
    election::ResignRequest);

/// The requests and seeds of all services, by the name of their target.
const SERVICES: &[(&str, &[Kind], Examples)] = &[
    ("api_kv", KV, KV_SEEDS),
    ("api_watch", WATCH, WATCH_SEEDS),
    ("api_lease", LEASE, LEASE_SEEDS),
    ("api_cluster", CLUSTER, CLUSTER_SEEDS),
    ("api_maintenance", MAINTENANCE, MAINTENANCE_SEEDS),
    ("api_auth", AUTH, AUTH_SEEDS),
    ("api_lock", LOCK, LOCK_SEEDS),
    ("api_election", ELECTION, ELECTION_SEEDS),
];

fn choose(kinds: &[Kind], bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else { return };
    let (_, binary, text, _) = kinds[usize::from(first & 0x7f) % kinds.len()];
    // The highest bit selects protobuf or JSON.
    if first & 0x80 == 0 { binary(rest) } else { text(rest) }
}

trait Api: Message + Default + Serialize + DeserializeOwned + PartialEq + Debug {}
impl<T: Message + Default + Serialize + DeserializeOwned + PartialEq + Debug> Api for T {}

/// Reads a message as received by gRPC.
fn binary<T: Api>(bytes: &[u8]) {
    let body = Bytes::copy_from_slice(bytes);
    if let Some(content) = codec::single_message(&body) {
        let len = u32::try_from(content.len()).expect("inputs are short").to_be_bytes();
        assert_eq!(bytes, [&[0][..], &len, &content].concat(), "accepted as a single gRPC message");
    }

    // Decoded in place, as the server does for frequent calls.
    let Ok(message) = T::decode(body) else { return };
    check_round_trip(&message);
}

/// Reads a message as received by the gateway.
fn text<T: Api>(bytes: &[u8]) {
    match json::decode::<T>(bytes, BOUNDS) {
        Ok(message) => check_round_trip(&message),
        Err(JsonError::Invalid(why)) => assert!(!why.is_empty(), "rejected without a reason"),
        Err(error) => assert_eq!(error, JsonError::TooLarge),
    }
}

fn check_round_trip<T: Api>(message: &T) {
    let again =
        T::decode(codec::single_message(&codec::encode(message)).expect("it is a single message"));
    assert_eq!(again.as_ref(), Ok(message), "the message differs after protobuf encoding");

    // Unknown enum numbers have no JSON form. They must cause an error and not a panic.
    if let Ok(text) = json::encode(message) {
        let bounds = Bounds { bytes: usize::MAX, values: usize::MAX };
        let again = json::decode::<T>(&text, bounds);
        let too_deep =
            matches!(&again, Err(JsonError::Invalid(why)) if why.contains("recursion limit"));
        assert!(
            too_deep || again.as_ref() == Ok(message),
            "the message differs after JSON encoding: {again:?}"
        );
    }
}

/// Splits a streamed request body. The objects must be the same wherever its chunks end. Each one
/// must be within the limits, and must be a valid request or be rejected.
pub fn gateway(bytes: &[u8]) {
    let Some((first, body)) = bytes.split_first() else { return };
    let in_one_chunk = split(body, body.len());
    let pieces = split(body, usize::from(*first) + 1);
    let same = in_one_chunk == pieces || body.len() > BOUNDS.bytes;
    assert!(same, "in pieces of {}: {pieces:?}, whole: {in_one_chunk:?}", usize::from(*first) + 1);

    for object in in_one_chunk.0 {
        assert!(object.len() <= BOUNDS.bytes && object.first() == Some(&b'{'));
        text::<pb::WatchRequest>(&object);
        text::<pb::TxnRequest>(&object);
    }
}

/// Splits `body` in chunks of `piece` bytes. Returns the objects, and whether the body ended
/// between two objects.
fn split(body: &[u8], piece: usize) -> (Vec<Vec<u8>>, Result<bool, JsonError>) {
    let mut splitter = Splitter::new(BOUNDS);
    let mut objects = vec![];
    for piece in body.chunks(piece.max(1)) {
        splitter.push(piece);
        loop {
            match splitter.next_object() {
                Ok(Some(object)) => objects.push(object.to_vec()),
                Ok(None) => break,
                Err(why) => return (objects, Err(why)),
            }
        }
    }
    (objects, Ok(splitter.is_between()))
}

/// The seeds, each with the name of its target.
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let mut seeds = vec![];
    for (target, kinds, bodies) in SERVICES {
        for (kind, body) in *bodies {
            let index = kinds.iter().position(|(name, ..)| name.ends_with(&format!("::{kind}")));
            let index = index.unwrap_or_else(|| panic!("{target} has no {kind}"));
            let (.., to_binary) = kinds[index];
            seeds.push((*target, [&[index as u8 | 0x80], body.as_bytes()].concat()));
            seeds.push((*target, [vec![index as u8], to_binary(body)].concat()));
        }

        // Every message without any fields.
        for index in 0..u8::try_from(kinds.len()).expect("few") {
            seeds.push((*target, vec![index]));
            seeds.push((*target, vec![index | 0x80, b'{', b'}']));
        }
    }

    // A gRPC message with its prefix.
    let put = pb::PutRequest { lease: 1, ..Default::default() };
    seeds.push(("api_kv", [&[0][..], &codec::encode(&put)].concat()));

    let streams = [
        r#"{"create_request":{"key":"YQ=="}}"#,
        r#"{"create_request":{"key":"YQ=="}} {"progress_request":{}}
{"cancel_request":{"watch_id":"5"}}"#,
        r#"{"a":"}\"{","b":[{}]}{"success":[null]}garbage"#,
        r#" [1]"#,
        r#"{"compare":null,"success":[{"request_put":{"key":null}}]}"#,
        r#"{"unclosed":{"#,
    ];
    for (size, stream) in (0u8..).step_by(3).zip(streams) {
        seeds.push(("gateway", [&[size], stream.as_bytes()].concat()));
    }
    seeds
}

fn to_binary<T: Api>(body: &str) -> Vec<u8> {
    json::decode::<T>(body.as_bytes(), BOUNDS).expect("a seed is a valid message").encode_to_vec()
}

/// Messages in JSON, each with its type.
type Examples = &'static [(&'static str, &'static str)];

const KV_SEEDS: Examples = &[
    (
        "RangeRequest",
        r#"{"key":"YQ==","range_end":"Yg==","limit":"5","revision":"9","sort_order":"DESCEND"}"#,
    ),
    (
        "RangeRequest",
        r#"{"key":"AA==","range_end":"AA==","sort_target":"VALUE","min_mod_revision":"-1"}"#,
    ),
    (
        "RangeRequest",
        r#"{"key":"YQ==","range_end":"AA==","count_only":true,"keys_only":true,"limit":"-1"}"#,
    ),
    ("PutRequest", r#"{"key":"YQ==","value":"Yg==","lease":"77","prev_kv":true}"#),
    (
        "PutRequest",
        r#"{"key":"","ignore_value":true,"ignore_lease":true,"lease":"-9223372036854775808"}"#,
    ),
    ("DeleteRangeRequest", r#"{"key":"Yg==","range_end":"YQ==","prev_kv":true}"#),
    (
        "TxnRequest",
        r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"Yg=="},{"key":"YQ==","target":"LEASE"}],
        "success":[{"request_put":{"key":"YQ=="}},{"request_range":{"key":"YQ=="}},{}],
        "failure":[{"request_txn":{"compare":[{"target":"MOD","mod_revision":"3","range_end":"AA=="}],
        "success":[{"request_delete_range":{"key":"YQ==","range_end":"AA=="}}]}}]}"#,
    ),
    (
        "TxnRequest",
        r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}"#,
    ),
    ("CompactionRequest", r#"{"revision":"9","physical":true}"#),
];

const WATCH_SEEDS: Examples = &[
    (
        "WatchRequest",
        r#"{"create_request":{"key":"YQ==","range_end":"AA==","start_revision":"-3","filters":["NOPUT",1],"watch_id":"7","fragment":true}}"#,
    ),
    ("WatchRequest", r#"{"cancel_request":{"watch_id":"-1"}}"#),
    ("WatchRequest", r#"{"progress_request":{}}"#),
];

const LEASE_SEEDS: Examples = &[
    ("LeaseGrantRequest", r#"{"TTL":"9000000001","ID":"-5"}"#),
    ("LeaseKeepAliveRequest", r#"{"ID":"77"}"#),
    ("LeaseTimeToLiveRequest", r#"{"ID":"77","keys":true}"#),
];

const CLUSTER_SEEDS: Examples = &[
    ("MemberAddRequest", r#"{"peerURLs":["http://127.0.0.1:1",""],"isLearner":true}"#),
    ("MemberRemoveRequest", r#"{"ID":"18446744073709551615"}"#),
    ("MemberUpdateRequest", r#"{"ID":"1","peerURLs":["not a url"]}"#),
];

const MAINTENANCE_SEEDS: Examples = &[
    ("AlarmRequest", r#"{"action":"DEACTIVATE","memberID":"1","alarm":"CORRUPT"}"#),
    ("HashKvRequest", r#"{"revision":"-1"}"#),
    ("MoveLeaderRequest", r#"{"targetID":"2"}"#),
    ("DowngradeRequest", r#"{"action":"CANCEL","version":"3.4.0"}"#),
];

const AUTH_SEEDS: Examples = &[
    ("AuthenticateRequest", r#"{"name":"root","password":"secret"}"#),
    ("AuthUserAddRequest", r#"{"name":"u","options":{"no_password":true},"hashedPassword":"x"}"#),
    ("AuthUserGrantRoleRequest", r#"{"user":"u","role":"r"}"#),
    (
        "AuthRoleGrantPermissionRequest",
        r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"AA=="}}"#,
    ),
    ("AuthRoleRevokePermissionRequest", r#"{"role":"r","key":"YQ==","range_end":"Yg=="}"#),
];

const LOCK_SEEDS: Examples =
    &[("LockRequest", r#"{"name":"bQ==","lease":"77"}"#), ("UnlockRequest", r#"{"key":"bQ=="}"#)];

const ELECTION_SEEDS: Examples = &[
    ("CampaignRequest", r#"{"name":"ZQ==","lease":"77","value":"dg=="}"#),
    (
        "ProclaimRequest",
        r#"{"leader":{"name":"ZQ==","key":"ZQ==","rev":"7","lease":"77"},"value":"dg=="}"#,
    ),
    ("LeaderRequest", r#"{"name":"ZQ=="}"#),
    ("ResignRequest", r#"{"leader":{"rev":"-7"}}"#),
];
