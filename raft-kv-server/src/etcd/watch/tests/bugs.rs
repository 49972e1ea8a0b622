//! Bugs of the watch implementations of etcd and similar projects, with their issue numbers.

use super::*;

/// The revisions of all events of watcher `id`, in order of arrival.
fn in_order(responses: &[WatchResponse], id: i64) -> Vec<Revision> {
    let own_responses = responses.iter().filter(|response| response.watch_id == id);
    own_responses.flat_map(|response| response.events.iter().map(revision_of)).collect()
}

fn from(start_revision: Revision) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, range_end: "\0".into(), ..watch("") }
}

/// etcd #15220: a progress response overtook events that had not been sent yet.
#[tokio::test]
async fn etcd_15220_progress_follows_the_events_it_covers() {
    let member = TestMember::new().await;
    let mut client = member.open();
    for _ in 0..3 {
        client.created(from(0)).await;
    }
    let mut seen = [1; 3];

    for round in 0..200 {
        let revision = member.put("a", &round.to_string()).await;
        client.request_progress();
        for response in client.until(|response| response.watch_id == -1).await {
            let reported = response.header.as_ref().unwrap().revision;
            match response.watch_id {
                -1 => {
                    assert!(
                        seen.iter().all(|seen| *seen >= reported),
                        "{reported} overtook one of {seen:?}"
                    )
                }
                id => seen[id as usize] = revision_of(response.events.last().unwrap()),
            }
        }
        assert_eq!(seen, [revision; 3]);
    }
}

/// etcd #15271: after a member had caught up, watchers received events twice. Here, a restarted
/// member reads old events from disk while it applies new ones.
#[tokio::test]
async fn etcd_15271_history_and_new_events_join_without_duplicates() {
    let member = TestMember::new().await;
    for number in 0..300 {
        member.put("a", &number.to_string()).await;
    }

    let member = member.restarted().await;
    let mut client = member.open();
    client.create(from(2));
    client.create(from(200));
    let ids = [0, 1];

    let mut last = 0;
    for number in 0..50 {
        last = member.put("b", &number.to_string()).await;
    }

    let mut responses = Vec::new();
    while ids.iter().any(|id| in_order(&responses, *id).last() != Some(&last)) {
        responses.push(client.next().await);
    }
    assert_eq!(in_order(&responses, ids[0]), (2..=last).collect::<Vec<_>>());
    assert_eq!(in_order(&responses, ids[1]), (200..=last).collect::<Vec<_>>());
}

/// etcd #17529: events of a slow watcher were lost, and other watchers starved while one was busy.
#[tokio::test]
async fn etcd_17529_busy_watcher_does_not_starve_others() {
    let member = TestMember::new().await;
    for number in 0..200 {
        // The history of a dozen batches.
        member.put("busy", &format!("{number:0>60000}")).await;
    }

    let member = member.restarted().await;
    let mut client = member.open();
    let (busy, quiet, late) = (0, 1, 2);
    client.create(from(2));
    client.create(watch("quiet"));
    client.create(WatchCreateRequest { start_revision: 190, ..watch("busy") });

    let mut all = client.until(|response| response.created && response.watch_id == late).await;
    let revision = member.put("quiet", "").await;
    let before = client.until(|response| response.watch_id == quiet).await;
    assert!(before.len() <= 6, "{} responses to others preceded its event", before.len());
    all.extend(before);

    while in_order(&all, busy).last() != Some(&revision)
        || in_order(&all, late).last() != Some(&201)
    {
        all.push(client.next().await);
    }
    assert_eq!(in_order(&all, busy), (2..=revision).collect::<Vec<_>>());
    assert_eq!(in_order(&all, late), (190..=201).collect::<Vec<_>>());
}

