//! What the services for locks and elections have in common: etcd's errors, and the permissions of a
//! caller that waits. [`raft_kv::Election`] keeps the queue.

use bytes::Bytes;
use raft_kv::{Error, KeyRange};
use tokio::sync::watch;
use tonic::{Code, Request, Status};

use crate::api::{CallerIdentity, EtcdApi, status};

/// etcd runs locks and elections through a client of its own, and returns the text of an error
/// without its code. Limits that etcd does not have keep their code, so that clients can wait and retry.
pub(super) fn failed(error: Error) -> Status {
    let status = status::status(error);
    let is_own_limit =
        status.code() == Code::ResourceExhausted && !status.message().starts_with("etcdserver:");
    if is_own_limit { status } else { Status::unknown(status.message()) }
}

/// A caller that waits for a lock or an election, for any length of time. Users, roles and the
/// token can change while it waits.
pub(super) struct AuthorizedWait {
    etcd: EtcdApi,
    identity: CallerIdentity,
    changes: watch::Receiver<u64>,
}

impl AuthorizedWait {
    /// The sender of `request`. Create it before the first permission check.
    pub(super) fn of<T>(etcd: &EtcdApi, request: &Request<T>) -> Self {
        Self {
            etcd: etcd.clone(),
            identity: CallerIdentity::of(request),
            changes: etcd.own_client().auth_changes(),
        }
    }

    /// The result of `work`, unless the caller loses its permission in the meantime: to read the
    /// keys `read`, or to write the key `writes`.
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
        let client = self.etcd.client_for(&self.identity)?.resolve_caller().await.map_err(status::status)?;
        client.may_watch(read).map_err(status::status)?;
        written.map_or(Ok(()), |key| client.may_write(key)).map_err(status::status)
    }
}
