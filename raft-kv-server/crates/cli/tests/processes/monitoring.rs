//! Health probes and metrics without a client certificate: `--metrics-addr`, and `raft-kv ready`.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use raft_kv::certificates::credentials_of;
use raft_kv::serving::limits::MAX_PROBE_CONNECTIONS;
use rustls::ClientConfig;

use crate::network::connections::accept_any_server;
use crate::process::{
    CommandOutput, Member, command_on, connect, free_address, get, get_with_tls, http_request,
    new_member, one_member, path_str, raft_kv, raft_kv_with_input, spawn, text_field,
    tls_config_for, wait_for, wait_for_success, wait_until,
};

/// A client that trusts the roots of the member with its data in `data_dir`.
fn with_roots_of(data_dir: &Path) -> ClientConfig {
    tls_config_for(&credentials_of(data_dir).unwrap().0)
}

fn start(dir: &Path, metrics_addr: &str, more: &[&str]) -> Member {
    let options = [&["--metrics-addr", metrics_addr], more].concat();
    Member::start_command(new_member("first-name", &options), &dir.join("one")).unwrap()
}

fn ready(data_dir: &Path) -> CommandOutput {
    raft_kv(&["ready", "--data-dir", path_str(data_dir)])
}

#[test]
#[ignore = "slow"]
fn public_pages_contain_nothing_secret() {
    let (temp_dir, addr) = (tempfile::tempdir().unwrap(), free_address());
    let one = start(temp_dir.path(), &addr, &[]);
    let mut two = one.add_member("second-name", temp_dir.path());
    one.wait_for_voters(2);
    one.cli(&["put", "secret-key", "secret-value"]).assert_success();
    let check = |path: &str, expect: u16, part: &str| {
        let (code, response) = get(&addr, path);
        assert_eq!(code, expect, "{path}: {response}");
        assert!(response.contains(part), "no {part} in {response}");
        for secret in
            ["first-name", "second-name", "secret", "127.0.0.1", path_str(temp_dir.path())]
        {
            assert!(!response.contains(secret), "{path} contains {secret}: {response}");
        }
    };
    wait_until("the member is ready", || get(&addr, "/readyz").0 == 200);
    check("/metrics", 200, "etcd_server_has_leader 1");
    check("/readyz?verbose", 200, "[+]linearizable_read ok\n");
    check("/readyz/non_learner", 200, "ok\n");
    check("/livez", 200, "ok\n");
    check("/health", 200, "true");
    for other in ["/", "/version", "/v3/kv/range", "/livez/non_learner", "/metrics/x"] {
        check(other, 404, "not found");
    }
    assert_eq!(http_request(connect(&addr), "POST /v3/kv/range").0, 404);
    assert_eq!(http_request(connect(&addr), "POST /metrics").0, 405);
    let (code, response) = http_request(connect(&addr), "HEAD /metrics");
    assert!(code == 200 && response.ends_with("\r\n\r\n"), "{response}");

    two.running.kill();
    wait_until("the member has no quorum", || get(&addr, "/readyz").0 == 503);
    check("/readyz?verbose", 503, "[-]linearizable_read failed");
    check("/readyz?exclude=linearizable_read", 200, "ok\n");
    check("/livez", 200, "ok\n");
    wait_until("there is no leader", || {
        get(&addr, "/metrics").1.contains("etcd_server_has_leader 0")
    });
    check("/health", 503, "RAFT NO LEADER");
    ready(&one.data_dir).assert_fails(3, &["not ready", "linearizable_read"]);
}

#[test]
#[ignore = "slow"]
fn member_that_waits_for_its_unlock_key_is_live_but_not_ready() {
    let (_dir, one) = one_member();
    let key = text_field(&one.cli(&["autolock", "on"]).json(), "unlock_key");
    wait_until("the member is locked", || {
        one.cli(&["autolock", "status"]).stderr.contains("is locked")
    });
    wait_for_success("the member is ready", || ready(&one.data_dir));
    let mode = std::fs::metadata(one.data_dir.join("monitoring")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "only the owner can connect");
    let data_dir = one.stop();
    ready(&data_dir).assert_fails(3, &["not ready", "no member serves requests"]);

    let addr = free_address();
    let mut running =
        spawn(command_on(&data_dir, &["start", "--metrics-tls", "--metrics-addr", &addr]));
    assert_eq!(running.next_json().unwrap()["event"], "locked");
    // Its own certificate can't be read yet. Kubernetes does not check it.
    let get_unchecked = |path: &str| get_with_tls(&addr, path, accept_any_server(None));
    assert_eq!(get_unchecked("/livez").0, 200);
    let (code, response) = get_unchecked("/readyz");
    assert!(code == 503 && response.contains("waits for its unlock key"), "{response}");
    assert!(get_unchecked("/metrics").1.contains("etcd_server_has_leader 0"));
    assert_eq!(get_unchecked("/version").0, 404);
    ready(&data_dir).assert_fails(3, &["needs its unlock key"]);

    let unlock = ["autolock", "unlock", "--data-dir", path_str(&data_dir)];
    wait_for_success("the member is unlocked", || raft_kv_with_input(&unlock, key.as_bytes()));
    assert_eq!(running.next_json().unwrap()["event"], "serving");
    wait_until("the member is ready", || get_unchecked("/readyz").0 == 200);
    ready(&data_dir).assert_success();
    assert_eq!(get(&addr, "/livez").0, 0, "only with TLS");
}

#[test]
#[ignore = "slow"]
fn certificate_of_the_metrics_follows_a_ca_rotation() {
    let (temp_dir, addr) = (tempfile::tempdir().unwrap(), free_address());
    let one = start(temp_dir.path(), &addr, &["--metrics-tls"]);
    let before = credentials_of(&one.data_dir).unwrap().0.roots;
    assert_eq!(get_with_tls(&addr, "/livez", with_roots_of(&one.data_dir)).0, 200);
    one.cli(&["ca", "rotate", "--yes"]).assert_success();
    wait_for("only the new root is trusted", || {
        let roots = credentials_of(&one.data_dir).ok()?.0.roots;
        (roots.len() == 1 && roots != before).then_some(())
    });
    wait_until("the certificate is signed by the new root", || {
        get_with_tls(&addr, "/livez", with_roots_of(&one.data_dir)).0 == 200
    });
}

#[test]
#[ignore = "slow"]
fn silent_clients_do_not_lock_out_probes() {
    let (temp_dir, addr) = (tempfile::tempdir().unwrap(), free_address());
    let one = start(temp_dir.path(), &addr, &["--etcd-addr", "off"]);
    let _silent: Vec<TcpStream> = (0..MAX_PROBE_CONNECTIONS + 20).map(|_| connect(&addr)).collect();
    for _ in 0..3 {
        assert_eq!(get(&addr, "/livez").0, 200);
    }
    wait_for_success("the member is ready", || ready(&one.data_dir));
    let page = get(&addr, "/metrics").1;
    assert!(page.contains("etcd_server_leader_changes_seen_total 1"), "{page}");
}
