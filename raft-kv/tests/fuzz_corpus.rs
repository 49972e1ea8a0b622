//! Replays the inputs of the fuzz targets as a normal test: the seeds and all files in
//! `fuzz/corpus/`. Each input is also tested truncated at every length and with every byte changed,
//! except for targets whose bytes encode choices. To keep a crash that a fuzzer has found, add its
//! file to the corpus.

// Included, because the crate of the fuzz targets depends on this one and on libFuzzer.
#[path = "../../fuzz/src/targets.rs"]
mod targets;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use raft_kv_net::mutation::Mutation;
use raft_kv_replica::wire::PeerFrame;
use raft_kv_sim::mutation;
use raft_kv_store::EntryData;
use raft_kv_types::codec::Wire;

/// Longer inputs are replayed unchanged only.
const MUTATED_UP_TO: usize = 4096;

#[test]
fn all_corpus_inputs_pass() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let mut met: BTreeMap<&str, usize> = BTreeMap::new();
    let mut replay = |name: &'static str, target: fn(&[u8]), bytes: &[u8]| {
        *met.entry(name).or_default() += 1;
        target(bytes);
        if bytes.len() > MUTATED_UP_TO || targets::BY_CHOICE.contains(&name) {
            return;
        }
        for end in 0..bytes.len() {
            target(&bytes[..end]);
        }
        let mut changed = bytes.to_vec();
        for at in 0..changed.len() {
            for byte in [changed[at] ^ 1, changed[at] ^ 0x80, 0, 0xff] {
                let was = std::mem::replace(&mut changed[at], byte);
                target(&changed);
                changed[at] = was;
            }
        }
    };
    let seeds = targets::seeds();
    for (name, target) in targets::TARGETS {
        for (_, bytes) in seeds.iter().filter(|(of, _)| of == name) {
            replay(name, *target, bytes);
        }
        // A target without a corpus directory has only seeds.
        for entry in fs::read_dir(corpus.join(name)).into_iter().flatten().flatten() {
            replay(name, *target, &fs::read(entry.path()).expect("a corpus file can be read"));
        }
    }
    for (name, _) in targets::TARGETS {
        assert!(met.get(name).is_some_and(|count| *count > 1), "{name} has no inputs");
    }
    let known: Vec<&str> = targets::TARGETS.iter().map(|(name, _)| *name).collect();
    for (name, _) in &seeds {
        assert!(known.contains(name), "a seed for {name}, which is not a target");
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
    ("consensus", mutation::SkipMessageValidation),
    ("consensus", mutation::SendBeforeDurable),
    ("consensus", mutation::ForgetVote),
    ("log_files", mutation::IgnoreMarker),
    ("log_files", mutation::SkipSeals),
    ("keys", mutation::IgnoreVersionEnd),
    ("certificate_chain", raft_kv_net::mutation::AcceptAnyRoot),
];

#[test]
fn committed_inputs_detect_mutations() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    let seeds = targets::seeds();
    for (name, bug) in SHOWN {
        let (_, target) = targets::TARGETS.iter().find(|(of, _)| of == name).expect("it is a target");
        let kept = fs::read_dir(corpus.join(name)).into_iter().flatten().flatten();
        let kept = kept.map(|entry| fs::read(entry.path()).expect("a corpus file can be read"));
        let own = seeds.iter().filter(|(of, _)| of == name).map(|(_, bytes)| bytes.clone());
        let shown = own
            .chain(kept)
            .any(|bytes| mutation::with(Some(*bug), || std::panic::catch_unwind(|| target(&bytes))).is_err());
        assert!(shown, "no input of {name} detects {bug:?}");
    }
}
