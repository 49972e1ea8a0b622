//! Requests that exceed a limit. Each is rejected with the value, the limit and a solution, and
//! changes nothing.

use raft_kv::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use crate::process::one_member;

#[test]
#[ignore = "slow"]
fn requests_beyond_a_limit_are_rejected() {
    let (_dir, one) = one_member();
    one.cli(&["put", "k", "v"]).json();
    let before = one.revision();

    let long_key = "k".repeat(MAX_KEY_BYTES + 1);
    let key_limit =
        format!("the key has {} bytes, the limit is {MAX_KEY_BYTES}", MAX_KEY_BYTES + 1);
    one.cli(&["put", &long_key, "v"]).assert_fails(1, &[&key_limit, "use a shorter key"]);
    one.cli(&["del", &long_key]).assert_fails(1, &[&key_limit]);
    let long_value = vec![b'v'; MAX_VALUE_BYTES + 1];
    let value_limit =
        format!("the value has {} bytes, the limit is {MAX_VALUE_BYTES}", MAX_VALUE_BYTES + 1);
    one.cli_with_input(&["put", "k", "-"], &long_value)
        .assert_fails(1, &[&value_limit, "split it"]);
    let huge = vec![b'v'; 16 * 1024 * 1024];
    one.cli_with_input(&["put", "k", "-"], &huge)
        .assert_fails(1, &["the value has 16777216 bytes"]);

    one.cli(&["put", "", "v"]).assert_fails(1, &["the key is empty"]);
    one.cli(&["get", ""]).assert_fails(1, &["the key is empty"]);
    one.cli(&["get", "k", "--rev", "99999999"]).assert_fails(1, &["does not exist yet"]);
    one.cli(&["watch", "k", "--rev", "-5"]).assert_fails(1, &["invalid revision -5"]);
    one.cli(&["compact", "99999999"]).assert_fails(1, &["does not exist yet"]);
    one.cli(&["lease", "grant", "9999999999999"]).assert_fails(1, &["ttl", "it must be from"]);
    one.cli(&["put", "k", "v", "--lease", "7b"]).assert_fails(6, &["lease 7b does not exist"]);
    one.cli(&["put", "none", "--ignore-value"]).assert_fails(6, &["the key does not exist"]);
    let twice = b"\nput a 1\nput a 2\n";
    one.cli_with_input(&["txn"], twice).assert_fails(1, &["changes the key", "twice"]);
    let many = format!("\n{}", "get k\n".repeat(129));
    one.cli_with_input(&["txn"], many.as_bytes()).assert_fails(1, &["129", "the limit is 128"]);
    one.cli_with_input(&["txn"], b"\nfrobnicate k\n")
        .assert_fails(2, &["line 2", "unknown request"]);
    one.cli(&["member", "promote", "0000000000000001"])
        .assert_fails(6, &["no member has the ID or name"]);

    assert_eq!(one.revision(), before, "a rejected request changed data");
    assert_eq!(one.value("k"), "v");
}
