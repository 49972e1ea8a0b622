//! The client's methods for rollback points: create, list, remove, compare and roll back.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_formats::messages::call;
use raft_kv_store::Command;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    Header, PointChange, PointList, PointSchedule, Revision, RollbackPoint, RollbackResult,
    SecretRollback, setters,
};

use super::client::Client;
use super::reply::Reply;
use crate::internal_limits::ROLLBACK_TIMEOUT;

/// The options for [`Client::create_point`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct NewPoint {
    /// The revision to preserve, or `None` for the current revision. An older revision must not
    /// have been compacted yet.
    pub at: Option<Revision>,
    /// When the point is removed automatically, or `None` to keep it indefinitely.
    pub expires: Option<SystemTime>,
    /// A free-form description.
    pub comment: String,
}

setters!(NewPoint {
    at: impl Into<Option<Revision>>,
    expires: impl Into<Option<SystemTime>>,
    comment: impl Into<String>,
});

impl Client {
    /// Creates a rollback point: a name for a revision, which stays readable until the point is
    /// removed.
    ///
    /// ```no_run
    /// # use raft_kv::history::NewPoint;
    /// # use raft_kv::Client;
    /// # async fn example(client: Client) -> Result<(), raft_kv::Error> {
    /// client.create_point("before-upgrade", NewPoint::default()).await?;
    /// // … and if it went wrong:
    /// let done = client.rollback("before-upgrade", None).await?.body;
    /// println!("{} keys restored; to undo, roll back to {:?}", done.events, done.undo);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] if the name is in use or too long, or if there are too many
    /// points; [`Rejection::Compacted`] and [`Rejection::FutureRevision`] for an unavailable
    /// revision. The [common errors](Self#errors) for writes also apply. If cancelled, it may still
    /// take effect.
    pub async fn create_point(
        &self,
        name: &str,
        new: NewPoint,
    ) -> Result<Reply<RollbackPoint>, Error> {
        let NewPoint { at, expires, comment } = new;
        let expires = expires.map(to_millis);

        // The member that handles the request fills in author and time.
        let name = name.to_owned();
        let author = String::new();
        let now = 0;
        let change = PointChange::Create { name, at, expires, author, comment, now };

        // For an older revision, the cluster first has to go through all changes since then.
        let patient = at.map(|_| self.clone().with_timeout(ROLLBACK_TIMEOUT));
        patient.as_ref().unwrap_or(self).command_for(Command::Point(change)).await
    }

    /// Removes a rollback point. Later compactions remove the versions that only this point kept.
    ///
    /// # Errors
    /// Returns [`Rejection::ObjectNotFound`] for an unknown name. The [common errors](Self#errors)
    /// for writes also apply. If cancelled, it may still take effect.
    pub async fn remove_point(&self, name: &str) -> Result<Reply<RollbackPoint>, Error> {
        let change = PointChange::Remove { name: name.to_owned() };
        self.command_for(Command::Point(change)).await
    }

    /// Returns all rollback points and schedules, sorted by name.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn points(&self) -> Result<Reply<PointList>, Error> {
        self.send(call::Points).await
    }

    /// Sets a schedule on which rollback points are created automatically. An existing schedule
    /// with the same name is replaced.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] for values out of bounds. The [common errors](Self#errors)
    /// for writes also apply. If cancelled, it may still take effect.
    pub async fn set_point_schedule(&self, schedule: PointSchedule) -> Result<Header, Error> {
        self.command(Command::Point(PointChange::SetSchedule(schedule))).await
    }

    /// Removes a schedule. The points that it created are kept.
    ///
    /// # Errors
    /// Returns [`Rejection::ObjectNotFound`] for an unknown name. The [common errors](Self#errors)
    /// for writes also apply. If cancelled, it may still take effect.
    pub async fn remove_point_schedule(&self, name: &str) -> Result<Header, Error> {
        self.command(Command::Point(PointChange::RemoveSchedule { name: name.to_owned() })).await
    }

    /// Restores all keys and objects to their values at a rollback point. If a `prefix` is given,
    /// only the keys that begin with it are restored. Keys with a lease, tasks, workers, alerts,
    /// index definitions and fences are left unchanged, and the result says how many there were.
    ///
    /// A rollback creates one new revision, whose events are exactly the
    /// [differences](crate::history::DiffRequest::since_point). Its duration depends on how much
    /// has changed since the point, and [`info`](Self::info) reports its progress. In the meantime,
    /// reads see the state before the rollback, and a write has to wait only if the rollback could
    /// revert it. A large rollback skips some revision numbers.
    ///
    /// # Errors
    /// Returns [`Rejection::ObjectNotFound`] for an unknown point, [`Rejection::Invalid`] for a
    /// prefix that covers only some objects or if it would [bring back a stolen
    /// secret](SecretRollback::Check), [`Rejection::Auth`] without permission to read and write the
    /// range. The [common errors](Self#errors) for writes also apply. If cancelled, it may still
    /// take effect.
    pub async fn rollback(
        &self,
        point: &str,
        prefix: Option<Bytes>,
    ) -> Result<Reply<RollbackResult>, Error> {
        self.rollback_with(point, prefix, SecretRollback::Check).await
    }

    /// Like [`rollback`](Self::rollback), but lets you choose what happens to objects of the kind
    /// `secret`.
    ///
    /// # Errors
    /// The same as for [`rollback`](Self::rollback). If cancelled, it may still take effect.
    pub async fn rollback_with(
        &self,
        point: &str,
        prefix: Option<Bytes>,
        secrets: SecretRollback,
    ) -> Result<Reply<RollbackResult>, Error> {
        let client = self.clone().with_timeout(ROLLBACK_TIMEOUT);
        let point = point.to_owned();
        // The member fills in the author and the time.
        let change = PointChange::Rollback {
            point,
            prefix,
            author: String::new(),
            now: 0,
            secrets,
            kubernetes_prefix: None,
        };
        client.command_for(Command::Point(change)).await
    }

    /// Checks whether [`rollback`](Self::rollback) would be accepted now, without changing
    /// anything.
    ///
    /// # Errors
    /// The same as for [`rollback`](Self::rollback), including a lack of space. Cancel safe.
    pub async fn check_rollback(
        &self,
        point: &str,
        prefix: Option<Bytes>,
        secrets: SecretRollback,
    ) -> Result<Header, Error> {
        let client = self.clone().with_timeout(ROLLBACK_TIMEOUT);
        let check = call::RollbackCheck { point: point.to_owned(), prefix, secrets };
        Ok(client.send(check).await?.header)
    }
}
