//! Members that die at named crash points, as with `kill -9`. The next start must complete or undo
//! the interrupted work without help. Every crash point must be reached.

use std::fs;
use std::path::Path;

use raft_kv::{DeleteRequest, KeyRange, RangeRequest, Revision};
use raft_kv_types::crash::{Point, VARIABLE};

use crate::process::{
    Member, Process, command, command_on, copy, one_member, spawn, wait_until, with_client,
};

/// The number of keys that change, enough for three steps of a rollback.
const KEYS: usize = 2_500;

/// All keys and values at a revision.
fn keys(member: &Member, revision: Revision) -> Vec<(Vec<u8>, Vec<u8>)> {
    with_client(&member.data_dir, None, async |client| {
        let request = RangeRequest::new(KeyRange::all()).at_revision(revision);
        let mut stream = client.range_stream(request).await.unwrap();
        let mut all = Vec::new();
        while let Some(chunk) = stream.next().await.unwrap() {
            all.extend(
                chunk.response.kvs.into_iter().map(|kv| (kv.key.to_vec(), kv.value.to_vec())),
            );
        }
        all
    })
}

/// Changes [`KEYS`] keys: creates, overwrites and deletes some of them.
fn change_keys(member: &Member, value: &'static str) {
    with_client(&member.data_dir, None, async |client| {
        let put = |key: String| client.put(key, value);
        for chunk in (0..KEYS).collect::<Vec<_>>().chunks(100) {
            let puts = chunk.iter().map(|number| put(format!("key-{number:05}")));
            for done in futures_util::future::join_all(puts).await {
                done.unwrap();
            }
        }
        put(format!("only-{value}")).await.unwrap();
        let range = KeyRange::prefix("key-0001");
        client.delete_with(DeleteRequest { range, prev_kv: false }).await.unwrap();
    });
}

/// Starts a member that dies at the crash point `place`.
fn start_with_crash_point(data_dir: &Path, place: &str) -> Member {
    let mut command = command(&["start"]);
    command.env(VARIABLE, place);
    Member::start_command(command, data_dir).unwrap_or_else(|ended| panic!("{place}: {ended:?}"))
}

/// Waits until a member was killed by a signal.
fn assert_killed(running: Process, place: &str) {
    let ended = running.finish().unwrap();
    assert_eq!(ended.code, None, "{place}: {ended:?}");
}

#[test]
#[ignore = "slow"]
fn interrupted_rollback_is_completed_at_start() {
    let (folder, member) = one_member();
    change_keys(&member, "first");
    let at =
        member.cli(&["rollback", "point", "create", "v1"]).json()["revision"].as_i64().unwrap();
    change_keys(&member, "second");
    let before = member.revision();
    let (then, now) = (keys(&member, at), keys(&member, before));
    assert_ne!(then, now);
    let kept = member.stop();

    let places = Point::ALL.iter().filter(|(name, _)| name.starts_with("rollback-"));
    let mut places: Vec<String> = places.map(|(name, _)| (*name).to_owned()).collect();
    assert!(places.len() >= 7, "{places:?}");
    places.push("rollback-step-flushed:1".into());
    for place in &places {
        let data_dir = folder.path().join(place.replace(':', "-"));
        copy(&kept, &data_dir);
        let member = start_with_crash_point(&data_dir, place);
        let asking = spawn(command_on(&data_dir, &["rollback", "to", "v1"]));
        assert_killed(member.running, place);
        drop(asking);

        let member = Member::restart(&data_dir);
        wait_until(place, || member.revision() == before + 1);
        assert_eq!(keys(&member, before + 1), then, "{place}");
        assert_eq!(keys(&member, before), now, "{place}: history");
        let undo = format!("before-rollback-{}", before + 1);
        member.cli(&["rollback", "to", &undo]).json();
        assert_eq!(keys(&member, 0), now, "{place}: the undo");
        drop(member);
        fs::remove_dir_all(&data_dir).unwrap();
    }
}
