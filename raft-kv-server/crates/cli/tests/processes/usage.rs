//! Error messages for invalid command lines.

use crate::process::{raft_kv, raft_kv_with_input};

#[test]
fn usage_errors_are_printed_as_text_and_json() {
    for (args, part) in [
        (&["get"][..], "<KEY>"),
        (&["frobnicate"], "frobnicate"),
        (&["get", "k"], "--endpoints (or RAFT_KV_ENDPOINTS), --cert-dir"),
        (&["get", "k", "--data-dir", "d", "--key", "k"], "cannot be used with"),
        (&["put", "k"], "<VALUE"),
        (&["put", "--escaped", "\\x6", "v"], "KEY: \\x requires two hexadecimal digits"),
        (&["put", "--escaped", "k", "\\?"], "VALUE: unknown escape"),
        (
            &[
                "get",
                "k",
                "--endpoints",
                "http://h:1",
                "--cacert",
                "a",
                "--cert",
                "b",
                "--key",
                "c",
            ],
            "plain HTTP",
        ),
        (&["watch", "k", "--events", "0"], "--events"),
        (&["lease", "revoke", "xyz"], "hexadecimal digits"),
        (&["ca", "rotate", "--ca-cert", "f"], "--ca-key"),
        (&["--endpoints", "h:1", "check", "--data-dir", "d"], "can't be used with 'check'"),
        (&["snapshot", "save", "f"], "`raft-kv backup create`"),
        (&["ca", "rotate", "--deadline", "soon"], "90s"),
        (&["cert", "renew", "--data-dir", "d"], "--cert-dir"),
        (&["cert", "issue", "n", "--out", "d", "--role", "worker"], "--role"),
        (&["start", "--data-dir", "d", "--listen-addr", "nowhere"], "expected IP:PORT"),
        (&["start", "--data-dir", "d", "--token-file", "Cargo.toml"], "add `--join HOST:PORT"),
        (&["start", "--data-dir", "d", "--token-file", "t", "--join", "h"], "no port"),
        (
            &["start", "--data-dir", "d", "--join", "h:1"],
            "--token-file FILE, or in the environment",
        ),
        (&["start", "--data-dir", "d", "--token", "t"], "--token-file"),
        (&["start", "--config", "no/such/file"], "configuration file no/such/file"),
        (&["config", "check", "--ca-key", "k", "--data-dir", "d"], "--ca-key requires --ca-cert"),
    ] {
        let output = raft_kv(args);
        output.assert_fails(2, &[part]);
        assert_eq!(output.stdout, "", "{args:?}");

        let json = raft_kv(&[args, &["--json"]].concat());
        json.assert_fails(2, &[]);
        let error: serde_json::Value = serde_json::from_str(json.stderr.trim()).unwrap();
        assert_eq!(error["error"]["kind"], "usage", "{error}");
        assert_eq!(error["error"]["retry"], false, "{error}");
        assert!(error["error"]["message"].as_str().unwrap().contains(part), "{error}");
    }

    raft_kv_with_input(&["txn"], b"\nput").assert_fails(2, &["line 2"]);
    raft_kv(&["txn", "--file", "no/such/file"]).assert_fails(2, &["failed to open no/such/file"]);
}

#[test]
fn join_token_in_an_argument_is_rejected_and_not_repeated() {
    let token = format!("RAFTKV-1-{}-{}", "a".repeat(52), "b".repeat(40));
    for args in [
        &["start", "--data-dir", "d", "--token", &token][..],
        &["start", "--data-dir", "d", &token],
        &["token", "revoke", &token],
    ] {
        let output = raft_kv(args);
        output.assert_fails(2, &["contains a join token", "--token-file"]);
        assert!(!output.stderr.contains(&token[20..40]), "{output:?}");
    }
}

#[test]
fn a_build_without_a_feature_says_so() {
    for (feature, is_built, line) in [
        ("cloud-storage", cfg!(feature = "cloud-storage"), "backup verify s3:///a"),
        ("otlp", cfg!(feature = "otlp"), "start --trace-endpoint ftp://host"),
    ] {
        let output = raft_kv(&line.split(' ').collect::<Vec<_>>());
        let is_missing = output.stderr.contains(&format!("built without the feature {feature}"));
        assert!(output.code == Some(2) && is_missing != is_built, "{output:?}");
    }
}
