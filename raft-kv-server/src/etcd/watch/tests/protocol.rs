//! The rules of etcd's watch protocol, one by one.

use super::*;

const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Sends create requests on one stream of a new member, and compares the responses.
async fn check(creates: &[(WatchCreateRequest, &str)]) {
    let member = TestMember::new().await;
    let mut client = member.open();
    for (create, expect) in creates {
        client.create(create.clone());
        assert_eq!(kind(&client.next().await), *expect, "{create:?}");
    }
}

#[tokio::test]
async fn ids_and_errors_equal_those_of_etcd() {
    let numbered = |id| WatchCreateRequest { watch_id: id, ..watch("a") };
    let ranged = |key: &str, end: &str| WatchCreateRequest {
        range_end: end.to_owned().into(),
        ..watch(key)
    };
    let from = |start_revision| WatchCreateRequest { start_revision, ..watch("a") };
    let duplicate = format!("rejected -1: {DUPLICATE}");
    check(&[
        (watch("a"), "created 0 at 1"),
        (numbered(7), "created 7 at 1"),
        (numbered(7), &duplicate),
        (watch("a"), "created 1 at 1"),
        (numbered(2), "created 2 at 1"),
        (watch("a"), "created 3 at 1"),
        (ranged("b", "b"), "rejected -1: mvcc: watcher range is empty"),
        (ranged("b", "a"), "rejected -1: mvcc: watcher range is empty"),
        (
            WatchCreateRequest { watch_id: 7, ..ranged("b", "a") },
            "rejected -1: mvcc: watcher range is empty",
        ),
        (from(-1), "rejected -1: etcdserver: mvcc: required revision has been compacted"),
        (ranged("b", "\0"), "created 4 at 1"),
        (ranged("", ""), "created 5 at 1"),
        (ranged("", "\0"), "created 6 at 1"),
        (from(100), "created 8 at 1"),
    ])
    .await;
}

#[tokio::test]
async fn events_follow_creation_and_revisions_are_not_split() {
    let member = TestMember::new().await;
    member.put("a", "1").await;
    member.put_all([("a".into(), vec![2]), ("b".into(), vec![2])]).await;
    member.delete("a").await;
    let mut client = member.open();
    let past = WatchCreateRequest { start_revision: 2, ..watch_prefix("") };
    let past = WatchCreateRequest { prev_kv: true, range_end: "\0".into(), ..past };
    let id = client.created(past).await;
    assert_eq!(kind(&client.next().await), format!("{id}: +a@2 +a@3<2 +b@3 -a@4<3"));
    member.put("c", "1").await;
    assert_eq!(kind(&client.next().await), format!("{id}: +c@5"));
}

#[tokio::test]
async fn ranges_and_filters_select_events() {
    let member = TestMember::new().await;
    let mut client = member.open();
    let all = WatchCreateRequest { range_end: "\0".into(), ..watch("") };
    let behind = WatchCreateRequest { range_end: "\0".into(), ..watch("b") };
    client.created(all.clone()).await;
    client.created(behind).await;
    client.created(watch_prefix("a")).await;
    client.created(WatchCreateRequest { filters: vec![0], ..all.clone() }).await;
    client.created(WatchCreateRequest { filters: vec![1], ..all.clone() }).await;
    client.created(WatchCreateRequest { filters: vec![0, 1, 9], ..all }).await;

    member.put("aa", "").await;
    member.put("b", "").await;
    member.delete("aa").await;
    member.put("end", "").await;

    let mut by_watcher = vec![Vec::new(); 6];
    while by_watcher.iter().map(Vec::len).sum::<usize>() < 4 + 2 + 2 + 1 + 3 {
        let response = client.next().await;
        by_watcher[response.watch_id as usize].extend(response.events.iter().map(event_text));
    }

    let expect: [&[&str]; 6] = [
        &["+aa@2", "+b@3", "-aa@4", "+end@5"],
        &["+b@3", "+end@5"],
        &["+aa@2", "-aa@4"],
        &["-aa@4"],
        &["+aa@2", "+b@3", "+end@5"],
        &[],
    ];
    assert_eq!(by_watcher, expect);
    client.silent_until_progress(5).await;
}

#[tokio::test]
async fn cancellation_is_confirmed_and_unknown_ids_are_ignored() {
    let member = TestMember::new().await;
    let mut client = member.open();
    client.created(watch("a")).await;
    client.created(watch("b")).await;
    client.cancel(99);
    client.cancel(0);
    client.cancel(0);
    assert_eq!(kind(&client.next().await), "canceled 0, compacted 0");
    member.put("a", "").await;
    member.put("b", "").await;
    assert_eq!(kind(&client.next().await), "1: +b@3");
    // The server does not choose the id again, but the client can request it.
    assert_eq!(client.created(watch("a")).await, 2);
    assert_eq!(client.created(WatchCreateRequest { watch_id: 9, ..watch("a") }).await, 9);
}

