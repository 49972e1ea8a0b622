//! Replays the inputs of the etcd API's fuzz targets as a plain test: the seeds and every file in
//! their corpora. Each input is also replayed truncated at every position, and with every byte
//! changed.

// Included, because the crate of the fuzz targets depends on libFuzzer, which takes long to compile.
#[path = "../../fuzz/src/api.rs"]
mod api;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use prost::Message;
use raft_kv_grpc::etcdserverpb as pb;
use raft_kv_server::etcd::convert;
use raft_kv_store::{Command, validate};
use tonic::{Code, Status};

/// Conversions of API messages, by the name of the fuzz target whose inputs they receive. A
/// conversion must return an error or a request, and never panic.
const CONVERSIONS: &[api::Target] = &[("api_kv", kv)];

/// Every message of the KV service is either rejected with an error of etcd, or converted to a
/// request that the state machine can validate.
fn kv(bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else { return };
    if first & 0x80 != 0 {
        return;
    }
    match usize::from(first & 0x7f) % api::KV.len() {
        0 => drop(pb::RangeRequest::decode(rest).map(convert::range_request)),
        1 => check_conversion(pb::PutRequest::decode(rest), convert::put_request, Command::Put),
        2 => check_conversion(pb::DeleteRangeRequest::decode(rest), convert::delete_request, Command::Delete),
        3 => check_conversion(pb::TxnRequest::decode(rest), convert::txn_request, Command::Txn),
        _ => {}
    }
}

fn check_conversion<M, R>(
    message: Result<M, prost::DecodeError>,
    convert: fn(M) -> Result<R, Status>,
    command: fn(R) -> Command,
) {
    let Ok(message) = message else { return };
    match convert(message) {
        Ok(request) => {
            let command = command(request);
            let _ = (validate(&command), command.size());
        }
        Err(status) => assert!(
            matches!(status.code(), Code::InvalidArgument | Code::NotFound | Code::OutOfRange),
            "{status}"
        ),
    }
}

/// Longer inputs are replayed unchanged only.
const MAX_MUTATED_BYTES: usize = 1024;

#[test]
fn corpus_inputs_keep_all_properties() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let seeds = api::seeds();
    let mut replayed: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, target) in api::TARGETS {
        let targets: Vec<_> = CONVERSIONS
            .iter()
            .filter(|(of, _)| of == name)
            .map(|(_, convert)| *convert)
            .chain([*target])
            .collect();
        let feed = |bytes: &[u8]| targets.iter().for_each(|target| target(bytes));
        let own = seeds.iter().filter(|(of, _)| of == name).map(|(_, bytes)| bytes.clone());
        let kept = fs::read_dir(corpus.join(name)).into_iter().flatten().flatten();
        let kept = kept.map(|entry| fs::read(entry.path()).expect("a corpus file can be read"));
        for bytes in own.chain(kept) {
            *replayed.entry(name).or_default() += 1;
            replay(&feed, &bytes);
        }
    }
    for (name, _) in api::TARGETS {
        assert!(replayed.get(name).is_some_and(|count| *count > 1), "no input for {name}");
    }
    for (name, _) in
        seeds.iter().map(|(name, _)| (*name, ())).chain(CONVERSIONS.iter().map(|(name, _)| (*name, ())))
    {
        assert!(replayed.contains_key(name), "{name} is not a fuzz target");
    }
}

fn replay(feed: &impl Fn(&[u8]), bytes: &[u8]) {
    feed(bytes);
    if bytes.len() > MAX_MUTATED_BYTES {
        return;
    }
    for end in 0..bytes.len() {
        feed(&bytes[..end]);
    }
    let mut changed = bytes.to_vec();
    for at in 0..changed.len() {
        for byte in [changed[at] ^ 1, changed[at] ^ 0x80, 0, 0xff] {
            let was = std::mem::replace(&mut changed[at], byte);
            feed(&changed);
            changed[at] = was;
        }
    }
}
