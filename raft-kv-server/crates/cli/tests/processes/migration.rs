//! Migration from etcd, with both as real processes.
//!
//! When a migration reports success, the new cluster contains exactly what etcd contained at the
//! reported revision. All revisions of etcd are compacted in the new cluster. Neither `kill -9` nor
//! concurrent changes affect this.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use raft_kv_grpc::etcd_client::{EtcdEndpoint, channel, tls_config};
use raft_kv_grpc::etcdserverpb::auth_client::AuthClient;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::lease_client::LeaseClient;
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest,
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use crate::fences::Manager;
use crate::process::{
    LIMIT, Member, Process, command_on, free_address, raft_kv, spawn, text_field, wait_for, wait_for_success,
    wait_until,
};

const MARGIN: i64 = 1_000_000_000;

/// Each key with its value and lease.
type KeysWithLeases = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// A real etcd with one member; killed on drop.
struct SourceEtcd {
    _process: Process,
    url: String,
    runtime: Runtime,
    channel: Channel,
}

/// Creates certificates for an etcd that requires them: a root, a server certificate and a client
/// certificate.
fn certificates(folder: &Path) {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "root of the old cluster");
    let root =
        CertifiedIssuer::self_signed(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
    std::fs::write(folder.join("ca.pem"), root.pem()).unwrap();
    for name in ["server", "client"] {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let cert = params.signed_by(&key, &root).unwrap();
        std::fs::write(folder.join(format!("{name}.pem")), cert.pem()).unwrap();
        std::fs::write(folder.join(format!("{name}-key.pem")), key.serialize_pem()).unwrap();
    }
}

impl SourceEtcd {
    fn start(folder: &Path, tls: bool) -> Self {
        let scheme = if tls { "https" } else { "http" };
        let url = format!("{scheme}://{}", free_address());
        let peer = format!("http://{}", free_address());
        let path = |name: &str| folder.join(name).to_str().unwrap().to_owned();
        let mut command =
            test_kit::etcd("old", &folder.join("etcd"), &url, &peer, &format!("old={peer}")).unwrap();
        let mut config = None;
        if tls {
            certificates(folder);
            command.args(["--client-cert-auth", "--trusted-ca-file", &path("ca.pem")]);
            command.args(["--cert-file", &path("server.pem"), "--key-file", &path("server-key.pem")]);
            let identity = (folder.join("client.pem"), folder.join("client-key.pem"));
            config = Some(tls_config(&folder.join("ca.pem"), Some((&identity.0, &identity.1))).unwrap());
        }
        let process = spawn(command);
        let runtime = Runtime::new().unwrap();
        let places = [EtcdEndpoint::parse(&url, false).unwrap()];
        let channel = runtime.block_on(async { channel(&places, 0, config) });
        let etcd = Self { _process: process, url, runtime, channel };
        wait_for("etcd responds", || etcd.try_revision());
        etcd
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(1 << 30)
    }

    fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    fn try_revision(&self) -> Option<i64> {
        let request = RangeRequest { key: "x".into(), ..RangeRequest::default() };
        let answer = self.runtime.block_on(self.kv().range(request)).ok()?;
        Some(answer.into_inner().header?.revision)
    }

    fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) {
        let request = PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
        self.runtime.block_on(self.kv().put(request)).unwrap();
    }

    fn put_op(key: String, value: &str, lease: i64) -> RequestOp {
        let value = Bytes::copy_from_slice(value.as_bytes());
        let put = PutRequest { key: key.into(), value, lease, ..PutRequest::default() };
        RequestOp { request: Some(Op::RequestPut(put)) }
    }

    fn txn(&self, success: Vec<RequestOp>) {
        self.runtime.block_on(self.kv().txn(TxnRequest { success, ..TxnRequest::default() })).unwrap();
    }

    fn delete(&self, from: impl Into<Bytes>, to: impl Into<Bytes>) {
        let request =
            DeleteRangeRequest { key: from.into(), range_end: to.into(), ..DeleteRangeRequest::default() };
        self.runtime.block_on(self.kv().delete_range(request)).unwrap();
    }

    fn grant(&self, id: i64, ttl: i64) {
        self.runtime.block_on(self.leases().lease_grant(LeaseGrantRequest { id, ttl })).unwrap();
    }

    fn revoke(&self, id: i64) {
        self.runtime.block_on(self.leases().lease_revoke(LeaseRevokeRequest { id })).unwrap();
    }

    fn compact(&self) {
        let revision = self.try_revision().unwrap();
        self.runtime.block_on(self.kv().compact(CompactionRequest { revision, physical: true })).unwrap();
    }

    fn state(&self, revision: i64) -> KeysWithLeases {
        let request =
            RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() };
        let answer = self.runtime.block_on(self.kv().range(request)).unwrap().into_inner();
        answer.kvs.into_iter().map(|kv| (kv.key.to_vec(), (kv.value.to_vec(), kv.lease))).collect()
    }

    /// Writes many small keys, some binary ones, some large ones, and some with leases.
    fn fill(&self, keys: usize, large: usize) {
        self.grant(77, 3600);
        self.grant(78, 60);
        self.grant(79, 1000);
        let ops = (0..keys).map(|n| {
            Self::put_op(format!("key/{n:05}"), &format!("value {n}"), if n % 10 == 0 { 77 } else { 0 })
        });
        let ops: Vec<RequestOp> = ops.collect();
        ops.chunks(100).for_each(|ops| self.txn(ops.to_vec()));
        for n in 0u8..=255 {
            self.put(vec![b'b', n, 0, 0xff], vec![n; 3], if n % 2 == 0 { 78 } else { 0 });
        }
        for n in 0..large {
            let large: Vec<u8> = (0..1_300_000).map(|at| (at * 31 + n) as u8).collect();
            self.put(format!("big/{n:02}"), large, 0);
        }
        self.put("empty", "", 0);
        self.put("gone", "x", 0);
        self.delete("gone", "");
    }
}

fn bytes_of(object: &Value, name: &str) -> Vec<u8> {
    match &object[name] {
        Value::String(text) => text.clone().into_bytes(),
        _ => STANDARD.decode(object[format!("{name}_base64")].as_str().unwrap()).unwrap(),
    }
}

/// All keys of the new cluster.
fn keys_of(member: &Member) -> KeysWithLeases {
    let answer = member.cli(&["get", "", "--prefix"]).json();
    let entry = |kv: &Value| {
        let lease = kv["lease"].as_str().map_or(0, |id| i64::from_str_radix(id, 16).unwrap());
        (bytes_of(kv, "key"), (bytes_of(kv, "value"), lease))
    };
    answer["kvs"].as_array().unwrap_or_else(|| panic!("no keys in {answer}")).iter().map(entry).collect()
}

fn lease_ids(member: &Member) -> Vec<String> {
    let answer = member.cli(&["lease", "ls"]).json();
    let mut ids: Vec<_> =
        answer["leases"].as_array().unwrap().iter().map(|it| text_field(it, "id")).collect();
    ids.sort();
    ids
}

fn count(member: &Member) -> i64 {
    member.cli(&["get", "", "--prefix", "--count-only"]).json()["count"].as_i64().unwrap()
}

/// Checks the result of a completed migration.
#[track_caller]
fn check_migration(answer: &Value, etcd: &SourceEtcd, member: &Member) {
    assert_eq!(answer["verified"], true, "{answer}");
    let at = answer["source_revision"].as_i64().unwrap();
    let (theirs, ours) = (etcd.state(at), keys_of(member));
    assert_eq!(theirs.keys().collect::<Vec<_>>(), ours.keys().collect::<Vec<_>>());
    assert!(theirs == ours, "values or leases differ");
    assert_eq!(answer["keys"].as_u64(), Some(ours.len() as u64));
    // Clients that still use revisions of the old cluster must receive an error.
    let seen = etcd.try_revision().unwrap();
    assert!(member.revision() >= seen + MARGIN, "{} is not sufficiently above {seen}", member.revision());
    let old = seen.to_string();
    member.cli(&["watch", "", "--prefix", "--rev", &old]).assert_fails(1, &["compacted"]);
    member.cli(&["get", "", "--prefix", "--rev", &old]).assert_fails(1, &["compacted"]);
}

fn mirror(member: &Member, etcd: &SourceEtcd, more: &[&str]) -> Process {
    spawn(command_on(&member.data_dir, &[&["import", "--mirror", "--from", &etcd.url], more].concat()))
}

