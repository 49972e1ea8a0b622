//! Snapshots and data directories that are exchanged with a real etcd.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::client_files::ClientFiles;
use crate::process::{
    CommandOutput, Member, Process, cli_on, command, free_address, new_member, path_str, raft_kv,
    run, spawn, wait_for_success,
};

const ROOT: &str = "--user=root:secret";

/// The options with which `etcdctl` reaches a server.
struct Etcdctl(Vec<String>);

impl Etcdctl {
    fn for_member(member: &Member, dir: &Path) -> Self {
        let ClientFiles(certs) = ClientFiles::issue(member, "app", dir, &[]);
        let mut options = vec![format!("--endpoints={}", member.etcd_url)];
        for name in ["cacert", "cert", "key"] {
            options.push(format!("--{name}={}.pem", certs.join(name).display()));
        }
        Self(options)
    }

    fn run(&self, line: &str, input: &str) -> CommandOutput {
        let mut command = test_kit::etcdctl().unwrap();
        command
            .args(&self.0)
            .args(["--command-timeout=20s", "--dial-timeout=20s"])
            .args(line.split(' '));
        run(command, input.as_bytes())
    }

    fn text(&self, line: &str) -> String {
        self.run(line, "").success().unwrap()
    }

    /// All keys with their revisions, versions and leases, and the header.
    fn all(&self) -> Value {
        self.run(&format!("{ROOT} get / --prefix -w json"), "").json()
    }

    /// Writes enough keys for several levels of pages. The last revision deletes a key.
    fn fill(&self) {
        let value = "v".repeat(2000);
        for round in 0..3 {
            let puts: String =
                (0..120).map(|number| format!("put /many/{number}/{round} {value}\n")).collect();
            self.run("txn", &format!("\n{puts}\n\n")).assert_success();
        }
        self.run("put /large", &"v".repeat(100_000)).assert_success();
        for line in ["put /app/a 1", "put /app/a 2", "put /gone 1", "del /gone"] {
            self.text(line);
        }
    }
}

struct Etcd {
    process: Process,
    client: Etcdctl,
}

impl Etcd {
    fn start(data_dir: &Path, options: &[&str]) -> Self {
        let url = format!("http://{}", free_address());
        let peer = format!("http://{}", free_address());
        let mut command =
            test_kit::etcd("default", data_dir, &url, &peer, &format!("default={peer}")).unwrap();
        command
            .args(["--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"])
            .args(options);
        let process = spawn(command);
        let client = Etcdctl(vec![format!("--endpoints={url}")]);
        wait_for_success("etcd responds", || client.run(&format!("{ROOT} get /"), ""));
        Self { process, client }
    }
}

fn etcdutl(args: &[&str]) -> CommandOutput {
    let mut command = test_kit::etcdutl().unwrap();
    command.args(args);
    run(command, &[])
}

fn restore(file: &Path, data_dir: &Path) -> CommandOutput {
    let addr = free_address();
    cli_on(
        data_dir,
        &[
            "backup",
            "restore",
            path_str(file),
            "--listen-addr",
            &addr,
            "--etcd-addr",
            &free_address(),
        ],
    )
}

/// Exports the member's data, and returns the snapshot.
fn export(member: &Member, dir: &Path) -> PathBuf {
    let key = dir.join("backup.key");
    let backup = dir.join("backup.rkb");
    let snapshot = dir.join("export.db");
    raft_kv(&["backup", "key", path_str(&key)]).assert_success();
    member
        .cli(&["backup", "create", path_str(&backup), "--key-file", path_str(&key)])
        .assert_success();
    let args =
        ["backup", "export", path_str(&backup), path_str(&snapshot), "--key-file", path_str(&key)];
    raft_kv(&args).assert_success();
    raft_kv(&args).assert_fails(1, &["already exists"]);
    assert!(!dir.join("export.db.part.d").exists());
    // Nobody without the key can forge a backup.
    raft_kv(&["backup", "verify", path_str(&snapshot), "--key-file", path_str(&key)])
        .assert_fails(1, &["was not made with the key"]);
    snapshot
}

