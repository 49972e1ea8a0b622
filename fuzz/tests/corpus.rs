//! Replays the inputs of the fuzz targets as normal tests: the seeds and the archives in `corpus/`.
//! To keep a crash that a fuzzer has found, add its file with `tar -rf`.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::sync::LazyLock;

use prost::Message;
use raft_kv_engine::wire::PeerFrame;
use raft_kv_fuzz::{all_targets, api, brute_force, targets};
use raft_kv_grpc::etcdserverpb as pb;
use raft_kv_server::etcd::convert;
use raft_kv_sim::mutation::{self, Mutation};
use raft_kv_store::{Command, EntryData, validate};
use raft_kv_types::codec::Wire;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tonic::{Code, Status};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus");
/// Longer inputs of the library's targets are replayed unchanged only.
const MUTATED_UP_TO: usize = 4096;
/// The same for the targets of the etcd API.
const API_MUTATED_UP_TO: usize = 1024;
/// Random histories for each checker.
const BY_CHANCE: u64 = 3000;

static SEEDS: LazyLock<Vec<(&str, Vec<u8>)>> =
    LazyLock::new(|| [targets::seeds(), api::seeds(), brute_force::seeds()].concat());

/// The seeds and the committed corpus of a target.
fn inputs(name: &str) -> Vec<Vec<u8>> {
    let seeds = SEEDS.iter().filter(|(of, _)| *of == name).map(|(_, bytes)| bytes.clone());
    let mut inputs = Vec::from_iter(seeds);
    for file in tar::Archive::new(fs::File::open(format!("{CORPUS}/{name}.tar")).unwrap())
        .entries()
        .unwrap()
    {
        let mut bytes = Vec::new();
        file.unwrap().read_to_end(&mut bytes).unwrap();
        inputs.push(bytes);
    }
    assert!(inputs.len() > 1, "{name} has no inputs");
    inputs
}

/// Runs all inputs of a target. Short ones also run truncated at every length, and with every byte
/// changed.
fn replay(name: &str, target: fn(&[u8]), mutated_up_to: usize) {
    for mut bytes in inputs(name) {
        target(&bytes);
        if bytes.len() > mutated_up_to {
            continue;
        }
        for at in 0..bytes.len() {
            target(&bytes[..at]);
            let was = bytes[at];
            for byte in [was ^ 1, was ^ 0x80, 0, 0xff] {
                bytes[at] = byte;
                target(&bytes);
            }
            bytes[at] = was;
        }
    }
}

/// `cargo xtask fuzz` finds the targets by their archives.
#[test]
fn targets_seeds_and_corpora_have_the_same_names() {
    let targets: BTreeSet<String> =
        all_targets().into_iter().map(|(name, _)| name.to_owned()).collect();
    let corpora = fs::read_dir(CORPUS)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    assert_eq!(targets, corpora.map(|file| file.replace(".tar", "")).collect());
    for (name, _) in SEEDS.iter() {
        assert!(targets.contains(*name), "a seed for {name}, which is not a target");
    }
}

#[test]
fn all_corpus_inputs_pass() {
    for (name, target) in targets::TARGETS {
        replay(name, *target, if targets::BY_CHOICE.contains(name) { 0 } else { MUTATED_UP_TO });
    }
}

#[test]
fn api_inputs_keep_all_properties() {
    for (name, target) in api::TARGETS {
        replay(name, *target, API_MUTATED_UP_TO);
    }
    replay("api_kv", kv, API_MUTATED_UP_TO);
}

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
        2 => check_conversion(
            pb::DeleteRangeRequest::decode(rest),
            convert::delete_request,
            Command::Delete,
        ),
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

#[test]
fn checkers_and_brute_force_agree() {
    for (name, target) in brute_force::TARGETS {
        replay(name, *target, 0);
        for seed in 0..BY_CHANCE {
            let mut bytes = [0; 120];
            ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut bytes);
            target(&bytes);
        }
    }
}

#[test]
fn all_seeds_can_be_decoded() {
    for (name, bytes) in targets::seeds() {
        let decoded = match name {
            "proposals" | "state_machine" => EntryData::from_bytes(bytes.into()).is_ok(),
            "peer_frame" => PeerFrame::from_bytes(bytes.into()).is_ok(),
            _ => true,
        };
        assert!(decoded, "{name}: a seed can't be decoded");
    }
}

/// Mutations that the committed inputs of a target must detect. Otherwise its checks prove nothing.
const SHOWN: &[(&str, Mutation)] = &[
    ("consensus", mutation::SendBeforeDurable),
    ("consensus", mutation::ForgetVote),
    ("log_files", mutation::IgnoreMarker),
    ("keys", mutation::IgnoreVersionEnd),
];

#[test]
fn committed_inputs_detect_mutations() {
    for (name, bug) in SHOWN {
        let target = raft_kv_fuzz::target(name).expect("it is a target");
        let fails = |bytes: &Vec<u8>| {
            mutation::with(Some(*bug), || std::panic::catch_unwind(|| target(bytes))).is_err()
        };
        assert!(inputs(name).iter().any(fails), "no input of {name} detects {bug:?}");
    }
}