#[test]
#[ignore = "needs etcd"]
fn killed_import_continues_with_an_exact_copy() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = SourceEtcd::start(folder.path(), false);
    // In key order, the large values are between a few and many small ones.
    etcd.fill(5000, 40);
    let member = Member::init(folder.path());
    let mut killed = spawn(command_on(&member.data_dir, &["import", "--from", &etcd.url]));
    wait_until("some keys are copied", || count(&member) > 200);
    assert!(killed.is_running(), "the import finished before it was killed");
    killed.kill();
    assert!(count(&member) < 5300, "the import was killed before its end");
    // The source changes while the import is interrupted.
    etcd.put("key/00001", "changed", 0);
    etcd.delete("key/00002", "");
    let dead = format!("http://{},{}", free_address(), etcd.url);
    let answer = member.cli(&["import", "--from", &dead]).json();
    check_migration(&answer, &etcd, &member);
    assert_eq!(answer["leases"], 3);
    assert_eq!(lease_ids(&member), ["4d", "4e", "4f"]);
    let lease = member.cli(&["lease", "ttl", "4d"]).json();
    assert_eq!(lease["granted_ttl"], 3600);
    // The target is no longer empty.
    member.cli(&["import", "--from", &etcd.url]).assert_fails(1, &["is not empty", "--overwrite"]);
    member.cli(&["put", "only here", "x"]).json();
    let again = member.cli(&["import", "--from", &etcd.url, "--overwrite"]).json();
    check_migration(&again, &etcd, &member);
}

#[test]
#[ignore = "needs etcd"]
fn mirror_follows_a_changing_source() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = SourceEtcd::start(folder.path(), false);
    etcd.fill(400, 4);
    etcd.grant(500, 2);
    etcd.put("short", "lived here", 500);
    let member = Member::init(folder.path());
    let mut first = mirror(&member, &etcd, &[]);
    let has = |key: &str| member.cli(&["get", key]).code == Some(0);
    wait_until("the initial copy is complete", || has("key/00399"));
    let change = |round: usize| {
        for n in 0..20 {
            etcd.put(format!("key/{:05}", (n * 7 + round) % 400), format!("round {round}"), 0);
        }
        etcd.txn((0..128).map(|n| SourceEtcd::put_op(format!("txn/{n}"), &format!("{round}"), 0)).collect());
        etcd.txn((0..3).map(|n| SourceEtcd::put_op(format!("three/{n}"), &format!("{round}"), 0)).collect());
        let lease = 600 + round as i64;
        etcd.grant(lease, 300);
        etcd.put(format!("leased/{round}"), "x", lease);
        etcd.put("three/9", "x", 0);
        etcd.delete("three/9", "");
        if round.is_multiple_of(2) {
            etcd.revoke(lease);
            etcd.delete("key/00100", "key/00300");
            etcd.compact();
        }
    };
    for round in 0..4 {
        change(round);
    }
    wait_until("a change is copied", || has("leased/3"));
    first.kill();
    for round in 4..8 {
        change(round);
    }
    let second = mirror(&member, &etcd, &[]);
    for round in 8..12 {
        change(round);
    }
    wait_until("a later change is copied", || has("leased/11"));
    let ended = second.stop().unwrap();
    check_migration(&ended.json(), &etcd, &member);
    let three = member.cli(&["get", "three/", "--prefix"]).json();
    let made: Vec<&Value> = three["kvs"].as_array().unwrap().iter().map(|kv| &kv["mod_revision"]).collect();
    assert!(made.len() == 3 && made.iter().all(|one| *one == made[0]), "the transaction was split: {three}");
    let ids = lease_ids(&member);
    assert!(ids.contains(&format!("{:x}", 611)) && !ids.contains(&format!("{:x}", 610)), "{ids:?}");
}

#[test]
#[ignore = "needs etcd"]
fn differences_are_found_and_corrected() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = SourceEtcd::start(folder.path(), false);
    etcd.put("a", "1", 0);
    etcd.put("b", "1", 0);
    let member = Member::init(folder.path());
    let running = mirror(&member, &etcd, &[]);
    wait_for_success("b is copied", || member.cli(&["get", "b"]));
    etcd.put("c", "1", 0);
    wait_for_success("c is copied", || member.cli(&["get", "c"]));
    member.cli(&["put", "b", "mutation"]).json();
    member.cli(&["put", "z", "mutation"]).json();
    running.stop().unwrap().assert_fails(1, &["key b has a different value", "run the same command again"]);
    // A client watches the new cluster during the migration.
    let next = (member.revision() + 1).to_string();
    let mut watch = spawn(command_on(&member.data_dir, &["watch", "", "--prefix", "--rev", &next]));
    member.cli(&["put", "z", "again"]).json();
    wait_for("the watch has begun", || watch.next_json().ok().filter(|event| event["key"] == "z"));
    let ended = mirror(&member, &etcd, &["--until-caught-up"]).finish().unwrap();
    check_migration(&ended.json(), &etcd, &member);
    // The migration raises the revision, so the watch would miss events. It must end with an error.
    wait_for("the watch reports the compaction", || {
        watch.next_json().ok().filter(|event| event["type"] == "compacted")
    });
    watch.finish().unwrap().assert_fails(1, &["compacted"]);
}

