//! Nodes that were offline while a stolen root key was replaced, with real processes. The error
//! message must name the commands that readmit the node, and those commands must work. Also tests
//! the warnings before a certificate expires.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_kv::certificates::credentials_of;

use crate::client_files::ClientFiles;
use crate::custom_root::CustomRoot;
use crate::process::{
    CommandOutput, Member, Process, cli_on, cluster_of, command_on, free_address, metric, metrics,
    new_member, one_member, path_str, spawn, text_field, token_file, wait_for, wait_for_failure,
    wait_for_success, wait_until,
};

/// The credentials directory and the node ID of a client or worker.
struct OfflineNode {
    files: ClientFiles,
    id: String,
    role: &'static str,
}

/// The address at which `member` serves nodes with this role.
fn addr_for<'a>(member: &'a Member, role: &str) -> &'a str {
    if role == "worker" { member.etcd_addr() } else { &member.addr }
}

impl OfflineNode {
    fn enroll(member: &Member, role: &'static str, name: &str, dir: &Path) -> Self {
        let token = text_field(&member.cli(&["token", "create", role]).json(), "token");
        let files = ClientFiles(dir.join(name));
        files.enroll(addr_for(member, role), &token, name).assert_success();
        let id = wait_for("the node is listed", || {
            let nodes = member.cli(&["node", "ls"]).json();
            let node = nodes["nodes"].as_array()?.iter().find(|node| node["name"] == name)?;
            Some(text_field(node, "id"))
        });
        Self { files, id, role }
    }

    fn cli(&self, member: &Member, args: &[&str]) -> CommandOutput {
        self.files.cli(addr_for(member, self.role), args)
    }
}

/// Waits for a message with the first of `parts`, and checks that it contains the others.
fn expect_message(process: &mut Process, parts: &[&str]) {
    let message = process.next_message(parts[0]).unwrap();
    for part in parts.iter() {
        assert!(message.contains(part), "no {part:?} in {message}");
    }
}

fn rotation_metrics(member: &Member) -> (i64, i64) {
    let page = member.metrics();
    (
        metric::<i64>(&page, "raft_kv_ca_rotation_phase"),
        metric::<i64>(&page, "raft_kv_ca_pending_nodes"),
    )
}

/// Whether the member itself has stored a key.
/// The read is linearizable, so it succeeds only once the member has caught up. A serializable read
/// can see a snapshot that is still being installed, when a write may have an unknown outcome.
fn has_key(member: &Member, key: &str) -> Option<()> {
    (member.cli(&["get", key]).code == Some(0)).then_some(())
}

/// Follows the instructions of the error messages until the node is served again with its old ID.
fn follow_instructions(offline: &OfflineNode, member: &Member, role: &str) {
    let token = text_field(&member.cli(&["token", "create", role, "--uses", "1"]).json(), "token");
    let token = token_file(offline.files.0.parent().unwrap(), &token);
    let renew = ["cert", "renew", "--token-file", &token];
    let readmit = format!("raft-kv node readmit {}", offline.id);
    assert_eq!(member.cli(&["node", "show", &offline.id]).json()["excluded"], true);
    offline.cli(member, &renew).assert_fails(1, &["replaced without this node", &readmit]);
    member.cli(&["node", "readmit", &offline.id]).json();
    assert_eq!(offline.cli(member, &renew).json()["renewed"], 1);
    let node = member.cli(&["node", "show", &offline.id]).json();
    assert!(node["id"] == offline.id && node["pending"] == false, "{node}");
    // From now on the node renews its certificate without a token.
    assert_eq!(offline.cli(member, &["cert", "renew"]).json()["renewed"], 1);
}

