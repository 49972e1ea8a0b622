//! Secrets on the members' disks. None may be stored unencrypted. Also tests autolock: members that
//! wait for the unlock key, wrong keys, and keys that are rotated while a member is offline.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use memchr::memmem;
use raft_kv::auth::{AuthChange, hash_password};
use raft_kv::certificates::{UnlockKey, credentials_unlocked};
use raft_kv_pki::Keyring;
use raft_kv_pki::ext::UnlockKeyExt;
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::{StateStore, StateView, Table, auth, read};
use raft_kv_types::SealedSecret;
use serde_json::Value;
use test_kit::run_until_done;

use crate::network::recorded_cluster::data_keys;
use crate::network::secret_scanner::private_scalar;
use crate::process::{
    CommandOutput, Member, cluster_of, command_on, files_below, one_member, raft_kv_with_input,
    run, spawn, text_field, wait_for, wait_for_success, wait_until, with_client,
};

const KEY: &str = "RAFT_KV_UNLOCK_KEY";

/// Runs a client command with the member's own certificate, whose key may be encrypted with
/// `unlock`.
fn cli(member: &Member, unlock: &str, args: &[&str]) -> CommandOutput {
    run_until_done(|| {
        let mut command = command_on(&member.data_dir, args);
        command.env(KEY, unlock);
        run(command, &[])
    })
}

/// Starts the member in `data_dir` with an unlock key.
fn start(data_dir: &Path, key: &str) -> Result<Member, CommandOutput> {
    let file = data_dir.with_extension("key");
    fs::write(&file, key).unwrap();
    Member::start(&["start", "--unlock-key-file", file.to_str().unwrap()], data_dir)
}

/// Waits until the key of each member's certificate can be opened with `key`.
fn wait_until_locked(members: &[Member], key: &UnlockKey) {
    for member in members {
        wait_for("locked with the newest key", || {
            credentials_unlocked(&member.data_dir, Some(key)).ok()
        });
    }
}

/// Waits until `member` reports that the data key has been replaced.
fn wait_until_settled(member: &Member, unlock: &str) {
    let status = || cli(member, unlock, &["autolock", "status"]).result();
    wait_until("settled", || status().is_ok_and(|status| status["settled"] == true));
}

/// Repeats a command until it succeeds, and returns its result.
fn wait_for_result(what: &str, member: &Member, unlock: &str, args: &[&str]) -> Value {
    wait_for_success(what, || cli(member, unlock, args)).json()
}

/// The text of a join token, which the member in `data_dir` decrypts.
fn token_text(data_dir: &Path, key: &UnlockKey, id: &str) -> String {
    with_client(data_dir, Some(key), async |client| client.token_text(id).await.unwrap())
}

/// The content of a file without its empty pages. Log files consist mostly of empty pages.
fn content(file: &Path) -> Vec<u8> {
    // The file may have been removed since it was listed.
    let bytes = fs::read(file).unwrap_or_default();
    let full = |page: &&[u8]| **page != [0; 4096][..page.len()];
    bytes.chunks(4096).filter(full).collect::<Vec<_>>().concat()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    assert!(part.len() >= 16, "short values would be found by chance");
    memmem::find(bytes, part).is_some()
}

/// Whether a file in `dir` still contains data sealed with a data key older than `newest`.
fn has_old_data_key(dir: &Path, newest: u64) -> bool {
    files_below(dir).iter().any(|file| {
        let bytes = content(file);
        (1..newest).any(|key| memmem::find(&bytes, &SealedSecret::head(key)).is_some())
    })
}

/// Opens the state in `data_dir`, because a search in the compressed files would miss secrets.
fn state(data_dir: &Path) -> StateDb {
    StateDb::open(&data_dir.join("state"), StateOptions::default()).unwrap()
}

/// All secrets in the state, decrypted, with their names.
fn decrypted_secrets(view: &dyn StateView, ring: &Keyring) -> Vec<(String, Vec<u8>)> {
    let open =
        |what: &str, sealed: &SealedSecret| (what.to_owned(), ring.open(what, sealed).unwrap());
    let mut all = Vec::new();
    for root in read::trusted(view).unwrap().roots {
        all.push(open("ca key", &root.key.unwrap()));
    }
    for (_, token) in read::tokens(view).unwrap() {
        all.push(open("token secret", &token.secret));
    }
    all.push(open("token key", &auth::status(view).unwrap().token_key));
    let user = auth::user(view, "root").unwrap().unwrap();
    all.push(open("password of root", &user.password.unwrap()));
    all
}

