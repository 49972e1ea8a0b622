//! The changes that the command line and the console make to tasks and state.
//!
//! No client may write the reserved keys, so a client cannot run an [`Orchestrator`] for these
//! changes. It sends them to a member, which checks the permission and then enforces the rules.

use raft_kv_formats::messages::{OperatorChange, call};
use raft_kv_orchestration::{Change, Changed, Orchestrator, Worker};
use raft_kv_types::error::Error;

use super::SystemClock;
use crate::client::{Client, LocalMember};

/// Asks the member that `client` is connected to over QUIC to make a change. Returns the object or
/// the task afterwards, if the change concerns one.
///
/// # Errors
/// Returns [`Rejection::Auth`](crate::Rejection::Auth) if the caller may not orchestrate, and
/// otherwise the errors of the corresponding method of [`Orchestrator`].
pub async fn orchestrate(
    client: &Client,
    change: OperatorChange,
) -> Result<Option<Changed>, Error> {
    Ok(client.send(call::Orchestrate(change)).await?.body.map(|changed| *changed))
}

/// Makes a change for the caller that `local` acts for.
pub(crate) async fn serve(
    local: &LocalMember,
    change: OperatorChange,
) -> Result<Option<Changed>, Error> {
    local.may_orchestrate().await?;
    let orchestrator = Orchestrator::new(local.unrestricted(), SystemClock);

    let change = match change {
        OperatorChange::CreateObject(object) => Change::Create(*object),
        OperatorChange::UpdateObject(object) => Change::Update(*object),
        OperatorChange::DeleteObject { key, version } => Change::Delete(key, version),
        OperatorChange::AssignTask { id, worker } => Change::Assign { id, node: worker },
        OperatorChange::SetDesired { id, desired } => Change::SetDesired { id, desired },
        OperatorChange::DeleteTask(id) => Change::DeleteTask(id),

        OperatorChange::UpdateWorker { id, version, availability, labels } => {
            let mut worker = Worker::new(id, "");
            (worker.version, worker.availability, worker.labels) = (version, availability, labels);
            return orchestrator.update_worker(worker).await.map(|_| None);
        }
        OperatorChange::DeclareWorkerDown(id) => {
            return orchestrator.declare_worker_down(id).await.map(|_| None);
        }
        OperatorChange::DeleteWorker(id) => {
            return orchestrator.delete_worker(id).await.map(|()| None);
        }
        OperatorChange::EndAlert { kind, subject } => {
            return orchestrator.alerts().end(kind, &subject).await.map(|()| None);
        }
    };

    let (_, mut changed) = orchestrator.batch(vec![change]).await?;
    Ok(changed.pop())
}
