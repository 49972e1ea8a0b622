//! The fuzz target `revision_order`; see `brute_force::check_revision_order`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| raft_kv_fuzz::brute_force::check_revision_order(bytes));
