//! Parses the command line. The connection options may also precede the command. If an unknown word
//! has a meaning in etcdctl, Docker Swarm or Consul, the error names the equivalent raft-kv
//! command.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};

use super::{Cli, connection_options};

/// Commands that users know from other tools, and what to use instead.
const KNOWN_ELSEWHERE: [(&[&str], &str); 27] = [
    (&["init", "join", "run", "agent", "server", "serve"], "`raft-kv start` runs a member"),
    (&["ls", "list", "members", "peers"], "`raft-kv member ls` lists the members"),
    (
        &["rm", "remove", "leave", "force-leave"],
        "`raft-kv member rm` removes a member, `raft-kv node rm` a client or worker",
    ),
    (
        &["promote", "node promote"],
        "`raft-kv member promote` makes a learner a voter; `raft-kv member add` adds a machine as \
         a member",
    ),
    (
        &["demote", "node demote"],
        "`raft-kv member rm` removes a member; with an empty data directory, its machine can join \
         again in another role",
    ),
    (&["info", "ps"], "`raft-kv status` shows the status"),
    (
        &["endpoint", "status members"],
        "`raft-kv status` shows all members, and `raft-kv status health` checks them",
    ),
    (&["join-token"], "`raft-kv token create` creates a join token"),
    (
        &["unlock", "unlock-key"],
        "`raft-kv autolock unlock` unlocks a member; `raft-kv autolock show-key` prints the key",
    ),
    (&["make-mirror", "mirror"], "`etcdctl make-mirror` works with raft-kv"),
    (&["node inspect"], "`raft-kv node show` shows a node"),
    (&["state get", "state inspect"], "`raft-kv state show` shows an object"),
    (&["task get", "task inspect"], "`raft-kv task show` shows a task"),
    (&["worker get", "worker inspect"], "`raft-kv worker show` shows a worker"),
    (&["health"], "`raft-kv status health` checks all members"),
    (
        &["snapshot", "save", "restore"],
        "`raft-kv backup create`, `verify` and `restore` do the same as snapshots in etcd",
    ),
    (
        &["limits", "limit", "usage", "quota show"],
        "`raft-kv status --verbose` shows the usage and the quota",
    ),
    (&["delete"], "`raft-kv del` deletes keys"),
    (&["set"], "`raft-kv put` writes a key"),
    (&["kv"], "`raft-kv get`, `put`, `del` and `watch` need no `kv`"),
    (&["compaction"], "`raft-kv compact` does the same"),
    (&["defrag"], "there is nothing to defragment: space is released automatically"),
    (
        &["alarm"],
        "`raft-kv status` lists disks that are nearly full; `etcdctl alarm` works as well",
    ),
    (
        &["user", "role", "auth"],
        "`etcdctl` manages users, roles and permissions of this cluster; `raft-kv passwd` sets a \
         password",
    ),
    (&["elect"], "`etcdctl elect` works with this cluster"),
    (&["swarm"], "`raft-kv start`, `token`, `ca` and `autolock` need no `swarm`"),
    (&["service", "stack", "secret"], "`raft-kv state` manages the objects of an orchestrator"),
];

impl Cli {
    /// Parses a command line, whose first word is the program.
    pub fn read(words: &[OsString]) -> Result<Self, clap::Error> {
        let mut root = super::help::with_groups(Self::command());
        let parsed = root.try_get_matches_from_mut(words);
        let mut matches = parsed.map_err(|error| with_tip(error, &root, words))?;

        if let Some(why) = unused_option(&root, &matches) {
            return Err(root.error(ErrorKind::ArgumentConflict, why));
        }
        Self::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut root))
    }
}

/// Returns an error message if a connection option precedes a command that does not use it.
fn unused_option(root: &Command, matches: &ArgMatches) -> Option<String> {
    let path = std::iter::successors(matches.subcommand(), |(_, below)| below.subcommand());
    let names: Vec<&str> = path.map(|(name, _)| name).collect();
    let command = names.iter().try_fold(root, |command, name| command.find_subcommand(name))?;

    let is_given = |option: &Arg| matches.value_source(option.get_id().as_str()).is_some();
    let option = connection_options().into_iter().filter(is_given).find(|option| {
        let own = command.get_arguments().find(|own| own.get_id() == option.get_id());
        !own.is_some_and(Arg::is_global_set)
    })?;

    let name = names.join(" ");
    let option = option.get_long()?.to_owned();
    let has_own = command.get_arguments().any(|own| own.get_long() == Some(option.as_str()));
    Some(if has_own {
        format!("'--{option}' must follow '{name}', which has an option of that name")
    } else {
        format!("'--{option}' can't be used with '{name}', which does not connect as a client")
    })
}