#[test]
#[ignore = "slow"]
fn offline_nodes_are_readmitted_after_a_compromise() {
    let (temp_dir, mut members) = cluster_of(3);
    let offline = |role, name: &str| OfflineNode::enroll(&members[0], role, name, temp_dir.path());
    let (alice, client) = (offline("client", "alice"), offline("client", "client"));
    let worker = offline("worker", "worker");
    members[0].cli(&["put", "k", "v"]).json();
    let mut third = members.pop().unwrap();
    wait_for("the member has the key", || has_key(&third, "k"));
    third.running.kill();

    // The metrics show that the rotation is waiting, and for how many nodes.
    assert_eq!(rotation_metrics(&members[0]), (0, 0));
    members[0].cli(&["ca", "rotate", "--yes", "--detach"]).assert_success();
    for member in &members {
        wait_until("the metrics show the rotation", || rotation_metrics(member) == (2, 4));
    }
    members[1].cli(&["ca", "abort"]).assert_success();
    wait_until("the metrics show the end of the rotation", || {
        rotation_metrics(&members[0]) == (0, 0)
    });

    let rotated = |late: &[&OfflineNode]| {
        let progress = members[0].cli(&["ca", "rotate", "--stolen", "--yes"]);
        progress.assert_fails(7, &["raft-kv node readmit"]);
        assert!(
            progress.stdout.contains(&third.id),
            "the output names excluded nodes: {progress:?}"
        );
        late.iter()
            .for_each(|offline| assert!(progress.stdout.contains(&offline.id), "{progress:?}"));
    };
    let message = ["root was replaced", "raft-kv cert renew --token-file FILE"];
    rotated(&[&alice, &client, &worker]);
    // The certificate itself would remain valid for months.
    for args in [&["get", "k"][..], &["cert", "renew"]] {
        alice.cli(&members[0], args).assert_fails(1, &message);
    }
    follow_instructions(&alice, &members[0], "client");
    alice.cli(&members[1], &["put", "alice", "1"]).json();

    rotated(&[&alice, &client, &worker]);
    for args in [&["get", "k"], &["cert", "renew"]] {
        client.cli(&members[1], args).assert_fails(1, &message);
    }
    worker.cli(&members[1], &["cert", "renew"]).assert_fails(1, &["raft-kv node readmit"]);
    // A worker would wait for its readmission.
    client.cli(&members[1], &["cert", "renew", "--watch"]).assert_fails(1, &message);
    follow_instructions(&client, &members[1], "client");
    client.cli(&members[0], &["put", "client", "1"]).json();
    follow_instructions(&worker, &members[0], "worker");
    worker.cli(&members[0], &["get", "k"]).assert_fails(1, &["worker"]);

    // A member that starts after the rotation logs that it is excluded. The command in the message
    // readmits it.
    cli_on(&third.data_dir, &["get", "k", "--endpoints", &members[0].addr])
        .assert_fails(1, &["root was replaced", "raft-kv start --token-file FILE"]);
    let dir = third.data_dir.clone();
    let mut run = command_on(&dir, &["start"]);
    run.env("RUST_LOG", "warn");
    let mut woken = spawn(run);
    let parts =
        ["this member rejects the peer's", "root was replaced", "raft-kv start --token-file FILE"];
    expect_message(&mut woken, &parts);
    drop(woken);
    let token = token_file(temp_dir.path(), &members[0].token());
    let mut again = Member::start(&["start", "--token-file", &token], &dir).unwrap();
    expect_message(&mut again.running, &[&format!("raft-kv node readmit {}", third.id)]);
    members[1].cli(&["node", "readmit", "three"]).json();
    for key in ["k", "alice", "client"] {
        wait_for("the member has all keys", || has_key(&again, key));
    }
    again.cli(&["put", "after", "1"]).json();
}

#[test]
#[ignore = "slow"]
fn a_running_member_returns_when_its_token_file_is_replaced() {
    let (temp_dir, members) = cluster_of(2);
    let file = token_file(temp_dir.path(), &members[0].token());
    let mut start = new_member("three", &["--join", &members[0].addr]);
    start.args(["--token-file", &file]);
    let mut third = Member::start_command(start, &temp_dir.path().join("three")).unwrap();
    members[0].wait_for_voters(3);

    third.running.pause().unwrap();
    members[0].put("k", "v");
    let rotated = members[0].cli(&["ca", "rotate", "--stolen", "--yes", "--deadline", "3s"]);
    rotated.assert_fails(7, &["three"]);
    third.running.signal(test_kit::Signal::CONT).unwrap();

    members[0].cli(&["node", "readmit", "three"]).assert_success();
    let create = ["token", "create", "manager", "--out", &file];
    members[0].cli(&create).assert_fails(1, &["already exists", "--force"]);
    members[0].cli(&[&create[..], &["--force"]].concat()).assert_success();

    let written = members[0].put("after", "1");
    wait_until("the member has caught up", || {
        let status = cli_on(&third.data_dir, &["status", "--endpoints", &third.addr]);
        status.code == Some(0) && status.json()["revision"].as_i64() >= Some(written)
    });
}

#[test]
#[ignore = "slow"]
fn a_rotation_does_not_wait_for_nodes_that_are_known_to_be_stopped() {
    let (temp_dir, member) = one_member();
    OfflineNode::enroll(&member, "client", "laptop", temp_dir.path());

    let rotated = member.cli_text(&["ca", "rotate", "--yes"]);
    rotated.assert_success();
    assert!(rotated.stdout.contains("1 of 1 members and 0 of 1 other nodes have moved to it"));
    assert!(rotated.stderr.contains("expires: laptop"), "{rotated:?}");

    let log = member.running.stop().unwrap().stderr;
    assert!(log.contains("ca-stop-waiting"), "{log}");
}

