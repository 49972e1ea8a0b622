//! Rollback points on the command line, with real processes: inspection, rollback and undo. Error
//! messages must say what to do.

use std::process::Command;

use crate::client_files::ClientFiles;
use crate::process::{Member, json_lines, one_member, path_str, run, text_field, wait_until};

fn value(member: &Member, key: &str) -> Option<String> {
    let response = member.cli(&["get", key]);
    (response.code == Some(0))
        .then(|| response.json()["kvs"][0]["value"].as_str().unwrap().to_owned())
}

fn names(member: &Member) -> Vec<String> {
    let list = member.cli(&["rollback", "point", "ls"]).json();
    list["points"].as_array().unwrap().iter().map(|point| text_field(point, "name")).collect()
}

#[test]
fn rollback_and_its_undo_restore_keys() {
    let (_dir, member) = one_member();
    for (key, text) in [("app/a", "1"), ("app/b", "1"), ("other", "1")] {
        member.cli(&["put", key, text]).json();
    }
    let created =
        member.cli(&["rollback", "point", "create", "v1", "--comment", "before v2"]).json();
    assert_eq!(created["name"], "v1", "{created}");
    assert_eq!(created["author"], "one", "{created}");
    let at = created["revision"].as_i64().unwrap();
    member.cli(&["put", "app/a", "2"]).json();
    member.cli(&["del", "app/b"]).json();
    member.cli(&["put", "app/c", "2"]).json();
    member.cli(&["put", "other", "2"]).json();
    let current = member.revision();
    member.cli(&["compact", &current.to_string()]).json();

    // The revision of the point is readable after the compaction.
    let old = member.cli(&["get", "app/b", "--rev", &at.to_string()]).json();
    assert_eq!(old["kvs"][0]["value"], "1");
    let by_name = member.cli(&["get", "app/b", "--rev", "v1"]).json();
    assert_eq!(by_name["kvs"], old["kvs"]);
    member.cli(&["get", "app/b", "--rev", "v2"]).assert_fails(6, &["v2", "rollback point ls"]);
    let shown = member.cli(&["rollback", "point", "show", "v1"]).json();
    assert_eq!(shown["changed_since"]["changed"], 2, "{shown}");

    // Other programs' keys are not rolled back by default, or because a shell variable is empty.
    for scope in [&[][..], &["--prefix", ""]] {
        let args = [&["rollback", "to", "v1"], scope].concat();
        member.cli(&args).assert_fails(2, &["--prefix", "--all"]);
    }

    // A dry run shows what the rollback will do, and changes nothing.
    let preview =
        json_lines(&member.cli(&["rollback", "to", "v1", "--prefix", "app/", "--dry-run"]));
    let changes: Vec<_> = preview.iter().filter_map(|line| line["change"].as_str()).collect();
    assert_eq!(changes, ["changed", "created", "deleted"]);
    assert_eq!(preview[0]["old"], "2");
    assert_eq!(preview[0]["new"], "1");
    let counts = preview.last().unwrap();
    assert_eq!(counts["from"], current);
    assert_eq!(counts["to"], at);
    assert_eq!(member.revision(), current);

    let rollback = member.cli(&["rollback", "to", "v1", "--prefix", "app/"]).json();
    assert_eq!(rollback["events"], 3, "{rollback}");
    assert_eq!(rollback["revision"], current + 1, "{rollback}");
    assert_eq!(
        ["app/a", "app/b", "app/c", "other"].map(|key| value(&member, key)),
        [Some("1".into()), Some("1".into()), None, Some("2".into())]
    );
    let undo = rollback["undo"].as_str().unwrap();
    assert_eq!(names(&member), [undo, "v1"]);
    assert!(member.metrics().contains("raft_kv_rollback_points 2\n"));
    let people = member.cli_text(&["rollback", "to", undo]);
    people.assert_success();
    assert!(people.stdout.contains("raft-kv rollback to before-rollback-"), "{people:?}");
    assert_eq!(value(&member, "app/c").as_deref(), Some("2"));

    member.cli(&["rollback", "point", "rm", "v1"]).json();
    member.cli(&["rollback", "to", "v1"]).assert_fails(6, &["v1", "rollback point ls"]);
    member.cli(&["rollback", "point", "show", "v1"]).assert_fails(6, &["v1"]);
}

/// One client has held a lock at the point, and another one holds it now.
#[test]
fn a_rollback_keeps_locks_and_says_so() {
    let (_dir, member) = one_member();
    let lock = |key: &str| {
        let lease = text_field(&member.cli(&["lease", "grant", "600"]).json(), "id");
        member.cli(&["put", key, "", "--lease", &lease]).assert_success();
        lease
    };

    let former = lock("job/former");
    member.cli(&["rollback", "point", "create", "p"]).assert_success();
    member.cli(&["lease", "revoke", &former]).assert_success();
    lock("job/holder");
    member.put("config", "broken");

    let preview = member.cli_text(&["rollback", "to", "p", "--all", "--dry-run"]).stdout;
    let expected = "- config\tbroken\n= job/former\t(leased)\n= job/holder\t(leased)\n\
                    would revert 1 key last changed by member one\n\
                    would keep unchanged: 2 keys with a lease\n";
    assert!(preview.starts_with(expected), "{preview}");

    let rollback = member.cli_text(&["rollback", "to", "p", "--all"]).stdout;
    assert!(
        rollback.starts_with("kept unchanged: 2 keys with a lease\nrolled back 1 "),
        "{rollback}"
    );
    let keys = ["config", "job/former", "job/holder"];
    assert_eq!(keys.map(|key| value(&member, key).is_some()), [false, false, true]);
}