/// Adds a tip to the error that suggests what the user probably meant.
fn with_tip(mut error: clap::Error, root: &Command, words: &[OsString]) -> clap::Error {
    let tip = match (
        error.kind(),
        error.get(ContextKind::InvalidSubcommand),
        error.get(ContextKind::InvalidArg),
    ) {
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(unknown)), _) => {
            let before = words.iter().skip(1).take_while(|word| *word != unknown.as_str());
            let command = before.filter_map(|word| Some(root.find_subcommand(word)?.get_name()));
            let command = command.chain([unknown.as_str()]).collect::<Vec<_>>().join(" ");
            let entry = KNOWN_ELSEWHERE.iter().find(|(known, _)| known.contains(&command.as_str()));
            entry.map(|(_, tip)| *tip)
        }
        (ErrorKind::UnknownArgument, _, Some(ContextValue::String(unknown))) => {
            let is_same = |option: &Arg| option.get_long() == unknown.strip_prefix("--");
            let mut before = words.iter().take_while(|word| *word != unknown.as_str());
            let tip = if before.any(|word| word == "--") {
                "options must precede `--`"
            } else {
                "this command does not connect as a client, so it has no connection options"
            };
            connection_options().iter().any(is_same).then_some(tip)
        }
        _ => None,
    };

    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::args::ConnectArgs;

    fn read(line: &str) -> Result<Cli, String> {
        let words: Vec<OsString> =
            format!("raft-kv {line}").split(' ').map(OsString::from).collect();
        Cli::read(&words).map_err(|error| error.to_string())
    }

    #[test]
    fn connection_options_precede_or_follow_the_command() {
        for line in [
            "--endpoints a:1 --key k --timeout 90s member ls",
            "member --endpoints a:1 --key k --timeout 90s ls",
            "member ls --endpoints a:1 --key k --timeout 90s",
            "--key k --endpoints b:1 --timeout 90s member ls --endpoints a:1",
        ] {
            let crate::args::Command::Member(args) = read(line).unwrap().command else {
                panic!("{line}")
            };
            let ConnectArgs { endpoints, client_key, timeout, cert, .. } = args.connect;
            assert_eq!(endpoints.as_deref(), Some("a:1"), "{line}");
            assert_eq!(cert, None, "{line}");
            assert_eq!(client_key, Some("k".into()), "{line}");
            assert_eq!(timeout, Some(Duration::from_secs(90)), "{line}");
        }
        read("--data-dir d backup create f").unwrap();
        read("--endpoints a:1 enroll --name n --out d").unwrap();
    }

    #[test]
    fn commands_without_a_client_have_no_connection_options() {
        for (line, expect) in [
            ("--endpoints a:1 check --data-dir d", "'--endpoints' can't be used with 'check'"),
            ("--timeout 5s backup verify f", "'--timeout' can't be used with 'backup verify'"),
            ("check --data-dir d --endpoints a:1", "no connection options"),
            ("--timeout 5s token generate", "'--timeout' can't be used with 'token generate'"),
            ("token generate --endpoints a:1", "no connection options"),
            ("--data-dir d start", "'--data-dir' must follow 'start'"),
            ("put -- -a b --data-dir d", "options must precede `--`"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(expect), "{error}");
        }
    }

    #[test]
    fn words_of_other_tools_lead_to_the_right_command() {
        for (line, expect) in [
            ("init --data-dir d", "`raft-kv start`"),
            ("snapshot save f", "`raft-kv backup create`"),
            ("remove x", "`raft-kv member rm`"),
            ("node promote x", "`raft-kv member promote`"),
            ("--endpoints a:1 node demote x", "`raft-kv member rm`"),
            ("--endpoints a:1 members", "`raft-kv member ls`"),
            // Close to another command of this program.
            ("info", "`raft-kv status`"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(expect) && !error.contains("similar"), "{error}");
        }
        let error = read("member delete x").unwrap_err();
        assert!(!error.contains("raft-kv del"), "{error}");
    }

    #[test]
    fn table_of_other_tools_fits_the_commands() {
        let root = Cli::command();
        let exists = |words: &str| {
            words
                .split(' ')
                .try_fold(&root, |command, word| command.find_subcommand(word))
                .is_some()
        };
        for (words, tip) in KNOWN_ELSEWHERE {
            assert!(!words.iter().any(|words| exists(words)), "{words:?}");
            for code in tip.split('`').filter_map(|part| part.strip_prefix("raft-kv ")) {
                let command = code.split(" --").next().unwrap();
                assert!(exists(command), "{code}");
            }
        }
    }
}
