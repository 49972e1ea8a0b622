//! Tests the comparison itself: two etcds must not differ, and one falsified response must be
//! detected.

use raft_kv_conformance::differential::sequence;
use raft_kv_conformance::report::{DifferentialConfig, ServerUnderTest};

async fn check(falsify: Option<usize>, auth: bool, expect: usize) {
    let config = DifferentialConfig {
        server: ServerUnderTest::Etcd,
        falsify,
        request_count: Default::default(),
    };
    let report = sequence(&config, 11, auth, 250).await.expect("etcd is built and starts");
    assert!(report.requests > 200, "{} requests", report.requests);
    assert_eq!(report.differences.len(), expect, "{:#?}", report.differences);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn two_etcds_do_not_differ() {
    check(None, false, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn two_etcds_do_not_differ_with_authentication() {
    check(None, true, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn falsified_response_is_detected() {
    check(Some(100), false, 1).await;
}
