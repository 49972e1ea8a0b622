//! Confidentiality and access control on the network, with real processes. Relays record all
//! traffic between members and between clients and members. The recorded bytes must not contain any
//! readable data.
//!
//! Logs, metrics, responses and command lines must not contain a secret either.

use std::io::Write;
use std::net::{TcpListener, TcpStream, UdpSocket};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, StatusCode};
use http_body_util::Full;
use raft_kv::certificates::{UnlockKey, credentials_unlocked};
use raft_kv_grpc::etcdserverpb::auth_client::AuthClient;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use raft_kv_grpc::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, PutRequest, RangeRequest, SnapshotRequest,
};
use raft_kv_pki::ext::UnlockKeyExt;
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::{StateStore, read};
use serde_json::Value;

use crate::network::capture::{Capture, Direction, Flow, Protocol};
use crate::network::recorded_cluster::{KEY, PASSWORDS, RecordedCluster, RelayedMember, VALUE};
use crate::network::secret_scanner::{Secrets, encodings};
use crate::network::{connections, framing};
use crate::process::{block_on, command, spawn, text_field, wait_for, wait_until};

/// Writes, reads and watches keys with the command line.
fn run_key_commands(recorded: &mut RecordedCluster) {
    let large = VALUE.repeat(200_000 / VALUE.len());
    let other = format!("{KEY}/large");

    // The watch runs during all following commands.
    let mut watch = command(&["watch", KEY, "--prefix", "--json", "--data-dir"]);
    watch.arg(&recorded.members[1].member.data_dir).env("RUST_LOG", "trace");
    let mut watch = spawn(watch);

    for member in [0, 1] {
        recorded.with_files(member, "tester", &["put", KEY, VALUE], &[]);
        recorded.with_files(member, "tester", &["put", &other, "-"], large.as_bytes());
        let output = recorded.with_files(member, "tester", &["get", KEY, "--prefix"], &[]);
        assert_eq!(output["count"], 2, "{output}");
        let txn = format!("value(\"{KEY}\") = \"{VALUE}\"\n\nput {KEY} {VALUE}2\n\nget {KEY}\n");
        recorded.with_files(member, "tester", &["txn"], txn.as_bytes());
    }

    let lease = text_field(&recorded.with_files(0, "tester", &["lease", "grant", "60"], &[]), "id");
    recorded.with_files(0, "tester", &["put", KEY, VALUE, "--lease", &lease], &[]);

    wait_until("the watch reports the value", || {
        watch.next_json().expect("the watch continues").to_string().contains(VALUE)
    });
    recorded.record(&["watch"], true, &watch.stop().unwrap());
    recorded.with_files(1, "worker", &["cert", "renew"], &[]);
}

/// Writes and reads keys with etcd's protocols, and adds users with passwords.
fn run_etcd_requests(recorded: &mut RecordedCluster) {
    let credentials = recorded.credentials(1);
    let etcd_addr = recorded.members[1].tcp.addr;
    let certificate = connections::PresentedCertificate::from(&credentials);

    let tokens = block_on(async {
        let channel = connections::grpc_channel(
            etcd_addr,
            connections::accept_any_server(Some(&certificate)),
        )
        .await;
        let mut kv = KvClient::new(channel.clone());
        let put = || PutRequest {
            key: KEY.into(),
            value: VALUE.repeat(500).into(),
            ..Default::default()
        };
        kv.put(put()).await.unwrap();
        kv.range(RangeRequest { key: KEY.into(), ..Default::default() }).await.unwrap();

        let mut backup =
            MaintenanceClient::new(channel.clone()).snapshot(SnapshotRequest {}).await.unwrap();
        while backup.get_mut().message().await.unwrap().is_some() {}

        let mut auth = AuthClient::new(channel);
        for (name, password) in [("root", PASSWORDS[0]), ("alice", PASSWORDS[1])] {
            let add = AuthUserAddRequest {
                name: name.into(),
                password: password.into(),
                ..Default::default()
            };
            auth.user_add(add).await.unwrap();
        }
        let change_password = AuthUserChangePasswordRequest {
            name: "alice".into(),
            password: PASSWORDS[2].into(),
            ..Default::default()
        };
        auth.user_change_password(change_password).await.unwrap();
        auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.unwrap();
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        auth.user_grant_role(grant).await.unwrap();
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();

        let login = AuthenticateRequest { name: "root".into(), password: PASSWORDS[0].into() };
        let grpc_token = auth.authenticate(login).await.unwrap().into_inner().token;
        let mut request = tonic::Request::new(put());
        request.metadata_mut().insert("token", grpc_token.parse().unwrap());
        kv.put(request).await.unwrap();
        let wrong = AuthenticateRequest { name: "root".into(), password: PASSWORDS[1].into() };
        auth.authenticate(wrong).await.unwrap_err();

        // Authenticate and write through the JSON gateway too.
        let post = async |path: &str, token: &str, body: Value| {
            let request =
                Request::post(path).header("host", "raft-kv").header("authorization", token);
            let request = request.body(Full::from(body.to_string())).unwrap();
            let (code, body) =
                connections::send(etcd_addr, Some(&certificate), request).await.unwrap();
            assert_eq!(code, StatusCode::OK, "{body}");
            body
        };
        let login = serde_json::json!({ "name": "alice", "password": PASSWORDS[2] });
        let body = post("/v3/auth/authenticate", "", login).await;
        let json = text_field(&serde_json::from_str(&body).unwrap(), "token");
        let put =
            serde_json::json!({ "key": STANDARD.encode(KEY), "value": STANDARD.encode(VALUE) });
        post("/v3/kv/put", &grpc_token, put).await;
        [grpc_token, json]
    });

    for token in tokens {
        // The first part of a token is the same for all users.
        recorded.secrets.add("a user's token", &token[token.len().saturating_sub(24)..]);
    }

    for member in &recorded.members {
        let (code, page) = block_on(connections::send(
            member.tcp.addr,
            Some(&certificate),
            connections::get_request("/metrics"),
        ))
        .unwrap();
        assert!(code == StatusCode::OK && page.len() > 1000, "{page}");
        recorded.printed.push(("metrics".into(), page));
    }
}