#[test]
#[ignore = "needs etcd"]
fn data_moves_from_etcd_and_back() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    let old = Etcd::start(&path("old"), &[]);
    let granted = old.client.text("lease grant 600");
    let lease = granted.split(' ').nth(1).unwrap();
    old.client.text(&format!("put /leased v --lease={lease}"));
    old.client.fill();
    for line in [
        "user add root:secret",
        "user add reader:other",
        "role add readers",
        "role grant-permission readers read /app/ --prefix",
        "user grant-role reader readers",
        "auth enable",
        &format!("{ROOT} snapshot save {}", path("etcd.db").display()),
    ] {
        old.client.text(line);
    }
    let expected = old.client.all();
    let check = |client: &Etcdctl| {
        assert!(client.all()["kvs"] == expected["kvs"], "the keys differ");
        let status = client.text(&format!("{ROOT} lease timetolive {lease} --keys"));
        assert!(status.contains("TTL(600s)") && status.contains("/leased"), "{status}");
        assert_eq!(client.text("--user=reader:other get /app/a --print-value-only"), "2\n");
        client.run("--user=reader:other put /app/a 3", "").assert_fails(1, &["permission denied"]);
        client.run(&format!("{ROOT} get /app/a --rev=7"), "").assert_fails(1, &["compacted"]);
    };

    let database = path("old/member/snap/db");
    restore(&database, &path("bare")).assert_fails(1, &["etcd is using it"]);
    old.process.stop().unwrap();
    assert_eq!(restore(&database, &path("bare")).json()["keys"], expected["count"]);

    let mut damaged = fs::read(path("etcd.db")).unwrap();
    damaged[50_000] ^= 1;
    fs::write(path("damaged.db"), damaged).unwrap();
    restore(&path("damaged.db"), &path("new")).assert_fails(5, &["checksum does not match"]);
    assert!(!path("new").exists());

    let verified = raft_kv(&["backup", "verify", path_str(&path("etcd.db")), "--json"]).json();
    assert_eq!(verified["revision"], expected["header"]["revision"]);
    restore(&path("etcd.db"), &path("new")).assert_success();
    let member = Member::restart(&path("new"));
    check(&Etcdctl::for_member(&member, temp_dir.path()));

    let snapshot = export(&member, temp_dir.path());
    let status = etcdutl(&["snapshot", "status", path_str(&snapshot), "-w", "json"]).json();
    assert_eq!(status["totalKey"], expected["count"]);
    assert_eq!(status["revision"], member.revision());
    etcdutl(&["snapshot", "restore", path_str(&snapshot), "--data-dir", path_str(&path("back"))])
        .assert_success();
    let restored_etcd = Etcd::start(&path("back"), &[]);
    check(&restored_etcd.client);
    // This makes etcd merge the pages that raft-kv has written.
    restored_etcd.client.text(&format!("{ROOT} del /many --prefix"));
    restored_etcd.client.text(&format!("{ROOT} compact --physical {}", member.revision() + 1));
    assert_eq!(restored_etcd.client.all()["count"], 3);
}

#[test]
#[ignore = "needs etcd"]
fn directory_of_one_stopped_etcd_is_converted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("data");
    let start = || Member::start_command(new_member("default", &[]), &dir);
    let refuse = |parts: &[&str]| {
        start().unwrap_err().assert_fails(1, parts);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "nothing is left behind");
    };
    let mut etcd = Etcd::start(&dir, &["--backend-batch-interval=1h"]);
    etcd.client.fill();
    refuse(&["etcd is using it"]);
    etcd.client.text("put /only-in-the-log v");
    etcd.process.kill();
    refuse(&["not stopped cleanly", "etcdctl snapshot save"]);

    let etcd = Etcd::start(&dir, &["--strict-reconfig-check=false"]);
    // A learner that has never started is not awaited.
    etcd.client.text(&format!("member add other --learner --peer-urls=http://{}", free_address()));
    etcd.client.text("put _rk/t/1 v");
    etcd.process.stop().unwrap();
    refuse(&["_rk/t/1", "reserved"]);

    let etcd = Etcd::start(&dir, &[]);
    etcd.client.text("del _rk/t/1");
    let expected = etcd.client.all();
    etcd.process.stop().unwrap();
    let original = fs::read(dir.join("member/snap/db")).unwrap();
    // What a crash before the decision leaves.
    fs::create_dir_all(dir.join("staging.convert/state")).unwrap();
    let member = start().unwrap();
    assert_eq!(expected["header"]["revision"], member.revision());
    assert!(
        Etcdctl::for_member(&member, temp_dir.path()).all()["kvs"] == expected["kvs"],
        "the keys differ"
    );
    assert!(fs::read(dir.join("member.etcd/snap/db")).unwrap() == original);
    member.put("/app/a", "3");
    member.stop();

    // What a crash after the decision leaves.
    fs::create_dir(dir.join("staging.convert")).unwrap();
    for part in ["spare", "log", "state", "cert", "keyring", "node"] {
        fs::rename(dir.join(part), dir.join("staging.convert").join(part)).unwrap();
    }
    assert_eq!(start().unwrap().value("/app/a"), "3");
}

