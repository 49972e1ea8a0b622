//! An attacker has a copy of a voter's disk, and has used it to add a replica, an administrator, a
//! token and a root user. After one command, none of this gives access.

use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use memchr::memmem;
use raft_kv::auth::{AuthChange, Permission, PermissionKind, hash_password};
use raft_kv::certificates::{
    ClusterToken, NodeKey, Secret, UnlockKey, credentials_of, credentials_unlocked,
};
use raft_kv::orchestration::KeyValueStore;
use raft_kv::{Client, Credentials, KeyRange, Role, enroll};
use raft_kv_formats::backup::BackupReader;
use raft_kv_grpc::etcdserverpb::RangeRequest;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_net::{ConnectionPurpose, MemberConnection};
use raft_kv_pki::{Keyring, LEAF_VALIDITY, RootKey, Subject, issue};
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::{StateStore, read};
use raft_kv_types::{DataKey, SealedSecret};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::client_files::ClientFiles;
use crate::network::recorded_cluster::data_keys;
use crate::process::{
    Member, cli_on, cluster_of, command_on, copy, endpoints_of, json_lines, metrics_for,
    one_member, path_str, run, spawn, text_field, token_file, wait_until,
};
use crate::stolen_root_key::LegitimateClient;

const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

pub fn now() -> String {
    OffsetDateTime::now_utc().format(&Rfc3339).unwrap()
}

fn names(nodes: &Value) -> Vec<String> {
    let mut names: Vec<_> =
        nodes.as_array().unwrap().iter().map(|node| text_field(node, "name")).collect();
    names.sort();
    names
}

async fn client_of(data_dir: &Path) -> Client {
    let (credentials, addr) = credentials_of(data_dir).unwrap();
    Client::connect(&[addr], credentials).await.unwrap()
}

async fn add_user(client: &Client, name: &str, role: &str) {
    let password = Some(hash_password("password").unwrap().into());
    client.change_auth(AuthChange::UserAdd { name: name.into(), password }).await.unwrap();
    client
        .change_auth(AuthChange::UserGrant { name: name.into(), role: role.into() })
        .await
        .unwrap();
}

/// Adds the users root and app, which may use the key `k`.
async fn enable_authentication(client: &Client) {
    let permission = Permission { kind: PermissionKind::ReadWrite, range: KeyRange::key("k") };
    client.change_auth(AuthChange::RoleAdd { role: "app".into() }).await.unwrap();
    client.change_auth(AuthChange::RoleGrant { role: "app".into(), permission }).await.unwrap();
    add_user(client, "app", "app").await;
    add_user(client, "root", "root").await;
    client.change_auth(AuthChange::enable()).await.unwrap();
}

/// All that the attacker has.
struct Loot {
    member: Credentials,
    data_keys: Vec<DataKey>,
    root: RootKey,
    cluster_token: String,
    join_token: String,
    login: String,
    replica: Member,
    administrator: ClientFiles,
}

impl Loot {
    /// Uses the copy `disk` of a member's directory.
    async fn take(disk: &Path, through: &Member, dir: &Path, cluster_token: String) -> Self {
        let member = credentials_of(disk).unwrap().0;
        let client =
            Client::connect(std::slice::from_ref(&through.addr), member.clone()).await.unwrap();
        let data_keys = data_keys(&client).await;

        let state = StateDb::open(&disk.join("state"), StateOptions::default()).unwrap();
        let root = state.view(read::trusted).unwrap().roots.remove(0);
        let key = Keyring::from_keys(data_keys.clone(), 1)
            .unwrap()
            .open("ca key", &root.key.unwrap())
            .unwrap();

        let join = through.join_command("rogue", &cluster_token, &["--replica"]);
        let administrator = ClientFiles(dir.join("intruder"));
        administrator.enroll(&through.addr, &cluster_token, "intruder").assert_success();
        add_user(&client, "backdoor", "root").await;
        Self {
            root: RootKey::from_parts(&root.root, &key).unwrap(),
            join_token: client.join_token(Role::Client).await.unwrap(),
            login: client.authenticate("root", "password").await.unwrap().body,
            replica: Member::start_command(join, &dir.join("rogue")).unwrap(),
            member,
            data_keys,
            cluster_token,
            administrator,
        }
    }

    /// A certificate of the stolen root in the name of the member.
    fn forged(&self, member: &Member) -> Credentials {
        let (cluster, node) = (member.cluster.parse().unwrap(), member.id.parse().unwrap());
        let subject =
            Subject { cluster, node, role: Role::Manager, name: String::new(), hosts: Vec::new() };
        let key = NodeKey::generate();
        let leaf = issue(
            &self.root,
            &subject,
            &key.public(),
            SystemTime::now(),
            LEAF_VALIDITY,
            &mut rand::rng(),
        );
        Credentials::new(&key, &[leaf.unwrap()], &[self.root.cert_der()])
    }
}

