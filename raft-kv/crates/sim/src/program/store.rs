//! The store that a member offers to the program in its process.

use std::time::Duration;

use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_orchestration::{KeyValueStore, WatchStream};
use raft_kv_store::{Command, CommandResponse, Origin};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::lease_seconds;
use raft_kv_types::{
    Header, IdempotencyKey, LeaseId, RangeRequest, RangeResponse, Txn, TxnResponse, WatchBatch,
    WatchRequest,
};
use rand::Rng;
use tokio::sync::{mpsc, oneshot};

use super::executor::ProcessId;
use super::mailbox::{Mailbox, ProgramRequest, ReplySender};
use crate::WatchKey;

/// A program's store; see [`ProgramEnv::store`](super::ProgramEnv::store). Its requests have the
/// same timeout as a client's.
#[derive(Clone)]
pub struct MemberStore {
    pub(super) mailbox: Mailbox,
    pub(super) process: ProcessId,
}

impl MemberStore {
    /// Sends a request and waits for its reply, which never comes if the process has exited.
    async fn call<T>(
        &self,
        request: impl FnOnce(ReplySender<T>) -> ProgramRequest,
    ) -> Result<T, Error> {
        let (reply, answered) = oneshot::channel();
        self.mailbox.request(request(reply));
        answered
            .await
            .unwrap_or_else(|_| Err(Error::Stopped("no member runs on this machine".into())))
    }

    async fn ask(&self, what: NodeRequest) -> Result<(Header, NodeResponse), Error> {
        self.call(|reply| ProgramRequest::Ask(self.process, what, reply)).await
    }

    async fn change(
        &self,
        command: impl Into<NodeRequest>,
    ) -> Result<(Header, CommandResponse), Error> {
        match self.ask(command.into()).await? {
            (header, NodeResponse::Applied { answer: reply, .. }) => Ok((header, reply)),
            (_, response) => unreachable!("a command was answered by {response:?}"),
        }
    }

    async fn commit(&self, request: Txn, origin: Origin) -> Result<(Header, TxnResponse), Error> {
        match self.change(NodeRequest::Command { command: Command::Txn(request), origin }).await? {
            (header, CommandResponse::Txn(response)) => Ok((header, response)),
            (_, reply) => unreachable!("a transaction was answered by {reply:?}"),
        }
    }

    /// Grants a lease, as any client can.
    ///
    /// # Errors
    /// The same as for a client's request.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, Error> {
        self.grant(|id| Command::LeaseGrant { id, ttl: lease_seconds(ttl) }).await
    }

    /// Revokes a lease, and deletes its keys.
    ///
    /// # Errors
    /// The same as for a client's request.
    pub async fn revoke_lease(&self, id: LeaseId) -> Result<(), Error> {
        self.change(Command::LeaseRevoke { id }).await.map(drop)
    }

    async fn grant(&self, command: impl FnOnce(LeaseId) -> Command) -> Result<LeaseId, Error> {
        let id = self.mailbox.chance(|random| (random.next_u64() >> 1) as LeaseId | 1);
        match self.change(command(id)).await? {
            (_, CommandResponse::Lease { id, .. }) => Ok(id),
            (_, response) => unreachable!("a grant was answered by {response:?}"),
        }
    }
}

impl KeyValueStore for MemberStore {
    type Watch = MemberEvents;

    async fn range(&self, request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        self.call(|reply| ProgramRequest::Range(self.process, request, reply)).await
    }

    async fn txn(&self, request: Txn) -> Result<(Header, TxnResponse), Error> {
        self.commit(request, Origin::default()).await
    }

    async fn txn_once(
        &self,
        key: IdempotencyKey,
        request: Txn,
    ) -> Result<(Header, TxnResponse), Error> {
        self.commit(request, Origin { idempotency_key: Some(key), ..Origin::default() }).await
    }

    async fn watch(&self, request: WatchRequest) -> Result<MemberEvents, Error> {
        let (sender, batches) = mpsc::unbounded_channel();
        let key =
            self.call(|reply| ProgramRequest::Watch(self.process, request, sender, reply)).await?;
        Ok(MemberEvents { mailbox: self.mailbox.clone(), key, batches })
    }

    async fn grant_session_lease(&self, ttl: Duration) -> Result<LeaseId, Error> {
        self.grant(|id| Command::SessionLeaseGrant { id, ttl: lease_seconds(ttl) }).await
    }

    async fn keep_lease_alive(&self, id: LeaseId) -> Result<(), Error> {
        match self.ask(NodeRequest::Lease { id, renew: true }).await? {
            (_, NodeResponse::Lease(status)) if status.remaining.is_none() => {
                Err(Rejection::LeaseNotFound { id }.into())
            }
            _ => Ok(()),
        }
    }

    /// The simulator has no encryption keys, so this only inverts the bits.
    async fn seal_secret(&self, _: &str, plain: bytes::Bytes) -> Result<bytes::Bytes, Error> {
        Ok(plain.iter().map(|byte| !byte).collect())
    }

    async fn open_secret(
        &self,
        id: &str,
        sealed: bytes::Bytes,
    ) -> Result<Result<bytes::Bytes, raft_kv_types::Unreadable>, Error> {
        self.seal_secret(id, sealed).await.map(Ok)
    }
}

/// Receives changes of keys that a program watches.
pub struct MemberEvents {
    mailbox: Mailbox,
    key: WatchKey,
    batches: mpsc::UnboundedReceiver<WatchBatch>,
}

impl WatchStream for MemberEvents {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        Ok(self.batches.recv().await)
    }
}

impl Drop for MemberEvents {
    fn drop(&mut self) {
        self.mailbox.request(ProgramRequest::Unwatch(self.key));
    }
}