#[test]
#[ignore = "needs etcd"]
fn reserved_keys_are_neither_imported_nor_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = SourceEtcd::start(folder.path(), false);
    let member = Member::init(folder.path());
    Manager::new(&member, folder.path()).acquire(&member, "scheduler", 5).unwrap();
    let mut expected = keys_of(&member);
    assert!(expected.contains_key(&b"_rk/f/scheduler"[..]));
    let import = ["import", "--from", &etcd.url, "--overwrite"];
    etcd.put("a", "1", 0);
    etcd.put("_rk/t/1", "x", 0);
    member.cli(&import).assert_fails(1, &["_rk/", "rename them"]);
    etcd.delete("_rk/t/1", "");
    // Nor is anything that depends on the history lost silently.
    member.cli(&["rollback", "point", "create", "before-import"]).assert_success();
    member.cli(&import).assert_fails(1, &["before-import", "rollback point rm"]);
    assert!(!keys_of(&member).contains_key(&b"a"[..]));
    member.cli(&["rollback", "point", "rm", "before-import"]).assert_success();
    member.cli(&["feed", "create", "audit"]).assert_success();
    let imported = member.cli(&import);
    assert!(imported.stderr.contains("feeds can expire") && imported.stderr.contains("audit"));
    assert_eq!(imported.json()["keys"], 1);
    member.cli(&["feed", "rm", "audit"]).assert_success();
    expected.insert(b"a".to_vec(), (b"1".to_vec(), 0));
    let found = keys_of(&member);
    // The member's own loops may have added keys.
    assert!(expected.iter().all(|(key, value)| found.get(key) == Some(value)), "{found:?}");

    etcd.put("b", "1", 0);
    let running = mirror(&member, &etcd, &["--overwrite"]);
    wait_for_success("b is copied", || member.cli(&["get", "b"]));
    etcd.put("_rk/t/1", "x", 0);
    running.finish().unwrap().assert_fails(1, &["_rk/", "rename them"]);
}

#[test]
#[ignore = "needs etcd"]
fn source_with_tls_and_users_is_imported() {
    let folder = tempfile::tempdir().unwrap();
    let etcd = SourceEtcd::start(folder.path(), true);
    etcd.put("a", "1", 0);
    let revision = etcd.try_revision().unwrap();
    let mut auth = AuthClient::new(etcd.channel.clone());
    etcd.runtime.block_on(async {
        let (name, password) = (String::from("root"), String::from("pass:word"));
        auth.user_add(AuthUserAddRequest { name, password, ..Default::default() }).await.unwrap();
        auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.unwrap();
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        auth.user_grant_role(grant).await.unwrap();
        auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    });
    let member = Member::init(folder.path());
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (ca, cert, key) = (file("ca.pem"), file("client.pem"), file("client-key.pem"));
    let from =
        ["import", "--from", &etcd.url, "--from-cacert", &ca, "--from-cert", &cert, "--from-key", &key];
    member.cli(&from).assert_fails(1, &["permission denied"]);
    let from = [&from[..], &["--from-user", "root", "--from-password-file", "-"]].concat();
    member.cli_with_input(&from, b"wrong").assert_fails(1, &["authentication failed"]);
    let answer = member.cli_with_input(&from, b"pass:word\n").json();
    assert_eq!((&answer["verified"], &answer["keys"]), (&true.into(), &1.into()));
    assert!(answer["source_revision"].as_i64() >= Some(revision));
    assert_eq!(keys_of(&member), KeysWithLeases::from([(b"a".to_vec(), (b"1".to_vec(), 0))]));
}

#[test]
fn import_usage_errors_are_reported() {
    for (words, part) in [
        (&["import"][..], "--from"),
        (&["import", "--from", ""], "--from is empty"),
        (&["import", "--from", "h"], "no port"),
        (&["import", "--from", "https://h:1"], "--from-cacert"),
        (&["import", "--from", "h:1", "--from-user", "name"], "--from-password-file"),
        (&["import", "--from", "h:1", "--from-user", "name:word"], "only the name"),
        (&["import", "--mirror", "--from", "h:1", "--margin", "-1"], "--margin"),
        (&["import", "--mirror", "--from", "h:1", "--from-cacert", "no/such/file"], "no/such/file"),
    ] {
        raft_kv(words).assert_fails(2, &[part]);
    }
    assert!(LIMIT.as_secs() > 30, "longer than the retries at the source");
}
