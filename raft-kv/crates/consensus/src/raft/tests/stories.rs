//! Protocol stories: the text files in `raft/testdata`. Each one contains commands and, after a
//! line `----`, the events that they cause, one a line.
//!
//! `UPDATE_EXPECTED=1 cargo test -p raft-kv stories` writes the events of this build into the
//! files. Review the difference like code. [`Story::run`] lists the commands. `expect` and `never`
//! must hold in every case.

use std::path::PathBuf;

use raft_kv_types::{ConfChange, ConfProposal, ConfState, MemberRecord, NodeId, RaftRole};

use super::cluster::{Envelope, RaftCluster};
use crate::limits::{ELECTION_TICKS, LEADER_PROBE_TICKS};
use crate::raft::RaftInput;

#[derive(Default)]
struct Story {
    cluster: RaftCluster,
    /// Messages that are delayed until `release`.
    held: Vec<Envelope>,
    /// The events that were written so far.
    shown: Vec<String>,
}

fn id(text: &str) -> NodeId {
    NodeId(text.parse().unwrap_or_else(|_| panic!("{text:?} is not a member")))
}

fn ids(text: &str) -> Vec<NodeId> {
    text.split(',').filter(|text| !text.is_empty()).map(id).collect()
}

/// The value of the option `name=value`; empty if it is missing.
fn option<'a>(words: &[&'a str], name: &str) -> &'a str {
    words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// The messages that `cut=` loses: all from and to a member (`cut=1`), those from one member to
/// another (`cut=1>3`), or those with entries (`cut=entries`).
fn is_lost(cut: &str, envelope: &Envelope) -> bool {
    match cut.split_once('>') {
        Some((from, to)) => (envelope.from, envelope.to) == (id(from), id(to)),
        None if cut.is_empty() => false,
        None if cut == "entries" => envelope.message.entry_count() > 0,
        None => [envelope.from, envelope.to].contains(&id(cut)),
    }
}

impl Story {
    fn run(&mut self, command: &str) {
        let words: Vec<&str> = command.split_whitespace().collect();
        let lost = |envelope: &Envelope| is_lost(option(&words, "cut"), envelope);
        let cluster = &mut self.cluster;

        match words[..] {
            // A new cluster. With `leader=`, that member leads in term 2, and entry 2 is committed.
            ["cluster", ..] => self.create(&words),
            // Runs commands repeatedly, separated by semicolons.
            ["repeat", times, ..] => {
                let (_, commands) = command.split_once(times).expect("it is in the command");
                for _ in 0..times.parse().expect("a number") {
                    for command in commands.split(';') {
                        self.run(command);
                    }
                }
            }
            // Adds a member that waits for its first snapshot.
            ["add", member] => cluster.add_blank(id(member)),
            ["start", member] => cluster.start(id(member)),
            // The state machine falls back to the entry `applied`.
            ["crash", member, applied] => {
                cluster.crash(id(member), applied.parse().expect("an index"))
            }
            ["campaign", member] => cluster.step(id(member), RaftInput::Campaign),
            ["propose", member, text] => cluster.propose(id(member), text),
            ["read", member] => cluster.read(id(member)),
            ["transfer", member] => cluster.step(id(member), RaftInput::Transfer { to: None }),
            ["change", change, member] => {
                let change = match change {
                    "add-learner" => ConfChange::AddLearner(MemberRecord {
                        id: id(member),
                        ..Default::default()
                    }),
                    "promote" => ConfChange::Promote(id(member)),
                    "remove" => ConfChange::Remove(id(member)),
                    _ => panic!("{change:?} is not a membership change"),
                };
                let leader = cluster.leader().expect("a leader");
                let proposal = ConfProposal { change, request: None };
                cluster.step(leader, RaftInput::ProposeConf { proposal });
            }
            // Makes a snapshot up to an entry, and drops the log before it.
            ["compact", member, index] => {
                let meta = cluster.meta(index.parse().expect("an index"));
                cluster.step(id(member), RaftInput::SnapshotMade(meta.clone()));
                cluster.step(id(member), RaftInput::Truncate(meta));
            }
            // Completes the first writes of a member.
            ["sync", member, count] => cluster.sync(id(member), count.parse().expect("a number")),
            // Delivers, syncs and applies everything.
            ["settle", ..] => cluster.settle(&lost),
            ["tick", count, ..] => cluster.ticks(count.parse().expect("a number"), &lost),
            // Delays all messages that are in flight.
            ["hold"] => self.held = std::mem::take(&mut cluster.in_flight),
            ["release"] => self.held.drain(..).for_each(|envelope| cluster.deliver(envelope)),
            // Tells a member that the process of another one has exited.
            ["exited", gone, member] => {
                cluster.step(id(member), RaftInput::ProcessExited(id(gone)))
            }
            ["replace", gone, when, ..] => {
                self.replace(id(gone), when, &ids(option(&words, "informed")))
            }
            ["messages"] => {
                let count = cluster.in_flight.len();
                cluster.transcript.push(format!("{count} messages in flight"));
            }
            ["status"] => self.status(),
            ["expect", ..] => assert!(self.has(&command["expect ".len()..]), "{command}"),
            ["never", ..] => assert!(!self.has(&command["never ".len()..]), "{command}"),
            _ => panic!("{command:?} is not a command"),
        }
    }

