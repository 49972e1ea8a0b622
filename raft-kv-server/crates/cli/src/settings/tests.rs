//! Which value a setting has if several places contain one.

use super::*;

/// Loads the settings of a command line, an environment and a configuration file.
fn load(words: &[&str], environment: &[(&str, &str)], file: &str) -> LoadedSettings {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("raft-kv.toml");
    std::fs::write(&path, file).unwrap();
    let words: Vec<OsString> =
        std::iter::once(&"raft-kv").chain(words).map(OsString::from).collect();
    let variable = |name: &str| {
        let entry = environment.iter().find(|(known, _)| *known == name);
        entry.map(|(_, value)| OsString::from(value))
    };
    load_from(&words, Some(&path), &variable).unwrap()
}

#[track_caller]
fn check(loaded: &LoadedSettings, name: &str, value: Option<&str>, source: Source) {
    let setting = loaded.values.iter().find(|setting| setting.name == name).unwrap();
    assert_eq!(setting.value.as_deref(), value, "{name}");
    assert_eq!(setting.source, source, "{name}");
}

#[test]
fn options_come_before_environment_file_and_default() {
    let option: &[&str] = &["start", "--listen-addr", "127.0.0.1:1"];
    let environment: &[_] = &[("RAFT_KV_LISTEN_ADDR", "127.0.0.1:2")];
    let file = "listen-addr = \"127.0.0.1:3\"";
    let port = |words: &[&str], environment: &[(&str, &str)], file: &str, source| {
        let loaded = load(words, environment, file);
        let addr = loaded.settings.listen.listen_addr();
        check(&loaded, "listen-addr", Some(&addr.to_string()), source);
        addr.port()
    };

    assert_eq!(port(option, environment, file, Source::Flag), 1);
    assert_eq!(port(option, environment, "", Source::Flag), 1);
    assert_eq!(port(option, &[], file, Source::Flag), 1);
    assert_eq!(port(option, &[], "", Source::Flag), 1);
    assert_eq!(port(&["start"], environment, file, Source::Environment), 2);
    assert_eq!(port(&["start"], environment, "", Source::Environment), 2);
    assert_eq!(port(&["start"], &[], file, Source::File), 3);
    assert_eq!(port(&["start"], &[], "", Source::Default), 2380);

    // An empty variable is the same as none.
    assert_eq!(port(&["start"], &[("RAFT_KV_LISTEN_ADDR", "")], file, Source::File), 3);

    for command in ["check", "show"] {
        assert_eq!(port(&["config", command], environment, file, Source::Environment), 2);
    }
}

#[test]
fn default_addresses_are_those_in_the_help() {
    let loaded = load(&["start"], &[], "");
    let listen = &loaded.settings.listen;
    check(&loaded, "listen-addr", Some(&listen.listen_addr().to_string()), Source::Default);
    check(&loaded, "etcd-addr", Some(&listen.etcd_addr().unwrap().to_string()), Source::Default);
}

#[test]
fn setting_that_is_not_in_the_file_has_its_default_again() {
    let listen = |file: Option<&Path>| {
        let words = ["raft-kv", "start"].map(OsString::from);
        load_from(&words, file, &|_| None).unwrap().settings.listen
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    let with_file = listen(Some(file.path()));
    assert_eq!(with_file.listen_addr, Some("0.0.0.0:2380".parse().unwrap()));
    assert_eq!(with_file.etcd_addr, Some("0.0.0.0:2379".parse().unwrap()));
    // The member uses what it remembers.
    let without = listen(None);
    assert_eq!(without.listen_addr, None);
    assert_eq!(without.etcd_addr, None);
}

#[test]
fn lists_are_replaced_and_not_merged() {
    let file = "join = [\"a:1\", \"b:1\"]\n\
                external-signer = \"s\"\n\
                external-signer-arg = [\"-k\", \"x,y\"]";
    let loaded = load(&["start"], &[], file);
    assert_eq!(loaded.settings.join, ["a:1", "b:1"]);
    assert_eq!(loaded.settings.signer.external_signer_arg, ["-k", "x,y"]);
    check(&loaded, "join", Some("a:1,b:1"), Source::File);
    let environment = [("RAFT_KV_JOIN", "c:1, https://d:1")];
    assert_eq!(load(&["start"], &environment, file).settings.join, ["c:1", "d:1"]);
    assert_eq!(load(&["start", "--join", "e:1"], &environment, file).settings.join, ["e:1"]);
}

#[test]
fn secret_in_the_environment_comes_before_the_file_that_the_configuration_names() {
    let (secret, file) = ([("RAFT_KV_TOKEN", "secret")], "token-file = \"from-file\"");
    let loaded = load(&["start"], &secret, file);
    assert_eq!(loaded.settings.token_file, None);
    check(&loaded, "token-file", Some("in RAFT_KV_TOKEN"), Source::Environment);
    check(&load(&["start"], &[], file), "token-file", Some("from-file"), Source::File);
    check(
        &load(&["start", "--token-file", "f"], &secret, file),
        "token-file",
        Some("f"),
        Source::Flag,
    );
}

#[test]
fn usual_variable_for_log_filters_works_too() {
    let (usual, own) = (("RUST_LOG", "warn"), ("RAFT_KV_LOG", "debug"));
    let file = "log = \"error\"";
    check(&load(&["start"], &[usual, own], file), "log", Some("debug"), Source::Environment);
    check(&load(&["start"], &[usual], file), "log", Some("warn"), Source::Environment);
    check(&load(&["start"], &[], file), "log", Some("error"), Source::File);
}

#[test]
fn all_problems_are_reported() {
    let environment = [("RAFT_KV_ETCD_ADDR", "nowhere"), ("RAFT_KV_TOKEN_FILE", "RAFTKV-1-secret")];
    let loaded = load(&["start"], &environment, "a = 1\nname = \"one\"\nscrub-rate = \"fast\"");
    assert_eq!(loaded.settings.listen.name.as_deref(), Some("one"));
    let failure = loaded.valid().unwrap_err();
    let parts = [
        "line 1: unknown setting a",
        "line 3: scrub-rate: expected a size",
        "RAFT_KV_ETCD_ADDR: expected IP:PORT or `off`",
        "RAFT_KV_TOKEN_FILE: expected the name of a file",
    ];
    for part in parts {
        assert!(failure.message.contains(part), "{failure} lacks {part:?}");
    }
    assert!(!failure.message.contains("RAFTKV-1-secret"), "{failure}");
}

#[test]
fn large_file_is_no_configuration_file() {
    let failure = load(&["start"], &[], &"#".repeat(70_000)).valid().unwrap_err();
    assert!(failure.message.contains("it is larger than 64 KiB"), "{failure}");
}

#[test]
fn missing_configuration_file_is_reported() {
    let words = ["raft-kv", "start"].map(OsString::from);
    let loaded = load_from(&words, Some(Path::new("no/such/file")), &|_| None).unwrap();
    assert!(loaded.valid().unwrap_err().message.contains("configuration file no/such/file"));
}