#[test]
#[ignore = "slow"]
fn no_secret_is_stored_unencrypted() {
    let (_dir, members) = cluster_of(3);
    let plain = "this is no secret: it shows that the search finds what is there";
    members[0].cli(&["put", "k", plain]).json();
    let created =
        ["manager", "worker"].map(|role| members[1].cli(&["token", "create", role]).json());
    let first_tokens = created.each_ref().map(|response| text_field(response, "token"));
    let hash = hash_password("a password").unwrap();
    with_client(&members[2].data_dir, None, async |client| {
        let add = |name: &str| AuthChange::UserAdd {
            name: name.into(),
            password: Some(hash.clone().into()),
        };
        let grant = AuthChange::UserGrant { name: "root".into(), role: "root".into() };
        let enable = AuthChange::enable();
        for change in [add("root"), add("alice"), grant, enable] {
            client.change_auth(change).await.unwrap();
        }
        client.authenticate("root", "a password").await.unwrap();
        client.authenticate("root", "another").await.unwrap_err();
    });
    let before = with_client(&members[0].data_dir, None, async |client| data_keys(&client).await);
    let locked = members[1].cli(&["autolock", "on"]).json();
    assert_eq!(locked["autolock"], true);
    assert_eq!(locked["settled"], true);
    assert_eq!(locked["data_key"], 2);
    let first_key = text_field(&locked, "unlock_key");
    let rotated = wait_for_result(
        "every member is locked",
        &members[0],
        &first_key,
        &["autolock", "rotate-key"],
    );
    assert_eq!(rotated["settled"], true);
    assert_eq!(rotated["data_key"], 3);
    let key = text_field(&rotated, "unlock_key");
    assert_ne!(key, first_key);
    let unlock: UnlockKey = key.parse().unwrap();
    // Every member has applied the change: the key of its certificate can be opened only with the
    // newest unlock key.
    wait_until_locked(&members, &unlock);
    let after = with_client(&members[2].data_dir, Some(&unlock), async |client| {
        client.authenticate("root", "a password").await.unwrap();
        data_keys(&client).await
    });
    let node_keys: Vec<Vec<u8>> = members
        .iter()
        .map(|member| credentials_unlocked(&member.data_dir, Some(&unlock)).unwrap().0.key)
        .collect();
    let manager_token = token_text(&members[1].data_dir, &unlock, &text_field(&created[0], "id"));
    assert_eq!(manager_token, first_tokens[0]);
    // No file, log or snapshot contains data sealed with the old keys.
    let all: Vec<PathBuf> = members.iter().map(|member| member.data_dir.clone()).collect();
    wait_until("no data is sealed with old keys", || {
        all.iter().all(|dir| !has_old_data_key(dir, 3))
    });
    // Writes the value again, because the log entry of the first write was removed together with
    // the old keys.
    cli(&members[0], &key, &["put", "k", plain]).json();
    let dirs: Vec<PathBuf> = members.into_iter().map(Member::stop).collect();
    assert!(dirs.iter().all(|dir| !has_old_data_key(dir, 3)));

    let ring = Keyring::from_keys(after.clone(), 3).unwrap();
    let mut secrets: Vec<(String, Vec<u8>)> =
        state(&dirs[0]).view(|view| decrypted_secrets(view, &ring));
    // Two members have joined with a token each.
    assert!(secrets.len() >= 7, "{}", secrets.len());
    let scalar = private_scalar(&secrets[0].1);
    secrets.push(("the root's scalar".into(), scalar));
    secrets.push(("a password's hash".into(), hash.into_bytes()));
    for token in &first_tokens {
        secrets
            .push(("a token".into(), token.rsplit('-').next().unwrap().as_bytes()[..32].to_vec()));
    }
    for text in [&first_key, &key] {
        let parsed: UnlockKey = text.parse().unwrap();
        secrets.push(("an unlock key".into(), parsed.as_bytes().to_vec()));
        secrets.push(("an unlock key's text".into(), text.as_bytes()[16..].to_vec()));
    }
    secrets.extend(
        before.iter().chain(&after).map(|key| (format!("data key {}", key.id), key.key.to_vec())),
    );
    secrets
        .extend(node_keys.into_iter().map(|key| ("a node's key".to_owned(), private_scalar(&key))));

    let mut found = false;
    for dir in &dirs {
        let all = files_below(dir);
        assert!(all.len() > 10, "log, state and certificates exist");
        for file in &all {
            let bytes = content(file);
            found |= contains(&bytes, plain.as_bytes());
            for (what, secret) in &secrets {
                assert!(
                    !contains(&bytes, secret),
                    "{what} is stored unencrypted in {}",
                    file.display()
                );
            }
        }
        state(dir).view(|view| {
            for pair in Table::ALL.into_iter().flat_map(|table| view.scan(table, b"", None)) {
                let (_, value) = pair.unwrap();
                for (what, secret) in &secrets {
                    assert!(
                        !contains(&value, secret),
                        "{what} is stored unencrypted in the state of {}",
                        dir.display()
                    );
                }
            }
        });
    }
    assert!(found, "the search finds a known value");
}

