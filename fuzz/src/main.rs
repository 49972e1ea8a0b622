//! Runs libFuzzer on the target in the variable `RAFT_KV_FUZZ_TARGET`.
#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = std::env::var("RAFT_KV_FUZZ_TARGET").unwrap_or_default();
    raft_kv_fuzz::target(&name).expect("RAFT_KV_FUZZ_TARGET names a target")
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));