#[test]
#[ignore = "slow"]
fn certificate_expiry_is_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let validity = 30;
    let member = Member::init_with(temp_dir.path(), &["--cert-validity", &format!("{validity}s")]);
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;

    // A member renews its own certificate in time, so the expiry in metrics and info increases.
    let first = metric::<i64>(&member.metrics(), "raft_kv_certificate_expiry_timestamp_seconds");
    assert!((now() - 5..=now() + validity + 5).contains(&first), "{first}");
    let files = ClientFiles::issue(&member, "client", temp_dir.path(), &[]);
    let id = text_field(&member.cli(&["node", "show", "client"]).json(), "id");
    let unattended = OfflineNode { role: "client", files, id };
    member.cli(&["put", "k", "v"]).json();
    let renewed = wait_for("the certificate is renewed", || {
        let ends = metric::<i64>(&member.metrics(), "raft_kv_certificate_expiry_timestamp_seconds");
        (ends > first).then_some(ends)
    });
    let info = member.cli(&["status"]).json();
    assert!(info["certificate_expires"].as_i64().unwrap() >= renewed, "{info}");

    // This client does not renew its certificate. It receives a warning while the certificate is
    // valid, and an error afterwards.
    let warned = wait_for("the client receives a warning", || {
        let output = unattended.cli(&member, &["get", "k"]);
        (output.code == Some(0) && output.stderr.contains("certificate expires in"))
            .then_some(output)
    });
    assert!(warned.stderr.contains("raft-kv cert renew"), "{warned:?}");
    let message =
        wait_for_failure("the certificate has expired", || unattended.cli(&member, &["get", "k"]));
    message.assert_fails(1, &["it expired on", "raft-kv enroll", "raft-kv cert issue"]);
    // The cluster deletes the node's record when its certificate expires. Its ID can't be used
    // again, so the client has to enroll as a new node.
    let credentials = unattended.files.credentials();
    let expiry = raft_kv_pki::certificate_validity(&credentials.chain[0]).unwrap().1
        + Duration::from_secs(2);
    wait_until("the last second of the certificate has passed", || SystemTime::now() > expiry);
    let token = text_field(&member.cli(&["token", "create", "client"]).json(), "token");
    let token = token_file(temp_dir.path(), &token);
    let output = unattended.cli(&member, &["cert", "renew", "--token-file", &token]);
    output.assert_fails(1, &["does not know this node", "raft-kv enroll"]);
    let again = OfflineNode::enroll(&member, "client", "client", &temp_dir.path().join("again"));
    assert_ne!(again.id, unattended.id);
    again.cli(&member, &["get", "k"]).json();
}