#[test]
#[ignore = "slow"]
fn unlock_key_is_written_to_a_private_file() {
    let (temp_dir, one) = one_member();
    let file = temp_dir.path().join("unlock-key");
    let out = ["--out", file.to_str().unwrap()];
    one.cli(&[&["autolock", "off"], &out[..]].concat()).assert_fails(2, &["--out"]);
    one.cli(&[&["autolock", "show-key"], &out[..]].concat()).assert_fails(1, &["autolock is off"]);
    assert!(!file.exists());
    let locked = one.cli(&[&["autolock", "on"], &out[..]].concat()).json();
    assert_eq!(locked["autolock"], true);
    assert_eq!(locked["unlock_key"], Value::Null);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let key = fs::read_to_string(&file).unwrap();
    let output =
        wait_for_result("the key is accepted", &one, key.trim_end(), &["autolock", "show-key"]);
    assert_eq!(output["unlock_key"], key.trim_end());
    start(&one.stop(), &key).unwrap();
}

#[test]
#[ignore = "slow"]
fn locked_member_waits_for_its_unlock_key() {
    let (_dir, one) = one_member();
    one.cli(&["put", "k", "v"]).json();
    assert_eq!(one.cli(&["autolock", "status"]).json()["autolock"], false);
    one.cli(&["autolock", "rotate-key"]).assert_fails(1, &["autolock is off", "autolock on"]);
    assert_eq!(one.cli(&["autolock", "show-key"]).json()["unlock_key"], Value::Null);
    let key = text_field(&one.cli(&["autolock", "on"]).json(), "unlock_key");
    // The certificate can't be used without the unlock key.
    wait_until("the member is locked", || {
        one.cli(&["autolock", "status"]).stderr.contains("is locked")
    });
    one.cli(&["autolock", "status"]).assert_fails(1, &["is locked", KEY]);
    // The running member tells it the owner of its directory.
    let shown = wait_for_success("the key is shown", || one.cli(&["autolock", "show-key"]));
    assert_eq!(shown.json()["unlock_key"], key);
    assert_eq!(
        cli(&one, &key, &["autolock", "on"]).json()["unlock_key"],
        key,
        "the key does not change"
    );
    assert_eq!(text_field(&cli(&one, &key, &["autolock", "show-key"]).json(), "unlock_key"), key);
    let data_dir = one.stop();
    crate::process::cli_on(&data_dir, &["autolock", "show-key"]).assert_fails(1, &["is locked"]);

    let mut waiting = spawn(command_on(&data_dir, &["start"]));
    assert_eq!(waiting.next_json().unwrap()["event"], "locked");
    let unlock = ["autolock", "unlock", "--json", "--data-dir", data_dir.to_str().unwrap()];
    let other = UnlockKey::generate().to_text();
    wait_for("the member waits for its key", || {
        let output = raft_kv_with_input(&unlock, other.as_bytes());
        (!output.stderr.contains("no member is waiting")).then_some(output)
    })
    .assert_fails(1, &["unlock key is wrong"]);
    raft_kv_with_input(&unlock, &key.as_bytes()[..40]).assert_fails(1, &["mistyped"]);
    raft_kv_with_input(&unlock, b"").assert_fails(1, &["RAFTKV-UNLOCK-1-"]);
    assert!(waiting.is_running());
    assert_eq!(raft_kv_with_input(&unlock, key.as_bytes()).json()["unlocked"], true);
    assert_eq!(waiting.next_json().unwrap()["event"], "serving");
    raft_kv_with_input(&unlock, key.as_bytes()).assert_fails(1, &["no member is waiting"]);
    assert_eq!(waiting.stop().unwrap().code, Some(0));

    // Starts with the unlock key on the command line: first a wrong one, then the correct one.
    start(&data_dir, &other).unwrap_err().assert_fails(1, &["is locked", "unlock key is wrong"]);
    let one = start(&data_dir, &key).unwrap();
    assert_eq!(cli(&one, &key, &["get", "k"]).json()["kvs"][0]["value"], "v");
    assert_eq!(cli(&one, &key, &["autolock", "off"]).json()["autolock"], false);
    wait_for_success("the member is unlocked", || one.cli(&["get", "k"]));
    let data_dir = one.stop();
    let one = Member::restart(&data_dir);
    assert_eq!(one.value("k"), "v");
}

