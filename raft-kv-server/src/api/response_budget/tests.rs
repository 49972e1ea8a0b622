//! Tests of the budget without a member.

use futures_util::{FutureExt, StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};

use super::*;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

#[tokio::test]
async fn permit_is_held_until_the_last_clone_is_dropped() {
    let budget = ResponseBudget::of(MIB);
    assert!(!budget.take(4 * KIB).await.is_some(), "small responses are not counted");
    let held = budget.take(100 * KIB + 1).await;
    assert_eq!(budget.free(), MIB - 100 * KIB - 1);
    let permit = budget.shrink(held, 10 * KIB);
    assert_eq!(budget.free(), MIB - 10 * KIB);
    let clone = permit.clone();
    drop(permit);
    assert_eq!(budget.free(), MIB - 10 * KIB);
    drop(clone);
    assert_eq!(budget.free(), MIB);
    assert_eq!(budget.free(), MIB);
    let larger = budget.take(7 * MIB).await;
    assert_eq!(budget.free(), 0, "a response larger than the budget takes all of it");
    drop(budget.shrink(larger, 1));
    assert_eq!(budget.free(), MIB);
}

/// A caller with many large responses uses half of the budget, so others still get theirs.
#[tokio::test(start_paused = true)]
async fn caller_leaves_budget_to_others() {
    let budget = ResponseBudget::shared(4 * MIB, 2 * MIB);
    let connect = |node| budget.for_caller(Some(NodeId(node)));
    let flood = |connection: ResponseBudget| {
        Vec::from_iter(std::iter::from_fn(|| connection.try_take(MIB / 2)))
    };
    let held = [1, 1, 1].map(connect).map(flood);
    assert_eq!(held.each_ref().map(Vec::len), [2, 2, 0], "each connection gets half of the share");
    assert!(connect(1).try_take(SMALL_RESPONSE_BYTES).unwrap().is_some());
    assert!(connect(2).take(MIB).await.is_some());
    drop(held);
    let larger = connect(1).take(7 * MIB).await;
    assert_eq!(budget.free(), 2 * MIB, "a response larger than the share takes all of it");
    assert!(larger.is_some());
}

#[tokio::test(start_paused = true)]
async fn response_is_dropped_while_it_waits_for_budget() {
    let budget = ResponseBudget::of(MIB);
    let requests = std::sync::atomic::AtomicUsize::new(0);
    let send_request = || async {
        requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        Ok(vec![0; 600 * KIB])
    };

    let (_, first) = budget.fetch(Vec::len, send_request).await.unwrap();
    let late = budget.take_soon(MIB, Duration::from_secs(1)).await;
    assert_eq!(late.unwrap_err(), Error::NotDone(NotDone::Busy));

    let waits = budget.fetch(Vec::len, send_request);
    let (second, ()) = tokio::join!(waits, async {
        tokio::time::sleep(Duration::from_secs(60)).await;
        drop(first);
    });
    second.unwrap();
    assert_eq!(
        requests.into_inner(),
        3,
        "the last response was requested again once there was budget"
    );

    // A response can grow during the wait.
    let size = std::sync::atomic::AtomicUsize::new(600 * KIB);
    let all = budget.take(MIB).await;
    let grows = budget.fetch(Vec::len, || async {
        Ok(vec![0; size.fetch_add(100 * KIB, std::sync::atomic::Ordering::Relaxed)])
    });
    let (grown, ()) = tokio::join!(grows, async {
        tokio::task::yield_now().await;
        drop(all);
    });
    assert_eq!(budget.free(), MIB - 700 * KIB);
    assert_eq!(grown.unwrap().0.len(), 700 * KIB);
}

