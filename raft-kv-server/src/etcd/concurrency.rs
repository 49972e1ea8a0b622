//! What the services for locks and elections have in common: etcd's errors, and what ends the wait
//! of a caller. [`raft_kv::locks::Election`] keeps the queue.

use bytes::Bytes;
use raft_kv::locks::Candidate;
use raft_kv::{Error, Header, KeyRange, Rejection};
use tokio::sync::watch;
use tonic::{Code, Request, Status};

use crate::api::departure::Departure;
use crate::api::{CallerIdentity, EtcdApi, Sender, status};

/// etcd runs locks and elections through a client of its own, and returns the text of an error
/// without its code. Limits that etcd does not have keep their code, so that clients can wait and
/// retry.
pub(super) fn failed(error: Error) -> Status {
    let is_limit_of_etcd = matches!(
        error,
        Error::Rejected(
            Rejection::QuotaExceeded { .. }
                | Rejection::NoDiskRoom { .. }
                | Rejection::AlarmActive { .. }
        )
    );
    let status = status::status(error);
    let is_own_limit = status.code() == Code::ResourceExhausted && !is_limit_of_etcd;
    if is_own_limit { status } else { Status::unknown(status.message()) }
}

/// A caller that waits for a lock or an election, for any length of time. Users, roles and the
/// token can change while it waits.
pub(super) struct AuthorizedWait {
    etcd: EtcdApi,
    identity: CallerIdentity,
    changes: watch::Receiver<u64>,
    needs_leader: bool,
}

impl AuthorizedWait {
    /// The sender of `request`. Create it before the first permission check.
    pub(super) fn of<T>(etcd: &EtcdApi, request: &Request<T>) -> Self {
        Self {
            etcd: etcd.clone(),
            identity: etcd.identify(request),
            changes: etcd.own_client().auth_changes(),
            needs_leader: Sender::of(request).needs_leader(),
        }
    }

    /// Completes when the caller should continue at another member.
    pub(super) fn departure(&self) -> Departure {
        self.etcd.departure_if(self.needs_leader)
    }

    /// Waits until `candidate` is first in `queue`. Returns it with the header of that moment, or
    /// `None` if its lease has ended.
    pub(super) async fn until_first(
        self,
        queue: &KeyRange,
        candidate: Candidate,
    ) -> Result<Option<(Candidate, Header)>, Status> {
        let departure = self.departure();
        tokio::select! {
            first = self.run(queue, Some(&candidate.key.key), candidate.wait_until_first()) => {
                Ok(first?.map(|header| (candidate, header)))
            }
            status = departure => {
                // The client continues on another member with the same key. A delete sent from here
                // could arrive when the client already holds the lock.
                candidate.keep();
                Err(status)
            }
        }
    }

    /// Returns the result of `work`, unless the caller in the meantime loses its permission to read
    /// the keys in `read` or to write the key `writes`.
    pub(super) async fn run<W>(
        mut self,
        read: &KeyRange,
        writes: Option<&Bytes>,
        work: impl Future<Output = Result<W, Error>>,
    ) -> Result<W, Status> {
        let written = writes.cloned().map(KeyRange::key);
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.changes.changed() => self.check(read, written.as_ref()).await?,
                done = &mut work => {
                    // `work` may have failed because of the same change. It would report that with
                    // etcd's text, but without its code.
                    if done.is_err() {
                        self.check(read, written.as_ref()).await?;
                    }
                    return done.map_err(failed);
                }
            }
        }
    }

    async fn check(&self, read: &KeyRange, written: Option<&KeyRange>) -> Result<(), Status> {
        // A change of users can also give the caller an identity, or take it away.
        let client =
            self.etcd.client_for(&self.identity)?.resolve_caller().await.map_err(status::status)?;
        client.may_watch(read).map_err(status::status)?;
        written.map_or(Ok(()), |key| client.may_write(key)).map_err(status::status)
    }
}