/// Whether any port of any member serves these credentials. The attacker accepts every server.
async fn is_served(members: &[Member], own: &Credentials) -> bool {
    let own =
        Credentials { roots: credentials_of(&members[0].data_dir).unwrap().0.roots, ..own.clone() };
    for member in members {
        for purpose in [ConnectionPurpose::Client, ConnectionPurpose::Peer, ConnectionPurpose::Bulk]
        {
            if MemberConnection::connect(std::slice::from_ref(&member.addr), &own, purpose)
                .await
                .is_ok()
            {
                return true;
            }
        }
        if !metrics_for(&own, member.etcd_addr()).is_empty() {
            return true;
        }
    }
    false
}

/// Whether a key that only root may read is returned for this token.
async fn reads_as_root(member: &Member, files: &ClientFiles, token: &str) -> bool {
    let mut request =
        tonic::Request::new(RangeRequest { key: "payroll".into(), ..RangeRequest::default() });
    request.metadata_mut().insert("token", token.parse().unwrap());
    KvClient::new(files.channel(&[member])).range(request).await.is_ok()
}

/// Whether a new unencrypted backup has secrets that are sealed with this data key.
fn backup_uses_key(member: &Member, dir: &Path, key: &DataKey) -> bool {
    let file = tempfile::tempdir_in(dir).unwrap().keep().join("backup");
    member.cli(&["backup", "create", "--allow-loss", path_str(&file)]).assert_success();

    let mut content = Vec::new();
    BackupReader::new(std::fs::File::open(file).unwrap(), None)
        .unwrap()
        .read_to_end(&mut content)
        .unwrap();

    // RocksDB compresses some of its blocks.
    let unpack = |frame: usize| {
        let mut block = Vec::new();
        ruzstd::decoding::StreamingDecoder::new(&content[frame..])
            .ok()?
            .read_to_end(&mut block)
            .ok()?;
        Some(block)
    };

    let uses_key = |bytes: &[u8]| memmem::find(bytes, &SealedSecret::head(key.id)).is_some();
    uses_key(&content)
        || memmem::find_iter(&content, ZSTD_MAGIC).filter_map(unpack).any(|block| uses_key(&block))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_takes_the_cluster_back() {
    let (temp_dir, mut members) = cluster_of(3);
    let temp_dir = temp_dir.path();
    let own = client_of(&members[0].data_dir).await;
    let cluster_token = ClusterToken::generate();
    own.add_token(&cluster_token).await.unwrap();
    enable_authentication(&own).await;
    let app = ClientFiles::issue(&members[0], "app", temp_dir, &["--user", "app"]);
    let laptop = ClientFiles::issue(&members[0], "laptop", temp_dir, &["--admin"]);

    let sealed_before = own.seal_secret("s", "text".into()).await.unwrap();
    let (since, disk, three) = (now(), temp_dir.join("disk"), members.pop().unwrap().stop());
    copy(&three, &disk);
    let three = Member::restart(&three);
    let loot = Loot::take(&disk, &members[0], temp_dir, cluster_token.to_string()).await;
    let _renewing =
        spawn(loot.administrator.command(&members[0].addr, &["cert", "renew", "--watch"]));
    assert!(is_served(&members, &loot.administrator.credentials()).await, "control");
    assert!(reads_as_root(&members[1], &app, &loot.login).await, "control");
    assert!(backup_uses_key(&members[0], temp_dir, &loot.data_keys[0]), "control");
    members[0].cli(&["move-leader", "three"]).assert_success();

    let writer = LegitimateClient::start(&members, &app.0).await;
    let command = ["ca", "rotate", "--stolen", "--since", &since, "--remove", "three"];
    let planned = members[0].cli(&command);
    planned.assert_fails(1, &["nothing was changed"]);
    let plan: Value = serde_json::from_str(&planned.stdout).unwrap();
    assert_eq!(names(&plan["removed"]), ["intruder", "laptop", "rogue", "three"]);
    three.cli(&command).assert_fails(1, &["used for this command"]);

    // The first run is killed after its first entry.
    let command = [&command[..], &["--yes"]].concat();
    let mut first = spawn(command_on(&members[0].data_dir, &command));
    assert_eq!(first.next_json().unwrap()["removed"], plan["removed"]);
    first.next_json().unwrap();
    first.kill();
    let report = json_lines(&members[0].cli(&command)).pop().unwrap();
    assert_eq!(report["phase"], "done");
    assert_eq!(report["remaining_passwords"], serde_json::json!(["app"]));
    assert!(writer.stop().await > 0);
    assert_eq!(names(&members[0].members().into()), ["one", "two"]);

    // The removed members may still be running. If a member has missed its removal, it does not
    // trust the new root, so no other member can tell it. Its secrets must still give no access.
    let (own, endpoints) = (client_of(&members[0].data_dir).await, endpoints_of(&members));
    let new_keys = data_keys(&own).await;
    for secret in Secret::ALL {
        let gives_access = match secret {
            Secret::RootKey => is_served(&members, &loot.forged(&members[1])).await,
            Secret::DataKey => {
                let old = &loot.data_keys[0];
                wait_until("the old ciphertext is gone", || {
                    !backup_uses_key(&members[0], temp_dir, old)
                });
                assert!(
                    backup_uses_key(&members[0], temp_dir, new_keys.last().unwrap()),
                    "control"
                );
                new_keys.iter().any(|new| new.key == old.key)
            }
            // It opens the keyring of a removed member.
            Secret::MemberKey => [&three, &loot.replica].iter().any(|removed| {
                let sealed = crate::process::files_below(&removed.data_dir)
                    .into_iter()
                    .flat_map(std::fs::read);
                sealed
                    .into_iter()
                    .any(|file| memmem::find(&file, &SealedSecret::head(new_keys[0].id)).is_some())
            }),
            Secret::NodeKey => {
                let replica = credentials_of(&loot.replica.data_dir).unwrap().0;
                let mut is_any_served = false;
                for own in [
                    &loot.member,
                    &replica,
                    &loot.administrator.credentials(),
                    &laptop.credentials(),
                ] {
                    is_any_served |= is_served(&members, own).await;
                }
                is_any_served
            }
            Secret::ClusterToken => enroll(&loot.cluster_token, &endpoints, "again").await.is_ok(),
            Secret::JoinToken => {
                let tokens = own.tokens().await.unwrap();
                !tokens.is_empty() || enroll(&loot.join_token, &endpoints, "again").await.is_ok()
            }
            Secret::LoginKey => reads_as_root(&members[1], &app, &loot.login).await,
            Secret::Password => {
                own.authenticate("app", "password").await.expect("control");
                let logs_in = async |name| own.authenticate(name, "password").await.is_ok();
                logs_in("root").await || logs_in("backdoor").await
            }
            // The next test replaces it.
            Secret::UnlockKey => false,
            Secret::ObjectKey => {
                // The header names the key.
                own.seal_secret("s", "text".into()).await.unwrap()[..12] == sealed_before[..12]
            }
            // The report names these.
            Secret::BackupKey | Secret::ExternalCredential | Secret::StoredSecret => false,
        };
        assert!(!gives_access, "the stolen {} gives access", secret.name());
    }
}

/// The attacker's voter is half of the cluster, and so must help with its own removal.
#[test]
#[ignore = "slow"]
fn the_unlock_key_is_replaced_and_an_added_voter_is_removed() {
    let (temp_dir, one) = one_member();
    let since = now();
    let _rogue = one.add_member("rogue", temp_dir.path());
    one.wait_for_voters(2);
    let old = text_field(&one.cli(&["autolock", "on"]).json(), "unlock_key");
    let file = temp_dir.path().join("unlock-key");
    let args = ["ca", "rotate", "--stolen", "--since", &since, "--yes", "--out", path_str(&file)];
    let mut command = command_on(&one.data_dir, &args);
    command.env("RAFT_KV_UNLOCK_KEY", &old);
    let report = json_lines(&run(command, &[])).pop().unwrap();
    assert_eq!(names(&report["removed"]), ["rogue"]);
    let new: UnlockKey = std::fs::read_to_string(file).unwrap().trim().parse().unwrap();
    credentials_unlocked(&one.data_dir, Some(&new)).unwrap();
    credentials_unlocked(&one.data_dir, Some(&old.parse().unwrap())).unwrap_err();
}

#[test]
#[ignore = "slow"]
fn one_trusted_member_is_recovered_after_a_compromise() {
    let (temp_dir, one) = one_member();
    one.put("k", "v");
    let (token, since) = (ClusterToken::generate().to_string(), now());
    one.cli(&["token", "add", "--token-file", &token_file(temp_dir.path(), &token)])
        .assert_success();
    let intruder = ClientFiles::issue(&one, "intruder", temp_dir.path(), &[]);
    let root = one.cli(&["ca", "status"]).json()["roots"].clone();
    let mut members = one.grow(3, temp_dir.path(), &[]);
    let data_dir = members.remove(0).stop();
    drop(members);

    let recover = ["recover", "--stolen", "--since", &since, "--yes"];
    cli_on(&data_dir, &[&recover[..], &["--keep", "nobody"]].concat()).assert_fails(6, &["nobody"]);
    assert_eq!(names(&cli_on(&data_dir, &recover).json()["purged"]["removed"]), ["intruder"]);
    let one = Member::restart(&data_dir);
    intruder.enroll(&one.addr, &token, "again").assert_fails(1, &["token"]);
    intruder.cli(&one.addr, &["get", "k"]).assert_fails(1, &["certificate"]);
    one.cli(&["ca", "status", "--watch"]).assert_success();
    let status = one.cli(&["ca", "status"]).json();
    assert!(status["roots"] != root && status["replaced"] == serde_json::json!([]), "{status}");
    assert_eq!(one.value("k"), "v");
}
