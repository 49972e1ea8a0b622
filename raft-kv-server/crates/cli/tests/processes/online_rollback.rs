//! Rollbacks that take many steps, with real processes. The simulator covers the interleavings; these
//! tests cover what it lacks: the waiting of blocked writes, RocksDB, and backup files.

use std::time::Instant;

use raft_kv::limits::DEFAULT_REQUEST_TIMEOUT;
use raft_kv::{Client, Revision, Txn, TxnOp};

use crate::archive::{archive, restore, wait_for_event, wait_until_archived};
use crate::process::{
    Member, Process, cluster_of, command_on, one_member, spawn, wait_until, with_client,
    with_deadline,
};

/// The number of keys for a rollback that is still running after a test has sent a few requests.
const KEYS: usize = 20_000;

/// Writes keys below `app/` that are "good" at the rollback point `good`, and "bad" afterwards.
fn damage(member: &Member) {
    let put_all = |value: &'static str| {
        with_client(&member.data_dir, None, async |client| {
            for numbers in Vec::from_iter(0..KEYS).chunks(125) {
                let puts = numbers.iter().map(|number| TxnOp::put(format!("app/{number}"), value));
                client.txn(Txn::new().then(puts)).await.unwrap();
            }
        });
    };
    put_all("good");
    member.cli(&["rollback", "point", "create", "good"]).assert_success();
    put_all("bad");
}

/// Starts the command, and waits until it has staged its first keys.
async fn start_rollback(member: &Member, client: &Client) -> Process {
    let args = ["rollback", "to", "good", "--prefix", "app/"];
    let command = spawn(command_on(&member.data_dir, &args));

    let staged =
        async { while client.info().await.unwrap().body.job.is_none_or(|job| job.done == 0) {} };
    with_deadline("the rollback has staged some keys", staged).await;
    command
}

/// Puts the value "later". On a slow machine, the rollback can outlast the member's request timeout.
async fn put_after_waiting(client: &Client, key: &'static str) -> Revision {
    loop {
        let began = Instant::now();
        match client.put(key, "later").await {
            Ok(revision) => return revision,
            Err(error) => assert!(began.elapsed() > DEFAULT_REQUEST_TIMEOUT / 2, "{error}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn only_conflicting_writes_wait_and_a_new_leader_continues() {
    let (_dir, mut members) = cluster_of(3);
    let leader = members.remove(0);
    let follower = &members[0];
    damage(&leader);

    let (command, other_revision, blocked_revision) =
        with_client(&follower.data_dir, None, async |client| {
            let client = client.with_timeout(crate::process::LIMIT);
            let command = start_rollback(follower, &client).await;

            let others = async {
                let (put, get) = tokio::join!(client.put("other", "v"), client.get("app/0"));
                assert_eq!(get.unwrap().unwrap().value, "bad");
                leader.kill();
                put.unwrap()
            };
            let (blocked, other) = tokio::join!(put_after_waiting(&client, "app/1"), others);
            (command, other, blocked)
        });

    let rollback = command.finish().unwrap().json();
    assert_eq!(rollback["events"], KEYS);
    let revision = rollback["revision"].as_i64().unwrap();
    assert!(other_revision < revision && revision < blocked_revision, "{rollback}");
    assert_eq!([follower.value("app/0"), follower.value("app/1")], ["good", "later"]);
}

#[test]
#[ignore = "slow"]
fn a_rollback_survives_a_crash_and_its_gap_can_be_restored() {
    let (temp_dir, member) = one_member();
    damage(&member);
    let before = member.revision();
    let archive_dir = temp_dir.path().join("archive");
    let mut archiver = spawn(archive(&archive_dir, &member, &[]));
    wait_for_event(&mut archiver, |event| event["event"] == "full");

    let command =
        with_client(&member.data_dir, None, async |client| start_rollback(&member, &client).await);
    let data_dir = member.kill();
    drop(command);
    let member = Member::restart(&data_dir);
    wait_until("the rollback is complete", || member.value("app/0") == "good");
    let after = member.revision();
    wait_until_archived(&mut archiver, after);

    assert!(after > before + 1, "there is a gap");
    for (revision, expected) in [(after - 1, "bad"), (after, "good")] {
        let restored = temp_dir.path().join(expected);
        restore(&archive_dir, &restored, &["--to", &revision.to_string()]).assert_success();
        assert_eq!(Member::restart(&restored).value("app/0"), expected);
    }
}
