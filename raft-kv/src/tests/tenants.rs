//! The limits of tenants, at a running member.

use std::time::Duration;

use super::support::{cluster, new_client, retried};
use crate::certificates::IssuedFor;
use crate::history::{NewPoint, UndoRequest};
use crate::quota::{Tenant, TenantLimits};
use crate::{DeleteRequest, Error, KeyRange, NotDone, RangeRequest, Rejection, Txn, TxnOp};

/// Repeats a request until it exceeds the rate of `expected`. Returns the time to wait.
async fn exhaust<T>(expected: &Tenant, request: impl AsyncFn() -> Result<T, Error>) -> Duration {
    for _ in 0..1000 {
        if let Err(error) = request().await {
            let Error::NotDone(NotDone::RateLimited { tenant, retry_after }) = error else {
                panic!("{error}")
            };
            assert_eq!(*tenant, *expected);
            return retry_after;
        }
    }
    panic!("the {expected} is not limited");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_above_its_rate_waits_and_others_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["one"]).await.remove(0);
    let app = new_client(&node, "app", IssuedFor::Anyone).await;
    let other = new_client(&node, "other", IssuedFor::Anyone).await;
    let own = node.client();
    let (prefix, certificate) = (Tenant::Prefix("a/".into()), Tenant::Certificate("app".into()));
    assert!(
        app.limit_set(prefix.clone(), TenantLimits::default()).await.is_err() && app.tenants().await.is_err()
    );
    own.limit_set(prefix.clone(), TenantLimits::default().writes(1)).await.unwrap();
    own.limit_set(certificate.clone(), TenantLimits::default().reads(1)).await.unwrap();
    exhaust(&certificate, async || app.get("b/k").await).await;
    let wait = exhaust(&prefix, async || app.txn(Txn::new().then([TxnOp::put("a/k", "v")])).await).await;
    assert!(wait <= Duration::from_secs(1), "{wait:?}");
    for _ in 0..20 {
        app.put("b/k", "v").await.unwrap();
        other.get("a/k").await.unwrap();
    }
    tokio::time::sleep(wait).await;
    app.put("a/k", "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_counts_for_the_prefixes_that_it_can_change() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["one"]).await.remove(0);
    let app = new_client(&node, "app", IssuedFor::Anyone).await;
    let other = new_client(&node, "other", IssuedFor::Anyone).await;
    let own = node.client();
    let (certificate, slow) = (Tenant::Certificate("app".into()), TenantLimits::default().reads(1).writes(1));
    own.limit_set(Tenant::Prefix("a/".into()), slow).await.unwrap();
    own.limit_set(certificate.clone(), slow).await.unwrap();
    // Anyone may send such a range, even without a permission for the prefix.
    let empty = || KeyRange::span("a/z", "a/b");
    let (range, delete) = (|| RangeRequest::new(empty()), || DeleteRequest::new(empty()));
    for _ in 0..5 {
        other.range(range()).await.unwrap();
        other.txn(Txn::new().then([TxnOp::Range(range()), TxnOp::Delete(delete())])).await.unwrap();
    }
    exhaust(&certificate, async || app.range(range()).await).await;
    let revision = own.put("a/k", "v").await.unwrap();
    own.point_create("point", NewPoint::default()).await.unwrap();
    exhaust(&certificate, async || app.rollback("point", None).await).await;
    let prefix = Tenant::Prefix("a/".into());
    exhaust(&prefix, async || other.rollback("point", Some("a".into())).await).await;
    exhaust(&prefix, async || other.delete_with(DeleteRequest::new(KeyRange::span("a", "b"))).await).await;
    // It counts even if there is nothing left to undo.
    let undo = async || match other.undo(UndoRequest::new(revision)).await {
        Err(Error::Rejected(_)) => Ok(()),
        result => result.map(drop),
    };
    exhaust(&prefix, undo).await;
    let administrator = new_client(&node, "admin", IssuedFor::Administrator).await;
    for _ in 0..3 {
        administrator.rollback("point", None).await.unwrap();
        for beside in [KeyRange::span("a", "a/"), KeyRange::span("a0", "z")] {
            other.delete_with(DeleteRequest::new(beside)).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_above_a_limit_do_not_reach_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["one"]).await.remove(0);
    let (app, own) = (new_client(&node, "app", IssuedFor::Anyone).await, node.client());
    // More keys than one log entry counts.
    for batch in 0..40 {
        own.txn(Txn::new().then((0..125).map(|key| TxnOp::put(format!("a/{batch}/{key}"), ""))))
            .await
            .unwrap();
    }
    own.limit_set(Tenant::Prefix("a/".into()), TenantLimits::default().keys(5000)).await.unwrap();
    own.limit_set(Tenant::Certificate("app".into()), TenantLimits::default().leases(1)).await.unwrap();
    let ttl = Duration::from_secs(600);
    let lease = app.lease_grant(ttl).await.unwrap();
    let usage: Vec<_> =
        own.tenants().await.unwrap().1.iter().map(|it| (it.usage.keys, it.usage.leases)).collect();
    assert_eq!(usage, [(5000, 0), (0, 1)]);
    let committed = async || own.info().await.unwrap().1.committed;
    // The member writes a few entries of its own.
    retried(async || {
        let before = committed().await;
        for refused in [app.put("a/new", "").await.map(drop), app.lease_grant(ttl).await.map(drop)] {
            assert!(matches!(refused, Err(Error::Rejected(Rejection::LimitExceeded { .. }))), "{refused:?}");
        }
        if committed().await == before { Ok(()) } else { Err("the log has grown") }
    })
    .await;
    app.lease_revoke(lease).await.unwrap();
    app.lease_grant(ttl).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_request_that_writes_much_counts_as_many() {
    let dir = tempfile::tempdir().unwrap();
    let node = cluster(dir.path(), &["one"]).await.remove(0);
    let (app, own) = (new_client(&node, "app", IssuedFor::Anyone).await, node.client());
    let large = vec![7; 1024 * 1024];
    for prefix in ["put/", "copy/", "undo/", "rollback/"] {
        let (key, tenant) = (format!("{prefix}k"), Tenant::Prefix(prefix.into()));
        own.put(&key, &large).await.unwrap();
        own.point_create(&prefix[..3], NewPoint::default()).await.unwrap();
        let revision = if prefix == "copy/" { 0 } else { own.put(&key, "small").await.unwrap() };
        own.limit_set(tenant.clone(), TenantLimits::default().writes(1)).await.unwrap();
        let copy = crate::PutRequest { key: key.clone().into(), ignore_value: true, ..Default::default() };
        match prefix {
            "put/" => drop(app.put(&key, &large).await.unwrap()),
            "copy/" => drop(app.put_with(copy).await.unwrap()),
            "undo/" => {
                app.undo(UndoRequest::new(revision).range(KeyRange::prefix(prefix))).await.map(drop).unwrap()
            }
            _ => drop(app.rollback("rol", Some(prefix.into())).await.unwrap()),
        }
        let wait = exhaust(&tenant, async || app.put(&key, "v").await).await;
        assert!(wait > Duration::from_secs(5), "{prefix}: {wait:?}");
    }
}