/// Like `docs/examples/signer.sh`, but with exact times. It fails while a file named `sealed`
/// exists beside the key.
const SIGNER: &str = r#"#!/bin/sh
set -eu
cert=$1
key=$2
[ ! -e "$(dirname "$key")/sealed" ] || { echo "the vault is sealed" >&2; exit 7; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
request=$(cat)
text() { printf '%s' "$request" | sed -n "s/.*\"$1\":\"\([^\"]*\)\".*/\1/p"; }
at() { date -u -d "@$(printf '%s' "$request" | sed -n "s/.*\"$1\":\([0-9]*\).*/\1/p")" +%Y%m%d%H%M%SZ; }
printf '%b' "$(text csr_pem)" >"$work/request.pem"
: >"$work/index.txt"
cat >"$work/ca.conf" <<END
[ca]
default_ca = this
[this]
certificate = $cert
private_key = $key
database = $work/index.txt
new_certs_dir = $work
rand_serial = yes
default_md = sha256
policy = any
[any]
commonName = optional
organizationalUnitName = optional
organizationName = optional
serialNumber = optional
END
cat >"$work/extensions" <<END
basicConstraints = critical, CA:false
keyUsage = critical, digitalSignature
extendedKeyUsage = $(text extended_key_usage)
subjectAltName = $(text subject_alt_names)
END
openssl ca -batch -notext -config "$work/ca.conf" -in "$work/request.pem" -subj "$(text text)" -preserveDN \
    -startdate "$(at not_before)" -enddate "$(at not_after)" -extfile "$work/extensions"
"#;

fn certificate_expiry(data_dir: &Path) -> SystemTime {
    let (own, _) = credentials_of(data_dir).unwrap();
    raft_kv_pki::certificate_validity(&own.chain[0]).unwrap().1
}

#[test]
#[ignore = "needs openssl"]
fn cluster_with_expired_certificates_recovers_with_its_signer() {
    let temp_dir = tempfile::tempdir().unwrap();
    let script = temp_dir.path().join("signer.sh");
    std::fs::write(&script, SIGNER).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o700)).unwrap();
    let root = CustomRoot::new(temp_dir.path().join("ca"), &[path_str(&script)]);
    let signer = root.with_signer(&[]);
    let (listen, one) = (free_address(), temp_dir.path().join("one"));
    let etcd_addr = free_address();
    let member_args = [
        "--name",
        "one",
        "--listen-addr",
        &listen,
        "--etcd-addr",
        &etcd_addr,
        "--cert-validity",
        "40s",
    ];
    let mut init =
        command_on(&one, &root.with_signer(&["start", "--ca-cert", &root.file("chain.pem")]));
    init.args(member_args);
    let mut first = spawn(init);
    wait_for_success("the member serves requests", || cli_on(&one, &["put", "k", "v"]));
    let token = text_field(&cli_on(&one, &["token", "create", "manager"]).json(), "token");
    let token = token_file(temp_dir.path(), &token);
    let two = temp_dir.path().join("two");
    let options =
        ["--etcd-addr", "off", "--cert-validity", "40s", "--token-file", &token, "--join", &listen];
    let mut second =
        Member::start_command(new_member("two", &root.with_signer(&options)), &two).unwrap();
    second.wait_for_voters(2);

    // The certificate is renewed every few seconds.
    wait_until("the certificate is renewed, and the metrics agree", || {
        let (info, page) = (cli_on(&one, &["status"]).json(), metrics(&one, &etcd_addr));
        let ends = Some(metric::<i64>(&page, "raft_kv_certificate_expiry_timestamp_seconds"));
        info["certificate_expires_soon"] == false && info["certificate_expires"].as_i64() == ends
    });
    std::fs::write(root.file("sealed"), "").unwrap();
    expect_message(&mut first, &["the vault is sealed"]);
    let parts =
        ["expires soon and could not be renewed", "WARN", "external signer", "exit status: 7"];
    expect_message(&mut first, &parts);
    let info = cli_on(&one, &["status"]).json();
    assert_eq!(info["certificate_expires_soon"], true, "{info}");
    let id = text_field(&info, "member");
    let node = cli_on(&one, &["node", "show", &id]).json();
    assert!(text_field(&node, "error").contains("external signer"), "{node}");

    drop(first);
    second.running.kill();
    let until_both = certificate_expiry(&one).max(certificate_expiry(&two));
    wait_until("both certificates have expired", || SystemTime::now() > until_both);
    let run = |dir: &Path, more: &[&str]| {
        Member::start(&[&["start", "--cert-validity", "1h"], more].concat(), dir)
    };
    let refused = |more: &[&str]| run(&one, more).unwrap_err();
    refused(&[]).assert_fails(
        1,
        &["it expired on", "--external-signer", "raft-kv start --token-file FILE"],
    );
    refused(&signer).assert_fails(1, &["external signer"]);
    std::fs::remove_file(root.file("sealed")).unwrap();
    let again = [&one, &two].map(|dir| run(dir, &signer).unwrap());
    assert_eq!(again[0].id, id);
    assert_eq!(again[1].id, second.id);
    wait_for("the member has all keys", || has_key(&again[0], "k"));
    wait_for_success("the cluster accepts writes", || again[1].cli(&["put", "after", "1"]));
    assert!(certificate_expiry(&one) > until_both && certificate_expiry(&two) > until_both);
    let info = again[0].cli(&["status"]).json();
    assert_eq!(info["certificate_expires_soon"], false, "{info}");
}

#[test]
#[ignore = "slow"]
fn cert_renew_keeps_a_worker_in_the_cluster_over_grpc() {
    let (temp_dir, members) = cluster_of(1);
    let member = &members[0];
    let worker = OfflineNode::enroll(member, "worker", "worker", temp_dir.path());
    let rotate = || member.cli(&["ca", "rotate", "--stolen", "--yes"]);
    let is_excluded = || member.cli(&["node", "show", &worker.id]).json()["excluded"] == true;

    // An excluded worker waits for its readmission, and needs no token.
    rotate().assert_fails(7, &["raft-kv node readmit"]);
    let watch = worker.files.command(member.etcd_addr(), &["cert", "renew", "--watch"]);
    let mut renewer = Process::start(&watch).unwrap();
    expect_message(&mut renewer, &["raft-kv node readmit"]);
    member.cli(&["node", "readmit", &worker.id]).json();
    let learned = wait_for("the worker learns the members' addresses", || {
        std::fs::read_to_string(worker.files.0.join("managers")).ok()
    });
    assert_eq!(learned, format!("{}\n", member.etcd_addr()));

    // While it is connected, it follows the next rotation.
    let old_roots = worker.files.credentials().roots;
    rotate().assert_success();
    assert!(!is_excluded());
    wait_until("the worker no longer trusts the stolen root", || {
        !worker.files.credentials().roots.contains(&old_roots[0])
    });

    member.cli(&["node", "rm", &worker.id]).assert_success();
    expect_message(&mut renewer, &["was removed"]);
}
