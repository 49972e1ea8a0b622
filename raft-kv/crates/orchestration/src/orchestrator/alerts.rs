//! Alerts about workers, tasks and objects. They are stored in the cluster, so that they survive
//! restarts, and their number is limited.
//!
//! There is one alert for each kind and subject. Raising it again increases its count. Resolving it
//! marks it as ended, but it remains readable. When the limit is reached, resolved alerts are
//! deleted before active alerts.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{Alert, AlertKind, Compare, KeyValue, RangeRequest, Txn, TxnOp, TxnOpResponse};

use crate::Fence;
use crate::leadership::fence;
use crate::limits::MAX_ALERT_TEXT_BYTES;
use crate::records::layout;
use crate::store::{Clock, KeyValueStore};

/// Maximum number of stored alerts.
const MAX_ALERTS: usize = 256;
/// Maximum length of an alert's subject, in bytes.
const MAX_SUBJECT_BYTES: usize = 256;
/// Maximum number of attempts if other writers interfere.
const MAX_ATTEMPTS: usize = 8;

/// The stored alerts of a cluster, which are about its workers, tasks and objects.
///
/// The module `raft_kv::orchestration` has an example.
#[derive(Clone, Debug)]
pub struct Alerts<S, C> {
    store: S,
    clock: C,
    fence: Option<Fence>,
}

impl<S: KeyValueStore, C: Clock> Alerts<S, C> {
    /// Returns a handle to the alerts in `store`.
    pub fn new(store: S, clock: C) -> Self {
        Self { store, clock, fence: None }
    }

    /// Writes under `fence`, so that writes of a former leader are rejected.
    #[must_use]
    pub fn fenced(self, fence: Fence) -> Self {
        Self { fence: Some(fence), ..self }
    }

    /// Raises an alert, or increases its count if it is already active. If there are more than
    /// 256 alerts, the oldest are deleted, starting with resolved alerts.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if the subject or text is too long, or if alerts of this kind are not
    /// [stored](AlertKind::is_stored). [`Rejection::Fenced`] for a former leader, and errors of the
    /// store.
    pub async fn raise(&self, kind: AlertKind, subject: &str, text: &str) -> Result<(), Error> {
        bounded("subject", subject, MAX_SUBJECT_BYTES)?;
        bounded("text", text, MAX_ALERT_TEXT_BYTES)?;

        let now = self.clock.now();
        let subject = subject.to_owned();
        let text = text.to_owned();
        self.change(kind, &subject.clone(), move |old| {
            let active = old.filter(|alert| alert.ended.is_none());
            Some(Alert {
                first: active.map_or(now, |alert| alert.first),
                count: active.map_or(0, |alert| alert.count).saturating_add(1),
                ..Alert::new(kind, &subject, &text, now)
            })
        })
        .await
    }

    /// Like [`raise`](Self::raise), but writes nothing if the alert is already active, which suits
    /// a periodic check.
    ///
    /// # Errors
    /// The same as for [`raise`](Self::raise).
    pub async fn keep_active(
        &self,
        kind: AlertKind,
        subject: &str,
        text: &str,
    ) -> Result<(), Error> {
        let is_active =
            |alert: &Alert| alert.kind == kind && alert.subject == subject && alert.ended.is_none();
        if self.all().await?.iter().any(is_active) {
            return Ok(());
        }
        self.raise(kind, subject, text).await
    }

    /// Resolves an alert. Writes nothing if it is not active.
    ///
    /// # Errors
    /// The same as for [`raise`](Self::raise).
    pub async fn end(&self, kind: AlertKind, subject: &str) -> Result<(), Error> {
        let now = self.clock.now();
        self.change(kind, subject, |old| {
            let alert = old.filter(|alert| alert.ended.is_none())?;
            Some(Alert { ended: Some(now), ..alert.clone() })
        })
        .await
    }

