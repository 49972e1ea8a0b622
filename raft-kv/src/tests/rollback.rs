//! Rollback points on real members. One member creates a point, all members see it, and watchers
//! receive the changes of a rollback.

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::support::{cluster, until, value};
use crate::client::Reply;
use crate::history::{DiffRequest, KeyChange, NewPoint, PointSchedule};
use crate::kv::RevisionEvents;
use crate::{Client, Error, EventKind, RangeRequest, Rejection, WatchBatch, WatchRequest};

/// All differences, requested with one key per page.
async fn difference(client: &Client, point: &str, prefix: Option<Bytes>) -> Vec<KeyChange> {
    let mut all = Vec::new();
    let mut request = DiffRequest::since_point(point, prefix).limit(1);
    loop {
        let page = client.diff(request.clone()).await.unwrap().body;
        all.extend(page.changes);
        let Some(next) = page.next else { return all };
        request = request.page(next);
    }
}

fn keys(differences: &[KeyChange]) -> Vec<(&str, Option<&str>, Option<&str>)> {
    let text = |bytes: &Bytes| std::str::from_utf8(bytes).unwrap().to_owned().leak() as &str;
    differences
        .iter()
        .map(|entry| {
            (
                text(&entry.key),
                entry.old.as_ref().map(|kv| text(&kv.value)),
                entry.new.as_ref().map(|kv| text(&kv.value)),
            )
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rollback_applies_on_all_members_and_can_be_undone() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let [one, two, three] = [0, 1, 2].map(|at| nodes[at].client());
    for (key, text) in
        [("k/changed", "old"), ("k/deleted", "old"), ("k/same", "same"), ("other", "old")]
    {
        one.put(key, text).await.unwrap();
    }
    let new = NewPoint::default().comment("before the mistake");
    let point = two.create_point("good", new).await.unwrap().body;
    assert_eq!(point.name.as_str(), "good");
    assert_eq!(point.author.as_str(), "b");
    let listed = three.points().await.unwrap().body;
    assert_eq!(listed.points, std::slice::from_ref(&point));

    one.put("k/changed", "new").await.unwrap();
    one.put("k/created", "new").await.unwrap();
    one.put("other", "new").await.unwrap();
    one.delete("k/deleted").await.unwrap();
    // Compaction keeps the revision of the rollback point, and no other revision of that time.
    let current = one.put("k/same", "same").await.unwrap();
    one.compact(current, true).await.unwrap();
    let at = |revision| RangeRequest { revision, ..RangeRequest::key("k/deleted") };
    for client in [&one, &two, &three] {
        let read = client.range(at(point.revision)).await.unwrap().body;
        assert_eq!(read.kvs[0].value, "old");
        let error = client.range(at(point.revision + 1)).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(Rejection::Compacted { .. })), "{error}");
    }

    let expected = [
        ("k/changed", Some("old"), Some("new")),
        ("k/created", None, Some("new")),
        ("k/deleted", Some("old"), None),
    ];
    let prefix = Some(Bytes::from_static(b"k/"));
    assert_eq!(keys(&difference(&three, "good", prefix.clone()).await), expected);
    assert_eq!(difference(&three, "good", None).await.len(), 4);

    let mut watch = three.watch(WatchRequest::prefix("")).await.unwrap();
    let Reply { header, body: done } = two.rollback("good", prefix).await.unwrap();
    assert_eq!(done.events, 3);
    assert_eq!(done.revision, current + 1);
    assert_eq!(header.revision, done.revision);
    let RevisionEvents { revision, events } = next(&mut watch).await;
    let events: Vec<_> = events.iter().map(|event| (event.kind, event.kv.key.clone())).collect();
    let expected = [
        (EventKind::Put, "k/changed"),
        (EventKind::Delete, "k/created"),
        (EventKind::Put, "k/deleted"),
    ];
    assert_eq!(revision, done.revision);
    assert_eq!(events, expected.map(|(kind, key)| (kind, Bytes::from(key))));
    for client in [&one, &two, &three] {
        assert_eq!(value(client, "k/changed").await.as_deref(), Some("old"));
        assert_eq!(value(client, "k/deleted").await.as_deref(), Some("old"));
        assert_eq!(value(client, "k/created").await, None);
        assert_eq!(value(client, "other").await.as_deref(), Some("new"), "another prefix");
    }
    // A rollback without differences changes nothing.
    let again = one.rollback("good", Some(Bytes::from_static(b"k/"))).await.unwrap().body;
    assert_eq!(again.events, 0);
    assert_eq!(again.revision, done.revision);
    assert_eq!(again.undo, None);

    let undone = one.rollback(&done.undo.unwrap(), None).await.unwrap().body;
    assert_eq!(undone.events, 3);
    assert_eq!(value(&two, "k/created").await.as_deref(), Some("new"));
    assert_eq!(next(&mut watch).await.events.len(), 3);

    one.remove_point("good").await.unwrap();
    let gone = two.rollback("good", None).await.unwrap_err().to_string();
    assert!(gone.contains("good"), "{gone}");
}

async fn next(watch: &mut crate::Watch) -> RevisionEvents {
    loop {
        if let Some(WatchBatch::Changes(mut changes)) = watch.next().await.unwrap() {
            assert_eq!(changes.len(), 1, "one revision");
            return changes.remove(0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn scheduled_points_are_created_and_expired_ones_removed() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let client = nodes[1].client();
    client.put("k", "v").await.unwrap();

    let schedule =
        PointSchedule { name: "hourly".into(), every: Duration::from_secs(3600), keep: 2 };
    client.set_point_schedule(schedule).await.unwrap();

    let soon = SystemTime::now() + Duration::from_millis(1500);
    client.create_point("short", NewPoint::default().expires(soon)).await.unwrap();

    let names = || async {
        let list = client.points().await.unwrap().body;
        list.points.into_iter().map(|point| point.name).collect::<Vec<_>>()
    };
    until("the first scheduled point exists, and the other one has expired", async || {
        let names = names().await;
        names.len() == 1 && names[0].starts_with("hourly-")
    })
    .await;

    client.remove_point_schedule("hourly").await.unwrap();
    assert_eq!(names().await.len(), 1, "the points of the schedule remain");
    assert_eq!(client.points().await.unwrap().body.schedules, []);
}