#[test]
fn schedules_create_points_and_invalid_arguments_are_rejected() {
    let (_dir, member) = one_member();
    member.cli(&["put", "k", "v"]).json();
    let set = member.cli(&["rollback", "point", "schedule", "hourly", "--keep", "24"]).json();
    assert_eq!(set["every"], 3600);
    assert_eq!(set["keep"], 24);
    wait_until("the first point is created", || {
        let names = names(&member);
        names.len() == 1 && names[0].starts_with("hourly-")
    });
    let list = member.cli(&["rollback", "point", "ls"]).json();
    assert_eq!(list["schedules"][0]["name"], "hourly");
    member.cli(&["rollback", "point", "unschedule", "hourly"]).json();
    assert_eq!(member.cli(&["rollback", "point", "ls"]).json()["schedules"], serde_json::json!([]));

    for (args, code, part) in [
        (&["schedule", "often", "--keep", "2"][..], 2, "--every"),
        (&["schedule", "often", "--every", "1s", "--keep", "2"], 1, "interval"),
        (&["unschedule", "never"], 6, "never"),
        (&["rm", "never"], 6, "never"),
        (&["show", "never"], 6, "never"),
        (&["create", "two words"], 1, "spaces"),
        (&["create", "before-rollback-7"], 1, "choose a different name"),
        (&["create", "x", "--rev", "999999"], 1, "revision"),
    ] {
        member.cli(&[&["rollback", "point"], args].concat()).assert_fails(code, &[part]);
    }
    for args in [
        &["rollback", "to", "never"][..],
        &["rollback", "to", "never", "--dry-run"],
        &["token", "revoke", "never"],
    ] {
        member.cli(args).assert_fails(6, &["never"]);
    }
    assert_eq!(names(&member).len(), 1, "no point was created");
}

#[test]
fn every_command_takes_a_moment_in_any_form() {
    let (_dir, member) = crate::process::one_member();
    let first = member.put("k", "old");
    member.cli(&["rollback", "point", "create", "p"]).assert_success();
    member.put("k", "new");

    for (moment, expect) in
        [("p", "old"), (&first.to_string(), "old"), ("now", "new"), ("0s", "new")]
    {
        assert_eq!(
            member.cli(&["get", "k", "--rev", moment]).json()["kvs"][0]["value"],
            expect,
            "{moment}"
        );
    }
    assert_eq!(member.cli(&["watch", "k", "--rev", "p", "--events", "1"]).json()["value"], "new");

    let since = member.cli_text(&["history", "k", "--since", "p"]).stdout;
    assert_eq!(since.matches("revision ").count(), 1, "{since}");
    assert_eq!(
        member.cli(&["rollback", "point", "create", "q", "--rev", "p"]).json()["revision"],
        first
    );

    assert_eq!(member.cli(&["compact", "p"]).json()["compacted"], first);
    member.cli(&["compact", "nothing"]).assert_fails(6, &["nothing"]);
}

#[test]
fn a_rollback_accepts_a_revision_or_a_time() {
    let (_dir, member) = one_member();
    let first = member.put("k", "first").to_string();
    let second = member.put("k", "second").to_string();

    assert_eq!(member.cli(&["rollback", "to", &first, "--all"]).json()["events"], 1);
    assert_eq!(member.value("k"), "first");
    member.cli(&["rollback", "to", "1h", "--all"]).assert_success();
    assert_eq!(value(&member, "k"), None);
    assert_eq!(names(&member).len(), 2, "only the undo points remain");

    member.cli(&["rollback", "to", "2999-01-01"]).assert_fails(2, &["in the future"]);
    member.cli(&["compact", &second]).assert_success();
    for compacted in [&first, "1h"] {
        member
            .cli(&["rollback", "to", compacted, "--all"])
            .assert_fails(1, &["compacted", &second]);
    }
}

#[test]
fn a_rollback_asks_for_confirmation_in_a_terminal() {
    let (_dir, member) = one_member();
    let old = member.put("k", "old");

    for (option, response, expected) in
        [("", "n\n", "new"), ("", "y\n", "old"), ("--yes", "", "old")]
    {
        member.put("k", "new");
        let screen = roll_back_in_terminal(&member, &format!("{old} --all {option}"), response);

        let has_asked = screen.contains("new -> old") && screen.contains("roll back 1 key?");
        assert_eq!(has_asked, option.is_empty(), "{screen}");
        assert_eq!(member.value("k"), expected, "{screen}");
    }
}

#[test]
fn a_preview_names_the_authors_of_keys_that_it_does_not_list() {
    let (temp_dir, member) = one_member();
    let vault = ClientFiles::issue(&member, "vault", temp_dir.path(), &[]);
    member.cli(&["rollback", "point", "create", "p"]).assert_success();
    for number in 0..21 {
        member.put(&format!("flags/{number}"), "bad");
    }
    vault.cli(&member.addr, &["put", "vault/keyring", "new"]).assert_success();

    let screen = roll_back_in_terminal(&member, "p --all", "n\n");
    assert!(!screen.contains("vault/keyring"), "{screen}");
    assert!(screen.contains("would revert 21 keys last changed by member one"), "{screen}");
    assert!(screen.contains("would revert 1 key last changed by client vault"), "{screen}");
}

/// Runs `rollback to` with `arguments` in a terminal, types `response`, and returns the screen.
fn roll_back_in_terminal(member: &Member, arguments: &str, response: &str) -> String {
    let (program, data_dir) = (env!("CARGO_BIN_EXE_raft-kv"), path_str(&member.data_dir));
    let line = format!("'{program}' rollback to {arguments} --data-dir '{data_dir}'");

    // `script`, which is part of util-linux, runs the command in a pseudoterminal.
    let mut terminal = Command::new("script");
    terminal.args(["--quiet", "--command", &line, "/dev/null"]);
    run(terminal, response.as_bytes()).stdout
}
