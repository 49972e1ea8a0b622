//! A worker with its own certificate and session. Unlike the client in `raft-kv-grpc`, it sends
//! nothing automatically, and exposes the result of each report.

use std::path::PathBuf;

use raft_kv::certificates::write_credentials;
use raft_kv::orchestration::TaskState;
use raft_kv::{Credentials, Error, NodeId, Role, Unknown};
use raft_kv_grpc::raftkv::session_request::Payload as WorkerMessage;
use raft_kv_grpc::raftkv::session_response::Payload as ManagerMessage;
use raft_kv_grpc::raftkv::worker_service_client::WorkerServiceClient;
use raft_kv_grpc::raftkv::{
    OpenSession, ReportResult, SessionRequest, SessionResponse, WorkerDescription, WorkerHeartbeat,
    WorkerReport,
};
use raft_kv_grpc::worker_messages::status;
use raft_kv_worker::certificate::{Renewal, enroll};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::RecordingClient;
use super::client::TIMEOUT;
use crate::cluster::MemberDirectory;

/// A worker that the test drives message by message.
pub struct Worker {
    /// The ID in its certificate.
    pub id: NodeId,
    directory: MemberDirectory,
    files: PathBuf,
    /// The member that has its session, or gets the next one.
    member: usize,
    session: Option<(UnboundedSender<SessionRequest>, Streaming<SessionResponse>)>,
    /// Renews the certificate, so that no rotation of the CA has to wait.
    _renewal: Renewal,
}

impl Worker {
    /// Enrolls a new worker, or returns `None` if the run ends first.
    pub async fn enroll(client: &mut RecordingClient) -> Option<Self> {
        let directory = client.state().directory.clone();
        let name = format!("worker-{}", client.process());
        let (files, member) = (directory.dir().join(&name), client.home());
        std::fs::create_dir(&files).expect("the directory of the run can be written");
        while !client.is_over() {
            client.think().await;
            let Some(credentials) = certificate(client, &name).await else { continue };
            write_credentials(&files, &credentials)
                .expect("the directory of the run can be written");

            let id = credentials.identity().expect("the cluster issues valid certificates").node;
            let _renewal = Renewal::start(&directory.grpc_addrs(), &files)
                .expect("the cluster issues valid certificates");
            return Some(Self { id, directory, files, member, session: None, _renewal });
        }
        None
    }

    /// Sends a heartbeat and waits for a response.
    pub async fn heartbeat(&mut self) -> Result<(), Error> {
        self.exchange(None, |payload| matches!(payload, ManagerMessage::Beat(_)).then_some(()))
            .await
    }

    /// Reports the state of a task, and returns whether it was accepted.
    pub async fn report(&mut self, id: &str, state: TaskState) -> Result<bool, Error> {
        let statuses = vec![status((id.to_owned(), state.into()).into())];
        let result = |payload| match payload {
            ManagerMessage::Acknowledged(done) => {
                Some(done.results == [i32::from(ReportResult::Stored)])
            }
            _ => None,
        };
        self.exchange(Some(WorkerMessage::Report(WorkerReport { number: 1, statuses })), result)
            .await
    }

    /// Closes the connection without notice, as a crash does.
    pub fn disconnect(&mut self) {
        (self.session, self.member) = (None, (self.member + 1) % self.directory.len());
    }

    /// Sends a heartbeat and `request`, and waits for the message that `response` selects.
    async fn exchange<T>(
        &mut self,
        request: Option<WorkerMessage>,
        response: impl Fn(ManagerMessage) -> Option<T>,
    ) -> Result<T, Error> {
        let attempt = async {
            if self.session.is_none() {
                self.open().await?;
            }
            let (outgoing, incoming) = self.session.as_mut()?;
            for payload in [WorkerMessage::Heartbeat(WorkerHeartbeat {})].into_iter().chain(request)
            {
                outgoing.send(SessionRequest { payload: Some(payload) }).ok()?;
            }
            loop {
                if let Some(found) = incoming.message().await.ok()??.payload.and_then(&response) {
                    return Some(found);
                }
            }
        };
        let found = timeout(TIMEOUT, attempt).await.ok().flatten();
        if found.is_none() {
            self.disconnect();
        }
        found.ok_or(Error::Unknown(Unknown::ConnectionLost))
    }

    async fn open(&mut self) -> Option<()> {
        let mut stub = WorkerServiceClient::new(
            self.directory.channel_as(&self.files, self.member).await.ok()?,
        );
        let (outgoing, receiver) = unbounded_channel();
        let description = WorkerDescription::default();
        // It starts no tasks, so it has none to name after a recovery.
        let claims = Some(Default::default());
        let open = OpenSession { description: Some(description), claims, ..Default::default() };
        outgoing.send(SessionRequest { payload: Some(WorkerMessage::Open(open)) }).ok()?;
        let incoming =
            stub.session(UnboundedReceiverStream::new(receiver)).await.ok()?.into_inner();
        self.session = Some((outgoing, incoming));
        Some(())
    }
}

async fn certificate(client: &mut RecordingClient, name: &str) -> Option<Credentials> {
    let token = client.connection().await?.join_token(Role::Worker).await.ok()?;
    let directory = client.state().directory.clone();
    enroll(&token, &directory.grpc_addrs(), name).await.ok()
}
