//! Join tokens with real processes: creation, listing, limited use, rotation, enrollment of
//! clients, and members that are readmitted. Repeated wrong tokens are rate limited. A token
//! appears only in the response to the command that requested it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use raft_kv::certificates::{ClusterToken, credentials_of};
use serde_json::{Value, json};

use crate::client_files::ClientFiles;
use crate::process::{
    CommandOutput, Member, TOKEN, command, free_address, metric, one_member, path_str, raft_kv,
    text_field, token_file, wait_for, wait_for_failure, wait_for_success, wait_until,
};

/// Converts a printed command line to arguments as a shell does. `replaced` contains words to
/// replace.
fn parse_command_line(command: &str, replaced: &[(&str, &str)]) -> Vec<String> {
    let mut args = Vec::new();
    for word in command.split(' ').skip(1) {
        let word = word.trim_matches('"').replace("$(hostname)", "host");
        let other = replaced.iter().find(|(from, _)| *from == word).map(|(_, to)| (*to).to_owned());
        args.push(other.unwrap_or(word));
    }
    args
}

fn enroll(member: &Member, token: &str, name: &str, out: &Path) -> CommandOutput {
    ClientFiles(out.to_owned()).enroll(&member.addr, token, name)
}

fn join(member: &Member, token: &str, data_dir: &Path) -> Result<Member, CommandOutput> {
    Member::start_command(member.join_command("two", token, &["--etcd-addr", "off"]), data_dir)
}

/// Runs a command with the three certificate files in `dir`.
fn cli_with_files(member: &Member, dir: &Path, args: &[&str]) -> CommandOutput {
    ClientFiles(dir.to_owned()).cli(&member.addr, args)
}

fn find_token(member: &Member, id: &str) -> Option<Value> {
    let tokens = member.cli(&["token", "ls"]).json();
    tokens["tokens"].as_array().unwrap().iter().find(|token| token["id"] == id).cloned()
}

