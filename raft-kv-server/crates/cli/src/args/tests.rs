//! Every command line is either parsed or rejected with a message. No definition fails only when
//! its command is used.

use std::ffi::OsString;

use clap::CommandFactory;
use proptest::prelude::*;
use proptest::sample::select;

use super::Cli;
use crate::failure::Kind;

/// Numbers, times, sizes, addresses and keys at or just beyond their limits.
const VALUES: &[&str] = &[
    "",
    "0",
    "-1",
    "7",
    "1f",
    "18446744073709551616",
    "9223372036854775807",
    "9223372036854775807d",
    "1e400",
    "0.0000000001s",
    "100%",
    "99999999999GiB",
    "16E",
    "2026-02-30T25:61:61Z",
    "9999-12-31T23:59:59Z",
    "-9999999-01-01",
    "127.0.0.1:1",
    "[::1]:65536",
    "https://",
    "a=b=c",
    "\\x",
    "\\777",
    ",",
    "-",
];

/// A command line: a path through the subcommands, followed by some arguments of the last one, each
/// with a value if it takes one.
fn line(ways: &[usize], arguments: &[(usize, OsString)]) -> Vec<OsString> {
    let mut command = Cli::command();
    command.build();
    let (mut command, mut line) = (&command, vec![OsString::from("raft-kv")]);

    for way in ways {
        let below: Vec<_> = command.get_subcommands().collect();
        let Some(next) = below.get(way % below.len().max(1)) else { break };
        line.push(next.get_name().into());
        command = next;
    }

    let known: Vec<_> = command.get_arguments().collect();
    for (which, value) in arguments {
        // The command `help` has no arguments.
        let Some(argument) = known.get(which % known.len().max(1)) else { break };
        line.extend(argument.get_long().map(|long| format!("--{long}").into()));
        if argument.get_action().takes_values() {
            line.push(value.clone());
        }
    }
    line
}

#[test]
fn help_lists_all_exit_codes() {
    for code in 0..=Kind::Incomplete.exit_code() {
        assert!(super::EXIT_CODES.contains(&format!("\n  {code}  ")), "{code}");
    }
}

#[test]
fn only_states_that_can_be_desired_are_suggested() {
    let line = ["raft-kv", "task", "desired", "web.1", "failed"].map(OsString::from);
    let message = Cli::read(&line).unwrap_err().to_string();
    assert!(message.contains("running, complete, shutdown, remove\n"), "{message}");
}

#[test]
fn command_definitions_are_valid() {
    Cli::command().debug_assert();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_arguments_never_panic(
        ways in prop::collection::vec(any::<usize>(), 3),
        arguments in prop::collection::vec(
            (any::<usize>(), prop_oneof![3 => select(VALUES).prop_map(OsString::from), 1 => any::<OsString>()]),
            0..6,
        ),
    ) {
        if let Err(rejected) = Cli::read(&line(&ways, &arguments)) {
            prop_assert!([0, 2].contains(&rejected.exit_code()) && !rejected.to_string().is_empty());
        }
    }
}