#[tokio::test]
async fn compacted_start_reports_the_first_available_revision() {
    let mut member = TestMember::new().await;
    for number in 2..=9 {
        member.put("a", &number.to_string()).await;
    }
    member.kv.compact(6, true).await.unwrap();

    for restarted in [false, true] {
        if restarted {
            member = member.restarted().await;
        }
        let mut client = member.open();
        let id = client.created(WatchCreateRequest { start_revision: 5, ..watch("a") }).await;
        let response = client.next().await;
        assert_eq!(kind(&response), format!("canceled {id}, compacted 6"));
        assert_eq!(response.cancel_reason, "");
        assert_eq!(response.header.unwrap().revision, 9);

        // The id is free again.
        let again =
            WatchCreateRequest { watch_id: 4, start_revision: 6, prev_kv: true, ..watch("a") };
        assert_eq!(client.created(again).await, 4);
        let response = client.next().await;
        let revisions: Vec<_> = response.events.iter().map(revision_of).collect();
        assert_eq!(revisions, [6, 7, 8, 9], "after a restart: {restarted}");
        if restarted {
            assert!(response.events[0].prev_kv.is_none(), "what was before 6 is compacted away");
        }
    }
}

#[tokio::test]
async fn large_revisions_are_fragmented_on_request() {
    let member = TestMember::new().await;
    let mut client = member.open();
    let whole = client.created(watch_prefix("large/")).await;
    let parts =
        client.created(WatchCreateRequest { fragment: true, ..watch_prefix("large/") }).await;
    let create = WatchCreateRequest {
        prev_kv: true,
        fragment: true,
        filters: vec![0],
        ..watch_prefix("large/")
    };
    let before = client.created(create).await;

    let keys: Vec<String> = (0..100).map(|number| format!("large/{number:03}")).collect();
    for (start, fill) in [(0, 1u8), (50, 2)] {
        // Each of the two requests is below the limit. One deletion of all keys creates a revision
        // above it.
        member
            .put_all(keys[start..start + 50].iter().map(|key| (key.clone(), vec![fill; 28_000])))
            .await;
    }
    member.kv.delete_with(DeleteRequest::prefix("large/")).await.unwrap();

    let mut revisions = vec![Vec::new(); 3];
    let mut marked = 0;
    while revisions[before as usize].len() < 100
        || revisions[whole as usize].len() < 200
        || revisions[parts as usize].len() < 200
    {
        let response = client.next().await;
        if response.fragment {
            assert_eq!(response.watch_id, before, "only the large one is in parts");
            marked += 1;
        }
        revisions[response.watch_id as usize].extend(response.events.iter().map(revision_of));
    }

    assert_eq!(marked, 1, "2.8 MB are two parts");
    assert_eq!(revisions[before as usize], [4; 100]);
}

#[tokio::test]
async fn progress_covers_all_watchers() {
    let member = TestMember::new().await;
    let mut client = member.open();

    // Without a watcher there is no response to a progress request.
    client.request_progress();
    client.created(watch("a")).await;
    client.silent_until_progress(1).await;
    member.put("other", "").await;
    client.silent_until_progress(2).await;

    // A watcher with a future start revision keeps the stream from being synced.
    let future = client.created(WatchCreateRequest { start_revision: 5, ..watch("b") }).await;
    client.request_progress();
    client.cancel(future);
    assert_eq!(kind(&client.next().await), format!("canceled {future}, compacted 0"));
    client.silent_until_progress(2).await;

    let future = client.created(WatchCreateRequest { start_revision: 4, ..watch("b") }).await;
    member.put("b", "too early").await;
    member.put("b", "").await;
    assert_eq!(kind(&client.next().await), format!("{future}: +b@4"));
    client.silent_until_progress(4).await;
}

#[tokio::test]
async fn idle_watchers_receive_progress() {
    let mut member = TestMember::new().await;
    member.service = member.service.clone().with_watch_progress_interval(Duration::from_millis(1));
    let mut client = member.open();
    client.created(watch("silent")).await;
    let id = client.created(WatchCreateRequest { progress_notify: true, ..watch("a") }).await;
    let future = WatchCreateRequest { progress_notify: true, start_revision: 50, ..watch("a") };
    client.created(future).await;

    member.put("b", "").await;
    for _ in 0..2 {
        assert_eq!(kind(&client.next().await), format!("progress of {id} at 2"));
    }

    member.put("a", "").await;
    let responses =
        client.until(|response| kind(response) == format!("progress of {id} at 3")).await;
    let responses: Vec<String> = responses.iter().map(kind).collect();
    assert!(
        responses.contains(&format!("{id}: +a@3")),
        "events come before the progress: {responses:?}"
    );
}

#[tokio::test]
async fn responses_continue_after_the_last_request() {
    let member = TestMember::new().await;
    let mut client = member.open();
    client.create(watch("a"));
    client.requests = None;
    assert_eq!(kind(&client.next().await), "created 0 at 1");
    member.put("a", "").await;
    assert_eq!(kind(&client.next().await), "0: +a@2");
    assert_eq!(member.watchers().await, 1);
    drop(client);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while member.watchers().await > 0 {
        assert!(tokio::time::Instant::now() < deadline, "a watcher outlives its stream");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn failed_request_stream_returns_its_error() {
    let member = TestMember::new().await;
    let mut client = member.open();
    client.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let requests = client.requests.take().unwrap();
    requests.send(Ok(WatchRequest { request_union: None })).unwrap();
    requests.send(Err(Status::data_loss("torn"))).unwrap();
    let status = client.next_or_end().await.unwrap().unwrap_err();
    assert_eq!(status.message(), "torn");
    assert!(client.next_or_end().await.is_none());
}

#[tokio::test]
async fn shutdown_ends_all_streams() {
    let mut member = TestMember::new().await;
    let mut client = member.open();
    client.created(watch("a")).await;
    member.node.take().unwrap().shutdown().await.unwrap();
    assert!(client.next_or_end().await.unwrap().is_err());
    assert!(client.next_or_end().await.is_none());
}
