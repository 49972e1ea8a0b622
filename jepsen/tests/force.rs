//! Replays the inputs of the checkers' fuzz targets as an ordinary test: their seeds, every file in
//! their corpora, and as many random histories.

// Included, because the crate of the fuzz targets depends on libFuzzer, which takes long to compile.
#[path = "../../fuzz/src/brute_force.rs"]
mod force;

use std::fs;
use std::path::Path;

use rand::{RngCore, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Random histories for each checker.
const BY_CHANCE: u64 = 3000;

#[test]
fn checkers_and_brute_force_agree() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus");
    for (name, target) in force::TARGETS {
        let own = force::seeds().into_iter().filter(|(of, _)| of == name).map(|(_, bytes)| bytes);
        let kept = fs::read_dir(corpus.join(name)).into_iter().flatten().flatten();
        let kept = kept.map(|entry| fs::read(entry.path()).expect("a corpus file can be read"));
        let met = own.chain(kept).inspect(|bytes| target(bytes)).count();
        assert!(met > 1, "{name} has no inputs");
        for seed in 0..BY_CHANCE {
            let mut bytes = [0; 120];
            ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut bytes);
            target(&bytes);
        }
    }
}