/// etcd #18089: a compaction overtook a slow watcher, and its events were lost without an error.
#[tokio::test]
async fn etcd_18089_a_compaction_before_a_slow_watcher_is_reported() {
    let member = TestMember::new().await;
    for number in 0..100 {
        member.put("a", &format!("{number:0>60000}")).await;
    }
    let member = member.restarted().await;
    let mut client = member.open();
    let id = client.created(from(2)).await;
    member.kv.compact(101, true).await.unwrap();
    let responses = client.until(|response| response.canceled || response.watch_id != id).await;
    // The events received so far have no gap, and the cancellation is reported.
    let seen = in_order(&responses, id);
    assert_eq!(seen, (2..2 + seen.len() as Revision).collect::<Vec<_>>());
    assert_eq!(kind(responses.last().unwrap()), format!("canceled {id}, compacted 101"));
}

/// etcd #19179: a watch from a compacted revision missed the deletion at that revision.
#[tokio::test]
async fn etcd_19179_watch_from_the_compacted_revision_includes_its_delete() {
    let mut member = TestMember::new().await;
    member.put("a", "").await;
    let deleted = member.delete("a").await;
    member.put("b", "").await;
    member.kv.compact(deleted, true).await.unwrap();
    for _ in 0..2 {
        let mut client = member.open();
        client.created(from(deleted)).await;
        assert_eq!(kind(&client.next().await), "0: -a@3 +b@4");
        drop(client);
        member = member.restarted().await;
    }
}

/// etcd #20221: a watcher with a future start revision received older events.
#[tokio::test]
async fn etcd_20221_future_watcher_receives_no_older_events() {
    let member = TestMember::new().await;
    let mut client = member.open();
    let future = client.created(WatchCreateRequest { progress_notify: true, ..from(10) }).await;
    for number in 2..=12 {
        assert_eq!(member.put("a", "").await, number);
        client.request_progress();
    }
    let mut responses = vec![client.next().await];
    while in_order(&responses, future).last() != Some(&12) {
        responses.push(client.next().await);
    }
    let events = responses.iter().find(|response| response.watch_id == future).unwrap();
    assert_eq!(revision_of(&events.events[0]), 10);
    assert_eq!(in_order(&responses, future), [10, 11, 12]);
    let older = responses.iter().any(|response| response.header.as_ref().unwrap().revision < 10);
    assert!(!older, "a progress response came before the start: {responses:?}");
}

/// t4db #163: the boundary between watchable and compacted revisions was off by one.
#[tokio::test]
async fn t4db_163_watch_can_start_at_the_compacted_revision() {
    let member = TestMember::new().await;
    for _ in 2..=6 {
        member.put("a", "").await;
    }
    member.kv.compact(4, true).await.unwrap();
    let mut client = member.open();
    client.created(from(4)).await;
    assert_eq!(kind(&client.next().await), "0: +a@4 +a@5 +a@6");
    client.created(from(3)).await;
    assert_eq!(kind(&client.next().await), "canceled 1, compacted 4");
    client.created(from(1)).await;
    assert_eq!(kind(&client.next().await), "canceled 2, compacted 4");
}

/// xline #677: events between the creation of a watcher and its first response were lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn xline_677_no_event_is_lost_during_watcher_creation() {
    let member = TestMember::new().await;
    let mut client = member.open();

    let writer = tokio::spawn({
        let kv = member.kv.clone();
        async move {
            for _ in 0..200 {
                kv.put("a", "").await.unwrap();
            }
        }
    });

    let mut responses = Vec::new();
    let mut made = Vec::new();
    while !writer.is_finished() && made.len() < 40 {
        client.create(watch("a"));
        loop {
            let response = client.next().await;
            if response.created {
                made.push((response.watch_id, response.header.as_ref().unwrap().revision));
                break;
            }
            responses.push(response);
        }
    }

    writer.await.unwrap();
    let last = member.put("a", "").await;
    while made.iter().any(|(id, at)| {
        let last_response =
            responses.iter().rev().find(|response: &&WatchResponse| response.watch_id == *id);
        *at < last
            && last_response
                .is_none_or(|response| revision_of(response.events.last().unwrap()) < last)
    }) {
        responses.push(client.next().await);
    }

    for (id, at) in made {
        assert_eq!(in_order(&responses, id), (at + 1..=last).collect::<Vec<_>>(), "made at {at}");
    }
}
