//! Concurrent reports of many sessions need few transactions, and each session gets its own
//! response.

use raft_kv_types::{Txn, TxnOp};
use tokio::task::JoinHandle;

use super::*;
use crate::session::SessionOpening;
use crate::store::KeyValueStore;

const TIME: Duration = Duration::from_millis(5);

/// Opens the sessions of `count` nodes with one task each, all on one member.
async fn sessions(count: u64) -> (TestStore, Orch, Vec<Opened>) {
    let (world, orch) = orchestrator();
    let dispatcher = member(&orch);
    let mut opened = Vec::new();
    for number in 1..=count {
        give(&orch, &format!("t{number:03}"), NodeId(number), &[]).await;
        opened.push(dispatcher.open(SessionOpening::new(NodeId(number), "worker")).await.unwrap());
    }
    world.set_latency(TIME);
    (world, orch, opened)
}

type ReportResults = Result<Vec<Reported>, Error>;

/// Starts a report. Reports are queued in the order in which they are started.
fn begin(session: &Opened, reports: Vec<(String, TaskStatus)>) -> JoinHandle<ReportResults> {
    let handle = session.handle();
    tokio::spawn(async move { handle.report(reports).await })
}

/// Each session starts a report about its own task.
fn begin_all(
    opened: &[Opened],
    numbers: std::ops::RangeInclusive<usize>,
) -> Vec<JoinHandle<ReportResults>> {
    numbers.map(|number| begin(&opened[number - 1], running(format!("t{number:03}")))).collect()
}

async fn answers(begun: Vec<JoinHandle<ReportResults>>) -> Vec<ReportResults> {
    let mut responses = Vec::new();
    for one in begun {
        responses.push(one.await.expect("it is not aborted"));
    }
    responses
}

fn running(id: impl Into<String>) -> Vec<(String, TaskStatus)> {
    vec![(id.into(), status(TaskState::Running))]
}

#[tokio::test(start_paused = true)]
async fn many_sessions_share_few_transactions() {
    let (world, orch, opened) = sessions(100).await;
    let before = world.revision();
    for response in answers(begin_all(&opened, 1..=100)).await {
        assert_eq!(response, Ok(vec![Reported::Committed]));
    }
    // The first two reports are committed immediately, the others in full batches.
    let took = world.revision() - before;
    assert!(took <= 6, "{took} transactions for 100 reports");
    for number in 1..=100 {
        let task = orch.task(&format!("t{number:03}")).await.unwrap().unwrap();
        assert_eq!(task.status.state, TaskState::Running);
    }
}

/// Reports that share a transaction: accepted, outdated, for another node's task, and several in
/// one report.
async fn mixed() -> Result<(), String> {
    let (_, orch, opened) = sessions(6).await;
    orch.report(NodeId(4), vec![("t004".into(), status(TaskState::Failed))]).await.unwrap();
    let twice = [running("t005"), running("t001")].concat();

    let all = vec![
        begin(&opened[0], running("t001")),
        begin(&opened[1], running("t002")),
        begin(&opened[2], running("t001")),
        begin(&opened[3], running("t004")),
        begin(&opened[4], twice),
        begin(&opened[5], running("t006")),
    ];
    let expect = [
        vec![Reported::Committed],
        vec![Reported::Committed],
        vec![Reported::NotAssigned],
        vec![Reported::Outdated],
        vec![Reported::Committed, Reported::NotAssigned],
        vec![Reported::Committed],
    ];

    let results: Vec<_> = answers(all).await.into_iter().map(Result::unwrap).collect();
    if results == expect { Ok(()) } else { Err(format!("{results:?}")) }
}

#[test]
fn each_session_gets_its_own_response() {
    assert_eq!(run(mixed()), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_session_does_not_affect_other_reports() {
    let (_, orch, opened) = sessions(20).await;
    // The first two sessions start a batch, and those behind them the next ones. The sessions
    // are dropped while their batch is read, while it is committed, and during the next batch.
    for gone_after in [TIME / 2, TIME + TIME / 2, TIME * 2 + TIME / 2] {
        let gone = begin_all(&opened, 1..=4);
        let stay = begin_all(&opened, 5..=20);
        tokio::time::sleep(gone_after).await;
        gone.iter().for_each(JoinHandle::abort);
        for response in answers(stay).await {
            assert_eq!(response, Ok(vec![Reported::Committed]));
        }
    }
    for number in 5..=20 {
        let task = orch.task(&format!("t{number:03}")).await.unwrap().unwrap();
        assert_eq!(task.status.state, TaskState::Running);
    }
}

#[tokio::test(start_paused = true)]
async fn one_invalid_report_does_not_affect_others() {
    let (world, _, opened) = sessions(8).await;
    world.txn(Txn::new().then([TxnOp::put("_rk/s/t005", "no status")])).await.unwrap();
    for (number, response) in (1..).zip(answers(begin_all(&opened, 1..=8)).await) {
        match number {
            5 => {
                assert!(
                    matches!(response, Err(Error::Rejected(Rejection::Malformed { .. }))),
                    "{response:?}"
                )
            }
            _ => assert_eq!(response, Ok(vec![Reported::Committed]), "{number}"),
        }
    }

    // An invalid report never shares a transaction with others.
    let remove = vec![("t001".to_owned(), status(TaskState::Remove))];
    let (first, second) = (opened[0].handle(), opened[1].handle());
    let (wrong, right) = tokio::join!(first.report(remove), second.report(running("t002")));
    assert!(matches!(
        wrong,
        Err(Error::Rejected(Rejection::Invalid { .. } | Rejection::InvalidTaskChange { .. }))
    ));
    assert_eq!(right, Ok(vec![Reported::Committed]));
}

#[tokio::test(start_paused = true)]
async fn a_failing_store_fails_all_queued_reports() {
    let (world, _, opened) = sessions(3).await;
    world.fail(usize::MAX);
    for response in answers(begin_all(&opened, 1..=3)).await {
        assert!(matches!(response, Err(Error::NotDone(_))), "{response:?}");
    }
    world.fail(0);
    assert_eq!(opened[0].handle().report(running("t001")).await, Ok(vec![Reported::Committed]));
}

/// Reads for a report may be out of date, but its result may not.
#[tokio::test(start_paused = true)]
async fn a_member_with_old_state_gives_correct_results() {
    let (world, orch) = orchestrator();
    let before = world.revision();
    give(&orch, "a", NODE, &[]).await;
    let given = world.revision();
    let report = async |state| orch.report(NODE, vec![("a".into(), status(state))]).await.unwrap();
    // The member does not know the task yet.
    world.fall_behind(before);
    assert_eq!(report(TaskState::Running).await, [Reported::Committed]);
    // The member does not know the later status.
    world.fall_behind(given);
    assert_eq!(report(TaskState::Ready).await, [Reported::Outdated]);
    assert_eq!(report(TaskState::Complete).await, [Reported::Committed]);
    assert_eq!(orch.task("a").await.unwrap().unwrap().status.state, TaskState::Complete);
    // The member does not know that the task was deleted.
    orch.delete_task("a").await.unwrap();
    assert_eq!(report(TaskState::Failed).await, [Reported::NotAssigned]);
    assert!(orch.task("a").await.unwrap().is_none());
}
