//! This build opens what earlier ones wrote. The fixtures in `tests/formats` are never changed: if
//! one of these tests fails, users could not upgrade.

use std::fs;
use std::path::Path;
use std::process::Command;

use raft_kv::orchestration::{Orchestrator, SystemClock};
use raft_kv_grpc::etcdserverpb::auth_client::AuthClient;
use raft_kv_grpc::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest,
};

use crate::client_files::ClientFiles;
use crate::process::{Member, cli_on, files_below, free_address, path_str, run, with_client};

/// Unpacks each fixture, has `open` start a member from it, and checks what the member contains.
fn check(open: impl Fn(&Path) -> Member) {
    let mut fixtures = files_below(Path::new("tests/formats"));
    fixtures.retain(|file| file.extension().is_some_and(|extension| extension == "gz"));
    assert!(!fixtures.is_empty());
    for fixture in fixtures {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut unpack = Command::new("tar");
        unpack.arg("--no-same-owner").arg("-xzf").arg(&fixture).arg("-C").arg(temp_dir.path());
        run(unpack, b"").assert_success();
        let member = open(temp_dir.path());
        member.put("new", "value");
        for line in fs::read_to_string(temp_dir.path().join("expected")).unwrap().lines() {
            let (command, expected) = line.split_once(" => ").unwrap();
            let output = member.cli_text(&Vec::from_iter(command.split(' '))).success().unwrap();
            assert!(output.contains(expected), "{fixture:?}: {line}, but it prints {output}");
        }
        check_secrets(&member, temp_dir.path());
    }
}

/// No command prints the content of a secret, or checks a password.
fn check_secrets(member: &Member, dir: &Path) {
    let admin = ClientFiles::issue(member, "admin", dir, &["--admin"]);
    with_client(&member.data_dir, None, async |client| {
        let secret = Orchestrator::new(client, SystemClock)
            .object_named("secret", "password")
            .await
            .unwrap();
        assert_eq!(secret.unwrap().spec, "hunter2\n");

        let mut auth = AuthClient::new(admin.channel(&[member]));
        let root = || "root".to_owned();
        auth.user_add(AuthUserAddRequest { name: root(), password: root(), ..Default::default() })
            .await
            .unwrap();
        auth.role_add(AuthRoleAddRequest { name: root() }).await.unwrap();
        auth.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() })
            .await
            .unwrap();
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
        auth.authenticate(AuthenticateRequest { name: "alice".into(), password: "secret".into() })
            .await
            .unwrap();
    });
}

fn restore(dir: &Path, source: &str) -> Member {
    let [source, key, data_dir] = [source, "backup.key", "restored"].map(|name| dir.join(name));
    let restore = ["backup", "restore", path_str(&source), "--key-file", path_str(&key)];
    let member_args =
        ["--name", "new", "--listen-addr", &free_address(), "--etcd-addr", &free_address()];
    cli_on(&data_dir, &[&restore[..], &member_args].concat()).assert_success();
    Member::restart(&data_dir)
}

#[test]
fn data_directories_of_earlier_builds_are_opened() {
    check(|dir| {
        let addr = free_address();
        let args = [
            "start",
            "--listen-addr",
            &addr,
            "--advertise-addr",
            &addr,
            "--etcd-addr",
            &free_address(),
        ];
        let member = Member::start(&args, &dir.join("data")).unwrap();
        assert_eq!(member.value("app/unflushed"), "logged");
        // A restore drops the history, but a restart does not.
        assert!(member.cli_text(&["diff", "first"]).success().unwrap().contains("app/changed"));
        member
    });
}

#[test]
fn backups_of_earlier_builds_are_restored() {
    check(|dir| restore(dir, "backup"));
}

#[test]
fn archives_of_earlier_builds_are_restored() {
    check(|dir| restore(dir, "archive"));
}