/// Stops a member and checks that none of its output contains a token.
fn stop_and_check_output(member: Member, tokens: &[String]) {
    let page = member.metrics();
    let listed = member.cli(&["token", "ls"]).stdout;
    let nodes = member.cli(&["node", "ls"]).stdout;
    let output = member.running.stop().unwrap();
    assert!(!tokens.is_empty());
    for token in tokens {
        let secret = token.rsplit_once('-').unwrap().1;
        for (what, printed) in [
            ("log", &output.stderr),
            ("output", &output.stdout),
            ("metrics", &page),
            ("ls", &listed),
            ("nodes", &nodes),
        ] {
            assert!(!printed.contains(&secret[..20]), "a secret is in the {what}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn token_commands_print_usable_command_lines() {
    let (temp_dir, one) = one_member();
    assert_eq!(
        one.cli(&["token", "ls"]).json(),
        json!({ "tokens": [] }),
        "a new cluster has no tokens"
    );
    let mut seen = Vec::new();
    let validity =
        |token: &Value| token["expires"].as_i64().unwrap() - token["created"].as_i64().unwrap();
    for role in ["manager", "worker", "client"] {
        let response = one.cli(&["token", "create", role]).json();
        let token = find_token(&one, &text_field(&response, "id")).unwrap();
        assert_eq!(token["role"].as_str(), Some(role), "{token}");
        assert_eq!(validity(&token), 24 * 3600, "{token}");
        seen.push(text_field(&response, "token"));
    }
    let args =
        ["token", "create", "client", "--label", "build farm", "--expires", "2h", "--uses", "3"];
    let made = one.cli(&[&args[..], &["--admin"]].concat()).json();
    let id = text_field(&made, "id");
    seen.push(text_field(&made, "token"));
    let token = find_token(&one, &id).unwrap();
    assert_eq!(token["label"], "build farm", "{token}");
    assert_eq!(token["uses_left"], 3, "{token}");
    assert_eq!(token["admin"], true, "{token}");
    assert_eq!(validity(&token), 7200);

    // The file contains the token alone. The printed command for managers starts a member, the one
    // for clients enrolls a client.
    let (file, two) = (temp_dir.path().join("token"), temp_dir.path().join("two"));
    let at = ["--data-dir", path_str(&one.data_dir), "--out", path_str(&file)];
    let created = raft_kv(&[&["token", "create", "manager"], &at[..]].concat());
    assert_eq!(created.code, Some(0), "{created:?}");
    assert_eq!(created.stdout.as_str(), "", "{created:?}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    seen.push(fs::read_to_string(&file).unwrap().trim_end().to_owned());
    let mut args = parse_command_line(
        created.stderr.lines().last().unwrap().trim(),
        &[("token", path_str(&file))],
    );
    let listen = free_address();
    args.extend(
        ["--name", "two", "--listen-addr", &listen, "--etcd-addr", "off"].map(String::from),
    );
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let two = Member::start(&args, &two).unwrap();
    assert_eq!(two.cluster, one.cluster);
    let (file, out) = (token_file(temp_dir.path(), &seen[3]), temp_dir.path().join("client"));
    let replaced = [("token", file.as_str()), ("./raft-kv-cert", path_str(&out))];
    let args = parse_command_line(&text_field(&made, "command"), &replaced);
    assert_eq!(raft_kv(&args).code, Some(0), "{args:?}");
    cli_with_files(&one, &out, &["put", "k", "v"]).json();
    cli_with_files(&one, &out, &["cert", "renew"]).json();
    cli_with_files(&one, &out, &["token", "ls"]).json();
    assert_eq!(find_token(&one, &id).unwrap()["uses_left"], 2);
    let node = one.cli(&["node", "show", "client-host"]).json();
    assert_eq!(text_field(&node, "role"), "client");
    assert_eq!(text_field(&node, "token"), id.clone());

    let rotated = one.cli(&["token", "rotate", &id]).json();
    assert_ne!(text_field(&rotated, "token"), seen[3]);
    seen.push(text_field(&rotated, "token"));
    assert_eq!(one.cli(&["token", "revoke", &id]).json()["revoked"], true);
    assert_eq!(find_token(&one, &id), None);
    one.cli(&["token", "revoke", &id]).assert_fails(6, &["token ls"]);
    one.cli(&["token", "create", "client", "--label", "a\nb"]).assert_fails(1, &["label"]);
    stop_and_check_output(one, &seen);
}

#[test]
#[ignore = "slow"]
fn secrets_are_not_printed_to_files_that_others_can_read() {
    let (temp_dir, one) = one_member();
    let id = text_field(&one.cli(&["token", "create", "worker"]).json(), "id");
    let before = one.cli(&["token", "ls"]).json();
    let file = temp_dir.path().join("redirected");

    let run_with_output = |args: &[&str], stdout: Stdio| {
        let mut command = command(args);
        command.arg("--data-dir").arg(&one.data_dir).stdout(stdout).output().unwrap()
    };
    let redirect = |args: &[&str], mode: u32| {
        let output = fs::File::create(&file).unwrap();
        output.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
        let output = run_with_output(args, output.into());
        (
            output.status.code(),
            String::from_utf8(output.stderr).unwrap(),
            fs::read_to_string(&file).unwrap(),
        )
    };

    for args in [
        &["token", "create", "manager"][..],
        &["token", "create", "client"],
        &["token", "rotate", &id],
        &["autolock", "on"],
        &["autolock", "show-key"],
        &["autolock", "rotate-key"],
    ] {
        for mode in [0o644, 0o640] {
            let (code, error, written) = redirect(args, mode);
            assert_eq!(code, Some(2), "{args:?}: {error}");
            assert_eq!(written.as_str(), "", "{args:?}: {error}");
            assert!(error.contains("--out FILE"), "{args:?}: {error}");
        }
    }

    assert_eq!(one.cli(&["token", "ls"]).json(), before, "no token was created");
    assert_eq!(one.cli(&["autolock", "status"]).json()["autolock"], false);

    // Commands that print no secret accept such a file; all commands accept a private one.
    assert_eq!(redirect(&["token", "ls"], 0o644).0, Some(0));
    let (code, error, written) = redirect(&["token", "create", "worker"], 0o600);
    assert!(code == Some(0) && written.starts_with("RAFTKV-1-"), "{error}");
    let piped = run_with_output(&["token", "create", "worker"], Stdio::piped());
    assert!(piped.status.success() && piped.stdout.starts_with(b"RAFTKV-1-"), "{piped:?}");
}

#[test]
#[ignore = "slow"]
fn invalid_tokens_are_rejected() {
    let (temp_dir, one) = one_member();
    let (two, out) = (temp_dir.path().join("two"), temp_dir.path().join("out"));
    let token = |args: &[&str]| text_field(&one.cli(args).json(), "token");
    let joined = |token: &str| join(&one, token, &two).unwrap_err();

    let manager = token(&["token", "create", "manager"]);
    let created = one.cli(&["token", "create", "worker"]).json();
    let worker = text_field(&created, "token");
    joined(&worker).assert_fails(1, &["for the role worker"]);
    enroll(&one, &manager, "c", &out).assert_fails(1, &["raft-kv start"]);

    let client = token(&["token", "create", "client", "--uses", "1"]);
    joined(&client).assert_fails(1, &["for the role client"]);
    for name in ["", "a/b", "8e21d7a04c96b3f5"] {
        enroll(&one, &client, name, &out).assert_fails(1, &["name"]);
    }

    // Failed attempts do not count as uses.
    enroll(&one, &client, "c", &out).json();
    enroll(&one, &client, "d", &out).assert_fails(1, &["no uses left"]);

    let short = token(&["token", "create", "client", "--expires", "1s"]);
    let late = wait_for_failure("the token expires", || {
        enroll(&one, &short, "w", &temp_dir.path().join("w"))
    });
    late.assert_fails(1, &["has expired"]);

    // A rotated token is invalid at once. The error message reveals nothing else.
    let new = token(&["token", "rotate", &text_field(&created, "id")]);
    enroll(&one, &worker, "w", &out).assert_fails(1, &["unknown or was replaced"]);

    // Workers use only the client port.
    enroll(&one, &new, "w", &out).assert_fails(1, &["client port"]);
    let files = ClientFiles(temp_dir.path().join("worker"));
    assert!(text_field(&created, "command").contains(one.etcd_addr()), "{created}");
    files.enroll(one.etcd_addr(), &new, "w").json();
    files.cli(one.etcd_addr(), &["cert", "renew"]).assert_success();
    files.cli(&one.addr, &["cert", "renew"]).assert_fails(3, &["client port"]);
    files.cli(&one.addr, &["get", "k"]).assert_fails(1, &["worker"]);

    assert_eq!(one.members().len(), 1, "nobody joined");
    stop_and_check_output(one, &[manager, worker, client, short, new]);
}

#[test]
#[ignore = "slow"]
fn wrong_tokens_are_rate_limited() {
    let (temp_dir, one) = one_member();
    let out = temp_dir.path().join("out");
    let created = one.cli(&["token", "create", "client"]).json();
    let old = text_field(&created, "token");
    let good =
        text_field(&one.cli(&["token", "rotate", &text_field(&created, "id")]).json(), "token");

    let mut tries = 0;
    let waiting = wait_for("the attempts are rate limited", || {
        tries += 1;
        let output = enroll(&one, &old, "w", &out);
        (output.code != Some(1)).then_some(output)
    });
    assert!(tries > 5, "{tries}: {waiting:?}");
    waiting.assert_fails(3, &["too many join attempts", "try again in"]);
    assert!(!out.join("key.pem").exists());

    let page = one.metrics();
    let count = |reason: &str| {
        metric::<u64>(&page, &format!("raft_kv_join_failures_total{{reason=\"{reason}\"}}"))
    };
    assert_eq!(count("unknown"), tries - 1);
    assert_eq!(count("limited"), 1);
    assert_eq!(count("expired"), 0);

    // The wrong tokens do not lock out a node at the same address that has a valid one.
    enroll(&one, &good, "w", &out).json();
    stop_and_check_output(one, &[old, good]);
}

/// Starts three members whose certificates are valid for `validity`.
fn three_members(dir: &Path, validity: &str) -> Vec<Member> {
    let options = ["--cert-validity", validity];
    Member::init_with(dir, &options).grow(3, dir, &options)
}

/// Starts a member again with a token to readmit it.
fn readmit_member(dir: &Path, token: &str, more: &[&str]) -> Result<Member, CommandOutput> {
    let mut start = command(&["start"]);
    start.args(more).env(TOKEN, token);
    Member::start_command(start, dir)
}

#[test]
#[ignore = "slow"]
fn member_with_expired_certificate_returns() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut members = three_members(temp_dir.path(), "15s");
    let dir = members[2].data_dir.clone();
    members[0].cli(&["put", "before", "1"]).json();

    let mut third = members.pop().unwrap();
    wait_for_success("the member has the key", || third.cli(&["get", "before", "--serializable"]));
    third.running.kill();

    let ends = || {
        let (own, _) = credentials_of(&dir).unwrap();
        raft_kv_pki::certificate_validity(&own.chain[0]).unwrap().1
    };
    let old_expiry = ends();
    wait_until("the certificate expires", || std::time::SystemTime::now() > old_expiry);
    members[0].cli(&["put", "while", "2"]).json();

    // The member replaces its certificate itself. A token that can't be used does no harm.
    let wrong = members[0].token_for("worker");
    let again = readmit_member(&dir, &wrong, &["--cert-validity", "1h"]).unwrap();
    assert_eq!(again.id, third.id);
    assert_eq!(again.cli(&["get", "before"]).json()["count"], 1);
    assert_eq!(again.cli(&["get", "while"]).json()["count"], 1);
    assert!(ends() > old_expiry);

    again.cli(&["put", "after", "3"]).json();
    assert_eq!(members[0].members().len(), 3);
    assert_eq!(again.running.stop().unwrap().code, Some(0));

    let once_more = readmit_member(&dir, &wrong, &[]).unwrap();
    assert_eq!(once_more.id, third.id);
    stop_and_check_output(once_more, &[wrong]);
}

#[test]
#[ignore = "slow"]
fn member_excluded_from_a_rotation_is_readmitted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut members = three_members(temp_dir.path(), "1h");
    let dir = members[2].data_dir.clone();
    members[0].cli(&["put", "before", "1"]).json();

    let mut third = members.pop().unwrap();
    third.running.kill();
    let stolen = members[0].token();

    // Without confirmation, the command only names the nodes that would lose their access.
    let planned = members[0].cli(&["ca", "rotate", "--stolen"]);
    planned.assert_fails(1, &["--yes"]);
    let unattended =
        serde_json::from_str::<serde_json::Value>(&planned.stdout).unwrap()["unattended"]
            .to_string();
    assert!(unattended.contains(&third.id) && !unattended.contains(&members[1].id), "{planned:?}");
    members[0].cli(&["ca", "rotate", "--stolen", "--yes"]).assert_fails(7, &[&third.id]);

    let token = members[0].token();
    assert_ne!(token, stolen);
    let endpoints = ["--join", &members[1].addr];
    let start = |token: &str| readmit_member(&dir, token, &endpoints).unwrap();

    // The old token pins a root that no member can prove any more.
    let mut again = start(&stolen);
    again.running.next_message("could not return with its token").unwrap();
    drop(again);

    let mut again = start(&token);
    again.running.next_message(&format!("raft-kv node readmit {}", third.id)).unwrap();
    members[1].cli(&["node", "readmit", &third.id]).json();

    // The member retries automatically, and returns as a new member.
    again.running.next_message("rejoined with a new id").unwrap();
    wait_for_success("it serves", || again.cli(&["get", "before"]));
    assert_eq!(again.cli(&["get", "before"]).json()["count"], 1);
    members[0].wait_for_voters(3);
    assert!(members[0].members().iter().all(|member| member["id"] != third.id));
    stop_and_check_output(again, &[stolen, token]);
}

#[test]
#[ignore = "slow"]
fn old_certificates_are_renewed_only_with_their_key() {
    let (temp_dir, one) = one_member();
    let token = text_field(&one.cli(&["token", "create", "client"]).json(), "token");
    let (own, other) = (temp_dir.path().join("own"), temp_dir.path().join("other"));
    enroll(&one, &token, "own", &own).json();
    enroll(&one, &token, "other", &other).json();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let endpoints = [one.addr.clone()];
    let again = |files: &Path| {
        runtime.block_on(raft_kv::certificates::readmit_in(files, &token, &endpoints))
    };

    let before = one.cli(&["node", "show", "own"]).json();
    again(&own).unwrap();
    let after = one.cli(&["node", "show", "own"]).json();
    assert_eq!(before["id"], after["id"]);
    assert_ne!(before["serial"], after["serial"]);

    let file = token_file(temp_dir.path(), &token);
    let args = ["cert", "renew", "--token-file", &file];
    assert_eq!(cli_with_files(&one, &own, &args).json()["renewed"], 1);
    let last = one.cli(&["node", "show", "own"]).json();
    assert!(last["id"] == after["id"] && last["serial"] != after["serial"], "{last}");
    cli_with_files(&one, &own, &["put", "k", "v"]).json();

    // The certificate of another node, and one of a removed node.
    let read = |files: &Path| raft_kv::certificates::read_credentials_in(files).unwrap();
    let mixed = raft_kv::Credentials { key: read(&own).key, ..read(&other) };
    let error =
        runtime.block_on(raft_kv::certificates::readmit(&mixed, &token, &endpoints)).unwrap_err();
    assert!(error.to_string().contains("does not have the key"), "{error}");

    one.cli(&["node", "rm", "other"]).json();
    let error = again(&other).unwrap_err();
    assert!(error.to_string().contains("was removed"), "{error}");

    // A service may start its member with a token every time. Here no other member can check it.
    let dir = one.data_dir.clone();
    stop_and_check_output(one, std::slice::from_ref(&token));
    readmit_member(&dir, &token, &[]).unwrap();
}

#[test]
#[ignore = "slow"]
fn cluster_tokens_are_generated_offline() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("token");
    let printed = raft_kv(&["token", "generate"]);
    assert_eq!(printed.code, Some(0), "{printed:?}");
    let token: ClusterToken = printed.stdout.parse().unwrap();
    let written = raft_kv(&["token", "generate", "--out", path_str(&file)]);
    assert_eq!(written.code, Some(0), "{written:?}");
    assert_eq!(written.stdout.as_str(), "", "{written:?}");
    assert_ne!(fs::read_to_string(&file).unwrap().parse::<ClusterToken>().unwrap(), token);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    raft_kv(&["token", "ls", "--data-dir", &token.to_string()]).assert_fails(2, &["--token-file"]);
}

#[test]
#[ignore = "slow"]
fn running_cluster_gets_new_cluster_tokens() {
    let (temp_dir, one) = one_member();
    let add = || {
        let token = ClusterToken::generate().to_string();
        let output = one.cli_with_input(&["token", "add", "--token-file", "-"], token.as_bytes());
        assert_eq!(output.json(), json!({ "id": "cluster", "added": true }));
        token
    };
    let (first, second) = (add(), add());
    let (two, out) = (temp_dir.path().join("two"), temp_dir.path().join("out"));
    let error = join(&one, &first, &two).unwrap_err();
    error.assert_fails(1, &["unknown or was replaced"]);
    let two = join(&one, &second, &two).unwrap();
    assert_eq!(two.cluster, one.cluster);
    one.wait_for_voters(2);

    one.cli(&["ca", "rotate", "--stolen", "--yes"]).assert_success();
    enroll(&one, &second, "admin", &out).assert_fails(1, &["unknown or was replaced"]);
    let third = text_field(&one.cli(&["token", "rotate", "cluster"]).json(), "token");
    third.parse::<ClusterToken>().unwrap();
    enroll(&one, &third, "admin", &out).json();
    stop_and_check_output(one, &[first, second, third]);
}