#[tokio::test]
async fn body_keeps_its_budget_until_the_next_poll() {
    let budget = ResponseBudget::of(MIB);
    let mut whole =
        bytes(vec![7; 100 * KIB].into(), Some(budget.tracker(budget.take(100 * KIB).await)));
    assert_eq!(http_body::Body::size_hint(&whole).exact(), Some(100 * KIB as u64));
    let first = whole.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(first.len(), SLICE_BYTES);
    assert_eq!(budget.free(), MIB - 100 * KIB);
    assert!(!http_body::Body::is_end_stream(&whole));
    whole.frame().await.unwrap().unwrap();
    drop(whole);
    assert_eq!(budget.free(), MIB);

    let parts: Vec<_> =
        [300, 200].map(|kib| budget.try_take(kib * KIB).map(|held| (kib, held)).unwrap()).into();
    let mut limited = budget.limit(stream::iter(parts));
    let tracker = limited.tracker();
    assert_eq!(limited.next().await, Some(300));
    assert_eq!(limited.next().await, Some(200));
    assert_eq!(budget.free(), MIB - 500 * KIB, "the body returns the budget");
    let mut sent = body(http_body_util::Empty::new(), Some(tracker));
    assert!(sent.frame().await.is_none());
    assert_eq!(budget.free(), MIB, "a request for more data means that the previous data was sent");
}

#[tokio::test]
async fn stream_without_body_returns_budget_at_the_next_poll() {
    let budget = ResponseBudget::of(MIB);
    let mut limited = budget
        .limit(stream::iter([(1, budget.take(300 * KIB).await), (2, BudgetPermit::default())]));
    assert_eq!(limited.next().await, Some(1));
    assert_eq!(budget.free(), MIB - 300 * KIB);
    assert_eq!(limited.next().await, Some(2));
    assert_eq!(budget.free(), MIB);
}

/// Nobody reads the first response, and another one waits for budget.
#[tokio::test]
async fn unread_responses_are_aborted_if_others_wait() {
    let budget = ResponseBudget::of(MIB).with_stall(Duration::from_millis(40));
    tokio::spawn(budget.clone().abort_unread_responses());
    let mut stalled = bytes(vec![7; MIB].into(), Some(budget.tracker(budget.take(MIB).await)));
    stalled.frame().await.unwrap().unwrap();
    let other = tokio::time::timeout(Duration::from_secs(20), budget.take(MIB))
        .await
        .expect("it gets budget");
    assert!(stalled.frame().await.unwrap().is_err());
    drop((stalled, other));
    assert_eq!(budget.free(), MIB);
}

/// The budget of a stream can be in a queue, or be given to a wait that the transport no longer
/// polls.
#[tokio::test]
async fn budget_that_has_not_reached_the_body_is_taken_back() {
    let budget = ResponseBudget::of(MIB).with_stall(Duration::from_millis(40));
    tokio::spawn(budget.clone().abort_unread_responses());
    let first = budget.take(MIB).await;
    let call = budget.for_caller(None);
    let own = call.clone();
    let next = async move { (Ok::<_, Infallible>(Frame::data(Bytes::new())), own.take(MIB).await) };
    let mut limited = call.limit(stream::once(next).boxed());
    assert!(limited.next().now_or_never().is_none());
    let tracker = limited.tracker();
    let mut stalled = body(StreamBody::new(limited), Some(tracker));
    drop(first);
    tokio::time::timeout(Duration::from_secs(20), budget.take(MIB)).await.expect("it gets budget");
    assert!(stalled.frame().await.unwrap().is_err());
}

/// The transport already has the data of a whole frame, so it cannot be taken back without closing
/// the connection.
#[tokio::test]
async fn connection_with_an_unread_frame_is_aborted_if_others_wait() {
    let budget = ResponseBudget::of(MIB).with_stall(Duration::from_millis(40));
    tokio::spawn(budget.clone().abort_unread_responses());
    let connection = Arc::new(Http1Connection::new(Arc::new(Mutex::new(Instant::now()))));
    let document = (Bytes::from(vec![7; 900 * KIB]), budget.take(900 * KIB).await);
    let limited = budget.limit(stream::iter([document]));
    let tracker = limited.tracker().with_whole_frames(connection.clone());
    let frames = limited.map(|document| Ok::<_, Infallible>(Frame::data(document)));
    let mut sent = body(StreamBody::new(frames), Some(tracker));
    let frame = sent.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(frame.len(), 900 * KIB);
    assert_eq!(budget.free(), MIB - 900 * KIB);
    let limit = Duration::from_secs(20);
    tokio::time::timeout(limit, budget.take(MIB)).await.expect("it gets budget");
    tokio::time::timeout(limit, connection.aborted()).await.expect("the connection is closed");
}