    /// Brings the active alerts for which `is_own` is true in line with `wanted`, which maps kinds
    /// and subjects to texts. New alerts are raised and missing alerts are resolved. An alert that
    /// stays active is not raised again, unless a controller reports a new error.
    ///
    /// # Errors
    /// The same as for [`raise`](Self::raise).
    pub async fn settle(
        &self,
        is_own: impl Fn(&Alert) -> bool,
        wanted: &BTreeMap<(AlertKind, String), String>,
    ) -> Result<(), Error> {
        let mut open = self.all().await?;
        open.retain(|alert| alert.ended.is_none() && is_own(alert));

        for ((kind, subject), text) in wanted {
            let is_current =
                |alert: &Alert| *kind != AlertKind::ControllerFailing || alert.text == *text;
            if !open
                .iter()
                .any(|alert| alert.kind == *kind && alert.subject == *subject && is_current(alert))
            {
                self.raise(*kind, subject, text).await?;
            }
        }

        for alert in open {
            let is_wanted = wanted.contains_key(&(alert.kind, alert.subject.clone()));
            if !is_wanted {
                self.end(alert.kind, &alert.subject).await?;
            }
        }
        Ok(())
    }

    /// Returns all stored alerts, oldest first.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn all(&self) -> Result<Vec<Alert>, Error> {
        let stored = self.read_stored().await?;
        let mut all: Vec<Alert> = stored.into_iter().map(|(_, alert)| alert).collect();
        all.sort_by(|a, b| (a.last, a.kind, &a.subject).cmp(&(b.last, b.kind, &b.subject)));
        Ok(all)
    }

    /// Returns the stored alerts. Values that can't be decoded are ignored.
    async fn read_stored(&self) -> Result<Vec<(KeyValue, Alert)>, Error> {
        let (_, found) = self.store.range(RangeRequest::new(layout::alerts())).await?;
        let read = |kv: KeyValue| Alert::from_bytes(kv.value.clone()).ok().map(|alert| (kv, alert));
        Ok(found.kvs.into_iter().filter_map(read).collect())
    }

    /// Replaces an alert with the result of `change`, or leaves it alone if that is `None`. Retries
    /// if another writer interferes.
    async fn change(
        &self,
        kind: AlertKind,
        subject: &str,
        change: impl Fn(Option<&Alert>) -> Option<Alert>,
    ) -> Result<(), Error> {
        if !kind.is_stored() {
            let why = format!(
                "the members raise and end {} themselves; use a cause that is about workers, tasks \
                 or objects",
                kind.as_str()
            );
            return Err(Rejection::invalid("cause", why).into());
        }

        let key = layout::alert(kind, subject);
        for _ in 0..MAX_ATTEMPTS {
            let stored = self.read_stored().await?;
            let old = stored.iter().find(|(kv, _)| kv.key == key);
            let Some(new) = change(old.map(|(_, alert)| alert)) else { return Ok(()) };

            let unchanged =
                Compare::mod_revision(key.clone()).equals(old.map_or(0, |(kv, _)| kv.mod_revision));
            let deletes = too_many(&stored, &key).map(|kv| TxnOp::delete(kv.key.clone()));
            let inner = Txn::new()
                .when([unchanged])
                .then([TxnOp::put(key.clone(), new.to_bytes())])
                .then(deletes);

            // The outer transaction distinguishes a stale fence from an interfering write.
            let response =
                fence::commit(&self.store, self.fence.as_ref(), TxnOp::Txn(inner)).await?;
            let [TxnOpResponse::Txn(inner)] = &response.responses[..] else { continue };
            if inner.succeeded {
                return Ok(());
            }
        }
        Err(Error::NotDone(NotDone::Busy))
    }
}

/// Selects the alerts to delete so that `key` fits: resolved ones first, then the oldest. At most
/// 16 are deleted at a time, so that a large excess is removed in several steps.
fn too_many<'a>(
    stored: &'a [(KeyValue, Alert)],
    key: &Bytes,
) -> impl Iterator<Item = &'a KeyValue> {
    let mut others: Vec<&(KeyValue, Alert)> =
        stored.iter().filter(|(kv, _)| kv.key != *key).collect();
    others.sort_by_key(|(kv, alert)| (alert.ended.is_none(), alert.last, kv.mod_revision));
    let excess = (others.len() + 1).saturating_sub(MAX_ALERTS).min(16);
    others.into_iter().take(excess).map(|(kv, _)| kv)
}