    fn create(&mut self, words: &[&str]) {
        let conf = ConfState {
            voters: ids(option(words, "voters")),
            learners: ids(option(words, "learners")),
        };
        self.cluster = RaftCluster::new(1, &conf);
        if let [leader] = ids(option(words, "leader"))[..] {
            self.cluster.step(leader, RaftInput::Campaign);
            self.cluster.settle(&|_| false);
            assert_eq!(self.cluster.leader(), Some(leader));
            self.cluster.transcript.clear();
        }
    }

    /// Ticks until another member leads. The members in `told` learn that the process of `gone` has
    /// exited when they ask. The new leader must come `soon`, which is after the probe, or `late`,
    /// which is not before the election timeout.
    fn replace(&mut self, gone: NodeId, when: &str, informed: &[NodeId]) {
        let mut ticks = 0;
        loop {
            self.cluster.ticks(1, &|_| false);
            ticks += 1;
            if self.cluster.leader().is_some() {
                break;
            }
            for id in std::mem::take(&mut self.cluster.leader_checks)
                .iter()
                .filter(|id| informed.contains(id))
            {
                self.cluster.step(*id, RaftInput::ProcessExited(gone));
            }
        }

        match when {
            "soon" => assert!(ticks <= LEADER_PROBE_TICKS + 6, "it took {ticks} ticks"),
            "late" => assert!(ticks >= ELECTION_TICKS, "it took only {ticks} ticks"),
            _ => panic!("{when:?} is neither soon nor late"),
        }
    }

    /// Writes the role, the term and the configuration of each running member.
    fn status(&mut self) {
        for id in self.cluster.alive() {
            let status = self.cluster.core(id).status();
            let ConfState { voters, learners, .. } = &status.conf;
            let list = |ids: &[NodeId]| {
                ids.iter().map(|id| id.0.to_string()).collect::<Vec<_>>().join(",")
            };
            let role = match status.role {
                RaftRole::Leader => "leads".into(),
                role => format!("is {role:?}"),
            };
            self.cluster.transcript.push(format!(
                "{} {role} in term {}, voters={} learners={}",
                id.0,
                status.term,
                list(voters),
                list(learners)
            ));
        }
    }

    fn has(&self, text: &str) -> bool {
        self.shown.iter().chain(&self.cluster.transcript).any(|event| event.contains(text))
    }
}

/// Runs a story and returns its text with the events that really happened.
fn play(text: &str) -> String {
    let mut story = Story::default();
    let mut played = String::new();
    let mut lines = text.lines();

    while let Some(line) = lines.next() {
        played.push_str(line);
        played.push('\n');
        if line == "----" {
            for event in std::mem::take(&mut story.cluster.transcript) {
                played.push_str(&event);
                played.push('\n');
                story.shown.push(event);
            }
            if lines.by_ref().any(str::is_empty) {
                played.push('\n');
            }
        } else if !line.is_empty() && !line.starts_with('#') {
            story.run(line);
        }
    }

    assert!(
        story.cluster.transcript.is_empty(),
        "the last commands have no line `----` after them"
    );
    played
}

fn dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/raft/testdata")
}

/// Runs the story in the file `name` and panics if anything else happens.
pub(super) fn check(name: &str) {
    let text = std::fs::read_to_string(dir().join(name)).expect("the story exists");
    let played = play(&text);
    let same =
        text.lines().zip(played.lines()).take_while(|(expected, found)| expected == found).count();
    assert!(
        played == text,
        "testdata/{name}:{}: something else happened (UPDATE_EXPECTED=1 writes it to the file)\n\
         {played}",
        same + 1
    );
}

#[test]
fn stories_happen_as_written() {
    let update = std::env::var_os("UPDATE_EXPECTED").is_some();
    let mut count = 0;
    for file in std::fs::read_dir(dir()).expect("the directory exists") {
        let path = file.expect("it can be listed").path();
        if update {
            let text = std::fs::read_to_string(&path).expect("it can be read");
            std::fs::write(&path, play(&text)).expect("it can be written");
        }
        check(path.file_name().and_then(|name| name.to_str()).expect("plain names"));
        count += 1;
    }
    assert!(count > 0, "there are stories");
}
