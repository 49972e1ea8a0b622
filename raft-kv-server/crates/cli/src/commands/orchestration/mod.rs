//! The commands for the data of an orchestrator: `state`, `task`, `worker` and `alert`.
//!
//! Reads go directly to the store, with the caller's own permissions. Changes go through a member's
//! gRPC services, which enforce the rules for tasks and objects.

mod alert;
mod names;
mod state;
mod task;
mod worker;

use std::collections::BTreeMap;
use std::error::Error as _;

use raft_kv::Client;
use raft_kv::orchestration::{Orchestrator, SystemClock};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;

use crate::args::ConnectArgs;
use crate::connect::{TimedChannel, connect, grpc_channel};
use crate::failure::{Failure, Kind};

pub use alert::{alert, name_subjects};
pub use state::{rolled_back, state, update_object};
pub use task::task;
pub use worker::worker;

type ClusterOrchestrator = Orchestrator<Client, SystemClock>;

/// The connection of one command.
struct Cluster<'a> {
    connection: &'a ConnectArgs,
    client: Client,
    orchestrator: ClusterOrchestrator,
}

impl<'a> Cluster<'a> {
    async fn connect(connection: &'a ConnectArgs) -> Result<Self, Failure> {
        let client = connect(connection).await?;
        let orchestrator = Orchestrator::new(client.clone(), SystemClock);
        Ok(Self { connection, client, orchestrator })
    }

    /// Connects to the gRPC service that changes objects.
    async fn state_service(&self) -> Result<StateServiceClient<TimedChannel>, Failure> {
        Ok(StateServiceClient::new(grpc_channel(self.connection, &self.client).await?))
    }

    /// Connects to the gRPC service that changes tasks and workers.
    async fn tasks_service(&self) -> Result<TaskServiceClient<TimedChannel>, Failure> {
        Ok(TaskServiceClient::new(grpc_channel(self.connection, &self.client).await?))
    }
}

/// Converts the error of a service to the message and exit code that other commands use for it.
fn service_error(status: tonic::Status) -> Failure {
    use tonic::Code;
    if let Some(error) = messages::to_error(&status) {
        return error.into();
    }

    // The call was ended by the connection, or by one of the listener's limits.
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    let (kind, word) = match status.code() {
        _ if causes.any(|cause| cause.is::<tonic::ConnectError>()) => (Kind::NotDone, "not done"),
        Code::ResourceExhausted if status.source().is_none() => (Kind::NotDone, "not done"),
        Code::Unavailable
        | Code::ResourceExhausted
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Internal => (Kind::Unknown, "outcome unknown"),
        _ => (Kind::Rejected, "rejected"),
    };

    Failure::new(kind, format!("{word}: {}", status.message()))
}

fn labels_json(labels: &[(String, String)]) -> BTreeMap<&str, &str> {
    labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use raft_kv::quota::AlarmKind;
    use raft_kv::serving::NotDoneExt;
    use raft_kv::{Error, NotDone, Rejection, Unknown};
    use raft_kv_server::orchestrator::status;

    use super::*;

    #[test]
    fn a_broken_connection_leaves_the_outcome_unknown() {
        let error = tonic::Status::from_error(Box::new(tonic::ConnectError("refused".into())));
        assert_eq!(service_error(error).kind, Kind::NotDone);
        assert_eq!(service_error(tonic::Status::unavailable("http2 error")).kind, Kind::Unknown);
    }

    #[test]
    fn service_errors_have_the_exit_codes_of_other_requests() {
        for error in [
            Error::NotDone(NotDone::NoLeader),
            Error::NotDone(NotDone::Busy),
            Error::NotDone(NotDone::limit_reached("requests")),
            Error::Unknown(Unknown::Deadline),
            Error::Unknown(Unknown::LeaderChanged),
            Error::Unknown(Unknown::ShuttingDown),
            Rejection::AlarmActive { kind: AlarmKind::NoSpace }.into(),
            Rejection::ObjectNotFound { what: "task".into() }.into(),
        ] {
            let expect = Failure::from(error.clone());
            assert_eq!(service_error(status(error.clone())), expect, "{error}");
        }
    }
}