/// Waits until both members are locked with this key. Later commands use it.
fn use_unlock_key(recorded: &mut RecordedCluster, text: &str) {
    recorded.unlock = Some(text.to_owned());
    let key = text.parse::<UnlockKey>().unwrap();
    for RelayedMember { member, .. } in &recorded.members {
        wait_for("the member uses the key", || {
            credentials_unlocked(&member.data_dir, Some(&key)).ok()
        });
    }
}

/// Replaces the root certificate, the tokens and the keys.
fn replace_certificates_and_keys(recorded: &mut RecordedCluster) {
    recorded.cli(0, &["ca", "rotate", "--yes", "--detach"], false);
    // The rotation waits a while until these two nodes have renewed their certificates.
    wait_until("only the new root is trusted", || {
        for name in ["tester", "worker"] {
            recorded.with_files(1, name, &["cert", "renew"], &[]);
        }
        recorded.cli(0, &["ca", "status"], false)["rotation"].is_null()
    });

    for args in [["ca", "show"], ["token", "ls"], ["node", "ls"]] {
        recorded.cli(0, &args, false);
    }

    let created = recorded.cli(1, &["token", "create", "worker"], true);
    let rotated = recorded.cli(0, &["token", "rotate", &text_field(&created, "id")], true);
    for response in [created, rotated] {
        recorded.secrets.add_token("a later token", &text_field(&response, "token"));
    }
    recorded.record_private_keys();

    let first = text_field(&recorded.cli(0, &["autolock", "on"], true), "unlock_key");
    use_unlock_key(recorded, &first);
    let second = text_field(&recorded.cli(1, &["autolock", "rotate-key"], true), "unlock_key");
    use_unlock_key(recorded, &second);
    for key in [first, second] {
        recorded.secrets.add("an unlock key (text)", &key[16..]);
        recorded.secrets.add("an unlock key (bytes)", key.parse::<UnlockKey>().unwrap().as_bytes());
    }

    for args in [&["member", "ls"][..], &["status"], &["autolock", "status"], &["lease", "ls"]] {
        recorded.cli(1, args, false);
    }
    recorded.cli(0, &["autolock", "show-key"], true);
    recorded.with_files(0, "tester", &["cert", "renew"], &[]);
    recorded.record_private_keys();
}

/// Every user of the machine can read the command lines of running processes.
fn record_command_lines(recorded: &mut RecordedCluster) {
    for RelayedMember { member, .. } in &recorded.members {
        let line = std::fs::read(format!("/proc/{}/cmdline", member.running.id())).unwrap();
        let line = String::from_utf8(line).unwrap().replace('\0', " ");
        assert!(line.contains("--listen-addr"), "{line}");
        recorded.printed.push(("the command line of a member".into(), line));
    }
}