#[test]
#[ignore = "slow"]
fn offline_member_receives_rotated_keys() {
    let (temp_dir, mut members) = cluster_of(3);
    let away = members.pop().unwrap().stop();
    let first = text_field(&members[0].cli(&["autolock", "on"]).json(), "unlock_key");
    // The change does not wait for the offline member.
    wait_until_settled(&members[0], &first);

    // The member starts once without a key, as it was stopped, and locks itself.
    let third = Member::restart(&away);
    let unlock: UnlockKey = first.parse().unwrap();
    wait_until("the third member is locked", || {
        let pem = away.join("cert").join("key.pem");
        !pem.exists() && credentials_unlocked(&away, Some(&unlock)).is_ok()
    });

    let created = cli(&members[0], &first, &["token", "create", "manager"]).json();
    assert_eq!(
        token_text(&away, &unlock, &text_field(&created, "id")),
        text_field(&created, "token")
    );

    // The unlock key is rotated while the member is offline. Its old key opens the member one last
    // time.
    let away = third.stop();
    cli(&members[0], &first, &["put", "k", "v"]).assert_success();
    let mut watch = command_on(&members[0].data_dir, &["watch", "k", "--rev", "1"]);
    watch.env(KEY, &first);
    let mut watch = spawn(watch);
    watch.next_json().unwrap();

    let second =
        text_field(&cli(&members[1], &first, &["autolock", "rotate-key"]).json(), "unlock_key");
    let newest: UnlockKey = second.parse().unwrap();
    wait_until_locked(&members, &newest);

    // A running command with the previous key can't follow the member's renewals, and says so.
    watch.next_message("unlock key is wrong").unwrap();
    drop(watch);
    wait_until_settled(&members[0], &second);

    start(&away, &second).unwrap_err().assert_fails(1, &["unlock key is wrong"]);
    let third = start(&away, &first).unwrap();
    wait_for("locked with the newest key", || credentials_unlocked(&away, Some(&newest)).ok());

    // Together with one other member it forms a quorum that can decrypt everything.
    let gone = members.remove(0).stop();
    let token = wait_for_result("a quorum of two", &third, &second, &["token", "create", "worker"]);
    assert!(text_field(&token, "token").starts_with("RAFTKV-1-"));

    // A member that joins now is locked from the start.
    let dir = temp_dir.path().join("four");
    let manager =
        text_field(&cli(&third, &second, &["token", "create", "manager"]).json(), "token");
    let first_member = start(&gone, &second).unwrap();
    let mut four = members[0].join_command("four", &manager, &["--etcd-addr", "off"]);
    four.env(KEY, &second);
    let four = Member::start_command(four, &dir).unwrap();
    assert!(!dir.join("cert").join("key.pem").exists());

    let four = four.stop();
    assert!(raft_kv::certificates::is_locked(&four).unwrap());
    start(&four, &second).unwrap();
    drop(first_member);
}