#[test]
#[ignore = "needs etcd"]
fn a_check_beside_etcd_names_all_problems_and_changes_nothing() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, snapshot) = (temp_dir.path().join("data"), temp_dir.path().join("etcd.db"));
    let etcd = Etcd::start(&dir, &[]);
    let check = |options: &[&str]| {
        etcd.client.text(&format!("snapshot save {}", path_str(&snapshot)));
        let peer = format!("--listen-peer-urls=http://{}", free_address());
        let args = ["etcd", "--check", path_str(&snapshot), "--data-dir", path_str(&dir), &peer];
        let output = raft_kv(&[&args, options].concat());
        assert_eq!(fs::read_dir(&temp_dir).unwrap().count(), 2, "the trial conversion is removed");
        output
    };

    etcd.client.text("put colour green");
    let printed = check(&[]).success().unwrap();
    assert!(printed.contains("revision 2; keys: 1, leases: 0, users: 0"), "{printed}");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);

    etcd.client.text("put _rk/t/1 v");
    fs::create_dir(dir.join("log")).unwrap();
    check(&[
        "--cert-file=missing.pem",
        "--key-file=missing.pem",
        "--listen-client-urls=https://127.0.0.1:1",
        "--advertise-client-urls=https://127.0.0.1:1",
    ])
    .assert_fails(1, &["missing.pem", "`log` is in the way", "_rk/t/1"]);
    etcd.client.text("put etcd still-runs");
}

/// `../etcd/directories/create.sh` has made them, each with that release of etcd.
#[test]
#[ignore = "slow"]
fn directories_of_all_releases_are_converted_whether_they_ran_or_were_restored() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd/directories");
    for release in ["3.4", "3.5", "3.6", "3.7"] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.arg("-xf").arg(fixtures.join(format!("{release}.tar.gz"))).current_dir(&temp_dir);
        run(tar, &[]).assert_success();

        for name in ["ran", "restored"] {
            let dir = temp_dir.path().join(name);
            let member = Member::start_command(new_member("default", &[]), &dir).unwrap();
            assert_eq!(member.value("colour"), "green", "{release} {name}");

            let log = member.running.stop().unwrap().stderr;
            assert!(log.contains("keys: 2, leases: 1, users: 1"), "{log}");
            let has_v2_keys = name == "ran" && release <= "3.5";
            assert_eq!(log.contains("keys of the v2 API"), has_v2_keys, "{release} {name}: {log}");
        }
    }
}

/// As with kubeadm, each member lists only itself and those before it.
#[test]
#[ignore = "needs etcd"]
fn directories_of_three_members_become_one_cluster() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = |name: &str| temp_dir.path().join(name);
    let [urls, peers] = [(); 2].map(|()| [(); 3].map(|()| format!("http://{}", free_address())));
    let names = ["a", "b", "c"];
    let list = |last: usize| {
        Vec::from_iter((0..=last).map(|at| format!("{}={}", names[at], peers[at]))).join(",")
    };
    let etcd = |at: usize, list: &str| {
        test_kit::etcd(names[at], &path(names[at]), &urls[at], &peers[at], list).unwrap()
    };
    let start = |at: usize| {
        let mut start = command(&["etcd"]);
        start.args(etcd(at, &list(at)).get_args());
        spawn(start)
    };
    let clients = urls.each_ref().map(|url| Etcdctl(vec![format!("--endpoints={url}")]));
    let all_have = |expected: &str| {
        for client in &clients {
            let output =
                wait_for_success("it serves", || client.run("get key --print-value-only", ""));
            assert_eq!(output.stdout.trim(), expected);
        }
    };

    let [a, b, c] = [0, 1, 2].map(|at| spawn(etcd(at, &list(2))));
    all_have("");
    a.stop().unwrap();
    let first = start(0);
    wait_for_success("two members write", || clients[1].run("put key late", ""));
    b.stop().unwrap();
    c.stop().unwrap();
    let members = [first, start(1), start(2)];
    all_have("late");
    assert!(names.iter().all(|name| path(name).join("member.etcd/snap/db").exists()));

    cli_on(&path("a"), &["state", "create", "service", "web", "--spec", "/dev/null"])
        .assert_success();
    clients[0].text(&format!("snapshot save {}", path("saved").display()));
    clients[0].text("put key new");
    all_have("new");
    drop(members);
    for (name, peer) in names.iter().zip(&peers) {
        fs::remove_dir_all(path(name)).unwrap();
        let line = format!(
            "snapshot restore {} --data-dir={} --name={name} --initial-advertise-peer-urls={peer} \
             --initial-cluster={} --bump-revision=1000 --mark-compacted",
            path("saved").display(),
            path(name).display(),
            list(2)
        );
        etcdutl(&Vec::from_iter(line.split(' '))).assert_success();
    }
    let _members = [0, 1, 2].map(start);
    all_have("late");
    cli_on(&path("c"), &["state", "show", "service", "web"]).assert_success();
    clients[2].run("get key --rev=500", "").assert_fails(1, &["compacted"]);
}