/// Stops the members and collects the secrets that only they and their disks had.
fn stop_members(recorded: &mut RecordedCluster) {
    let ring = recorded.record_data_keys();

    let mut dirs = Vec::new();
    for RelayedMember { member, .. } in std::mem::take(&mut recorded.members) {
        dirs.push(member.data_dir.clone());
        let output = member.running.stop().unwrap();
        assert_eq!(output.code, Some(0), "{}", output.stderr.lines().last().unwrap_or_default());
        assert!(output.stderr.contains("TRACE"), "the log contains all levels");
        recorded.printed.push(("the log of a member".into(), output.stderr));
        recorded.printed.push(("the output of a member".into(), output.stdout));
    }

    let roots =
        StateDb::open(&dirs[0].join("state"), StateOptions::default()).unwrap().view(|view| {
            let roots = read::trusted(view).unwrap().roots;
            roots
                .into_iter()
                .map(|root| ring.open("ca key", &root.key.unwrap()).unwrap())
                .collect::<Vec<_>>()
        });
    assert!(!roots.is_empty());
    for key in roots {
        recorded.secrets.add_key("the second root's key", &key);
    }
}

#[test]
#[ignore = "slow"]
fn traffic_and_output_contain_no_secrets() {
    let mut recorded = RecordedCluster::new();
    run_key_commands(&mut recorded);
    run_etcd_requests(&mut recorded);
    replace_certificates_and_keys(&mut recorded);
    record_command_lines(&mut recorded);
    stop_members(&mut recorded);

    // The traffic must consist of TLS and QUIC framing, hellos and encrypted data.
    let scanner = recorded.secrets.scanner();
    let flows = recorded.capture.flows();
    for relay in ["quic of one", "quic of two", "client listener of two"] {
        let bytes = recorded.capture.recorded_bytes(relay);
        assert!(bytes > 30_000, "{relay}: {bytes}");
    }
    for flow in &flows {
        framing::check(flow).unwrap_or_else(|why| panic!("{}: {why}", flow.relay));
        framing::check_randomness(flow).unwrap_or_else(|why| panic!("{}: {why}", flow.relay));
        for way in [Direction::ToServer, Direction::ToClient] {
            assert_eq!(scanner.find(&flow.stream(way)), None, "by {}", flow.relay);
        }
    }

    // The printed output may contain keys and values. Responses whose purpose is to show a secret
    // must contain it, which proves that the search works.
    let scanner = recorded.secrets.only(|what| what != "a key" && what != "a value").scanner();
    for (what, text) in &recorded.printed {
        if let Some(found) = scanner.find(text.as_bytes()) {
            panic!("{what} contains {found}");
        }
    }
    for (what, text) in recorded.shown.iter().filter(|(what, _)| !what.contains("watch")) {
        assert!(
            scanner.find(text.as_bytes()).is_some(),
            "{what} contains no secret, so the search does not work"
        );
    }
    eprintln!(
        "{} secrets, {} flows, {} texts",
        recorded.secrets.len(),
        flows.len(),
        recorded.printed.len()
    );
}

#[test]
#[ignore = "slow"]
fn capture_detects_unencrypted_secrets() {
    let capture = Capture::new();
    let (tcp, udp) =
        (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let by_tcp = capture.relay(Protocol::Tcp, "tcp", tcp.local_addr().unwrap());
    let by_udp = capture.relay(Protocol::Udp, "udp", udp.local_addr().unwrap());

    let mut secrets = Secrets::default();
    for (what, secret) in [("a key", KEY), ("a value", VALUE), ("a password", PASSWORDS[0])] {
        secrets.add(what, secret);
    }
    secrets.add_token("a token", &format!("RAFTKV-1-x-{}", "abcdefgh234567".repeat(4)));
    let scanner = secrets.scanner();

    let mut expect = 0;
    // Keep the sockets open. Otherwise, the OS could reuse a port, and two messages would be
    // recorded as one flow.
    let mut senders = Vec::new();

    for (what, secret) in secrets.iter() {
        for (form, clear) in encodings(secret) {
            let message = [b"some bytes before ", &clear[..], b" and after"].concat();
            TcpStream::connect(by_tcp.addr).unwrap().write_all(&message).unwrap();
            let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
            sender.send_to(&message, by_udp.addr).unwrap();
            senders.push(sender);
            expect += 2;
            wait_until(&format!("{what}, {form}, was recorded"), || {
                let flows = capture.flows();
                let contains_secret =
                    |flow: &&Flow| scanner.find(&flow.stream(Direction::ToServer)).is_some();
                flows.iter().filter(contains_secret).count() == expect
            });
        }
    }

    for flow in capture.flows() {
        framing::check(&flow).expect_err("the data is not TLS");
    }
}