/// Members are killed at any moment while keys change. Afterwards every member must be able to
/// decrypt all secrets, and must start with either the previous or the new unlock key.
#[test]
#[ignore = "slow"]
fn key_rotation_survives_killed_members() {
    let (_dir, mut members) = cluster_of(3);
    let hash = hash_password("a password").unwrap();
    let users = raft_kv::serving::limits::MAX_RESEALED_SECRETS_PER_CHANGE + 20;

    with_client(&members[0].data_dir, None, async |client| {
        for number in 0..users {
            let name = format!("user{number}");
            let password = Some(hash.clone().into());
            client.change_auth(AuthChange::UserAdd { name, password }).await.unwrap();
        }
        let root = AuthChange::UserAdd { name: "root".into(), password: Some(hash.clone().into()) };
        let grant = AuthChange::UserGrant { name: "root".into(), role: "root".into() };
        for change in [root, grant, AuthChange::enable()] {
            client.change_auth(change).await.unwrap();
        }
    });

    let created = cli(&members[0], "", &["token", "create", "manager"]).json();
    let (id, token) = (text_field(&created, "id"), text_field(&created, "token"));
    let mut keys =
        vec![text_field(&cli(&members[0], "", &["autolock", "on"]).json(), "unlock_key")];

    for round in 0..6 {
        let unlock: UnlockKey = keys.last().unwrap().parse().unwrap();
        wait_until_locked(&members, &unlock);

        // One member receives the command. Another one is killed, one step later in each round.
        let (asked, killed) = (round % 3, (round + 1 + round / 3) % 3);
        let mut rotate = command_on(&members[asked].data_dir, &["autolock", "rotate-key"]);
        rotate.env(KEY, keys.last().unwrap());
        let mut rotating = spawn(rotate);

        // A rotation changes the keyring file in several steps: new lock, new data key, sealing
        // with it, and removal of the old key. The member is killed after each of them.
        let keyring = || fs::read(members[killed].data_dir.join("keyring")).ok();
        let (mut seen, mut changes) = (keyring(), 0);
        while changes < round % 5 && rotating.is_running() {
            let now = keyring();
            changes += usize::from(now.is_some() && now != seen);
            seen = now.or(seen);
            std::thread::yield_now();
        }

        members[killed].running.kill();
        let rotated = rotating.next_json().ok();
        assert!(rotating.finish().unwrap().code.is_some());

        // If the response was lost, a member that was not killed reports the key.
        let known = keys.last().unwrap();
        let show = || wait_for_result("the key", &members[asked], known, &["autolock", "show-key"]);
        let newest = text_field(&rotated.unwrap_or_else(show), "unlock_key");

        let dir = members[killed].data_dir.clone();
        members[killed] = start(&dir, &newest).or_else(|_| start(&dir, known)).unwrap();
        keys.push(newest);
        let newest = keys.last().unwrap();
        wait_until_settled(&members[killed], newest);
    }

    let newest = keys.last().unwrap();
    let unlock: UnlockKey = newest.parse().unwrap();
    for member in &mut members {
        assert!(member.running.is_running(), "the member was restarted and is running");
        assert_eq!(token_text(&member.data_dir, &unlock, &id), token);
        let last = format!("user{}", users - 1);
        with_client(&member.data_dir, Some(&unlock), async |client| {
            for name in ["root", "user0", &last] {
                client.authenticate(name, "a password").await.unwrap();
            }
        });
    }
}

#[test]
#[ignore = "slow"]
fn files_readable_by_other_users_are_made_private() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data_dir = Member::init(temp_dir.path()).stop();
    let modes = [
        ("node", 0o600),
        ("keyring", 0o600),
        ("cert", 0o700),
        ("cert/key.pem", 0o600),
        ("state", 0o700),
        (".", 0o700),
    ];

    for (name, good) in modes {
        // As Kubernetes does when it mounts a volume with `fsGroup`.
        fs::set_permissions(data_dir.join(name), fs::Permissions::from_mode(good | 0o2060))
            .unwrap();
    }

    Member::restart(&data_dir).stop();
    for (name, good) in modes {
        let mode = fs::metadata(data_dir.join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, good, "{name}");
    }

    let file = data_dir.join("keyring");
    let good = fs::read(&file).unwrap();
    // The member repairs the file from its second copy.
    fs::write(&file, b"").unwrap();
    Member::restart(&data_dir).stop();
    assert_eq!(fs::read(&file).unwrap(), good);

    fs::remove_file(data_dir.join("spare")).unwrap();
    for bad in [&good[..good.len() - 1], &good[..3], b""] {
        fs::write(&file, bad).unwrap();
        Member::start(&["start"], &data_dir).unwrap_err().assert_fails(1, &["keyring", "damaged"]);
    }

    let mut bent = good.clone();
    *bent.last_mut().unwrap() ^= 1;
    fs::write(&file, &bent).unwrap();
    Member::start(&["start"], &data_dir).unwrap_err().assert_fails(1, &["keyring", "damaged"]);

    fs::write(&file, &good).unwrap();
    Member::restart(&data_dir);
}