fn bounded(field: &str, given: &str, max: usize) -> Result<(), Error> {
    if given.len() <= max {
        return Ok(());
    }
    let why = format!("it has {} bytes, the limit is {max}; use a shorter text", given.len());
    Err(Rejection::Invalid { field: field.into(), why }.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{TestClock, TestStore};

    fn ring() -> (TestStore, Alerts<TestStore, TestClock>) {
        let world = TestStore::new();
        (world.clone(), Alerts::new(world, TestClock::new()))
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_alerts_are_counted_and_resolved_ones_are_marked() {
        let (_, alerts) = ring();
        for text in ["first", "second"] {
            alerts.raise(AlertKind::NodeDown, "a/b", text).await.unwrap();
        }
        let all = alerts.all().await.unwrap();
        assert_eq!(all.len(), 1);
        assert_eq!(all[0].count, 2);
        assert_eq!(all[0].text.as_str(), "second");
        alerts.end(AlertKind::NodeDown, "a/b").await.unwrap();
        assert!(alerts.all().await.unwrap()[0].ended.is_some());
        alerts.raise(AlertKind::NodeDown, "a/b", "new").await.unwrap();
        let again = alerts.all().await.unwrap();
        assert_eq!(again[0].count, 1);
        assert_eq!(again[0].ended, None);
    }

    /// Applies each step and returns the active alerts with their counts.
    async fn settled(steps: &[&[&str]]) -> Vec<(String, u64)> {
        let (_, alerts) = ring();
        alerts.raise(AlertKind::NoCapacity, "unrelated", "").await.unwrap();
        for step in steps {
            let wanted = step
                .iter()
                .map(|subject| ((AlertKind::NodeDown, (*subject).to_owned()), String::new()));
            alerts
                .settle(|alert| alert.kind == AlertKind::NodeDown, &wanted.collect())
                .await
                .unwrap();
        }
        let mut all = alerts.all().await.unwrap();
        all.retain(|alert| alert.ended.is_none() && alert.kind == AlertKind::NodeDown);
        assert!(
            alerts.all().await.unwrap().iter().any(|alert| alert.kind == AlertKind::NoCapacity)
        );
        all.sort_by(|a, b| a.subject.cmp(&b.subject));
        all.into_iter().map(|alert| (alert.subject, alert.count)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn active_alerts_are_raised_once_and_missing_ones_resolved() {
        let once = |subjects: &[&str]| -> Vec<(String, u64)> {
            subjects.iter().map(|subject| ((*subject).to_owned(), 1)).collect()
        };
        assert_eq!(settled(&[&["a", "b"], &["a", "b"], &["b", "c"]]).await, once(&["b", "c"]));
        assert_eq!(settled(&[&["a"], &[], &["a"]]).await, once(&["a"]));
        assert_eq!(settled(&[&["a"], &[]]).await, once(&[]));
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_alerts_is_limited_and_active_ones_are_kept() {
        let (_, alerts) = ring();
        alerts.raise(AlertKind::NoCapacity, "goes on", "").await.unwrap();
        for number in 0..MAX_ALERTS + 20 {
            let subject = number.to_string();
            alerts.raise(AlertKind::NodeDown, &subject, "").await.unwrap();
            alerts.end(AlertKind::NodeDown, &subject).await.unwrap();
        }
        let all = alerts.all().await.unwrap();
        assert_eq!(all.len(), MAX_ALERTS);
        assert!(all.iter().any(|alert| alert.subject == "goes on"));
    }

    #[tokio::test(start_paused = true)]
    async fn long_texts_computed_causes_and_former_leaders_are_rejected() {
        let (world, alerts) = ring();
        let long = "x".repeat(MAX_ALERT_TEXT_BYTES + 1);
        assert!(alerts.raise(AlertKind::NoCapacity, &long, "").await.is_err());
        assert!(alerts.raise(AlertKind::NoCapacity, "a", &long).await.is_err());
        assert!(alerts.raise(AlertKind::MemberDown, "a", "").await.is_err());
        let stale = alerts.clone().fenced(Fence::acquire(&world, "test", 1).await.unwrap());
        Fence::acquire(&world, "test", 2).await.unwrap();
        let error = stale.raise(AlertKind::NoCapacity, "a", "").await;
        assert!(
            matches!(error, Err(Error::Rejected(Rejection::Fenced { term: 1, held: 2 }))),
            "{error:?}"
        );
        assert!(alerts.all().await.unwrap().is_empty());
    }
}
