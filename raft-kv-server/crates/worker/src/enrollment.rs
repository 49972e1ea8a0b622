//! The requests of a worker that has no trusted certificate. They have a connection of their own,
//! on which the worker verifies the manager before it sends anything.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_grpc::orchestration_messages::to_error;
use raft_kv_grpc::raftkv::enrollment_client::EnrollmentClient;
use raft_kv_grpc::raftkv::{EnrollNodeRequest, IssuedCertificate, ReadmitNodeRequest};
use raft_kv_grpc::worker_client::{ConnectError, connect};
use raft_kv_net::pki::{
    Credentials, ENROLLMENT_NAME, JoinToken, MemberToken, NodeKey, sign_possession_proof,
};
use raft_kv_net::{connect_first, enrollment_tls_config, readmission_tls_config};
use raft_kv_remote::certificate_response::checked_credentials;
use raft_kv_remote::outgoing::JOIN_TIMEOUT;
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{NodeId, Role};
use rand::seq::SliceRandom;
use rustls::ClientConfig;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Timeout of a connection. It is long, because a whole fleet may enroll at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// If an endpoint has not responded after this time, the next one is tried, too.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_secs(1);

/// Reads a join token.
pub fn join_token(text: &str) -> Result<JoinToken, Rejection> {
    match text.parse()? {
        MemberToken::Join(token) => Ok(token),
        MemberToken::Cluster(_) => {
            let why = "it is a cluster token; use one of `raft-kv token create worker`";
            Err(Rejection::invalid("token", why))
        }
    }
}

/// Returns the ID in the certificate of a worker. With any other, each session would be rejected.
pub fn check_role(credentials: &Credentials) -> Result<NodeId, Rejection> {
    let identity = credentials.identity()?;
    if identity.role != Role::Worker {
        let why = format!(
            "it is for the role {}; enroll with a token for the role worker",
            identity.role
        );
        return Err(Rejection::invalid("certificate", why));
    }
    Ok(identity.node)
}

/// Requests the first certificate, from a manager whose root `token` pins.
pub async fn enroll(
    token: &JoinToken,
    endpoints: &[String],
    name: &str,
) -> Result<Credentials, Error> {
    let mut manager = connect_any(endpoints, enrollment_tls_config(token)).await?;

    let key = NodeKey::generate();
    let request = EnrollNodeRequest {
        secret: token.secret.to_text(),
        request: key.request().into(),
        name: name.into(),
    };
    issued_for(&key, manager.enroll(request)).await
}

/// Requests a certificate for `key`, in place of the rejected `old` one.
pub async fn readmit(
    old: &Credentials,
    key: &NodeKey,
    endpoints: &[String],
) -> Result<Credentials, Error> {
    let mut manager = connect_any(endpoints, readmission_tls_config(old)?).await?;

    let request = key.request();
    let readmission = ReadmitNodeRequest {
        proof: sign_possession_proof(&old.key, &request)?.into(),
        old: old.chain.first().cloned().unwrap_or_default().into(),
        request: request.into(),
    };
    issued_for(key, manager.readmit(readmission)).await
}

/// Waits for the response to a `call` that requests a certificate for `key`.
pub async fn issued_for(
    key: &NodeKey,
    call: impl Future<Output = Result<Response<IssuedCertificate>, Status>>,
) -> Result<Credentials, Error> {
    let response = tokio::time::timeout(JOIN_TIMEOUT, call).await;
    let response = response.map_err(|_| Error::Unknown(Unknown::Deadline))?.map_err(error_of)?;
    let IssuedCertificate { chain, roots } = response.into_inner();
    checked_credentials(key, &chain, &roots)
}

/// The error of a failed call.
pub fn error_of(status: Status) -> Error {
    to_error(&status).unwrap_or(Error::Unknown(Unknown::ConnectionLost))
}

async fn connect_any(
    endpoints: &[String],
    tls: Arc<ClientConfig>,
) -> Result<EnrollmentClient<Channel>, Error> {
    // A manager that is cut off must not get every attempt.
    let mut endpoints = endpoints.to_vec();
    endpoints.shuffle(&mut rand::rng());
    let attempt =
        |at: usize| connect(&endpoints[at], tls.clone(), ENROLLMENT_NAME, CONNECT_TIMEOUT);
    let connected = connect_first(endpoints.len(), NEXT_ENDPOINT_DELAY, attempt).await;

    connected.map(EnrollmentClient::new).map_err(|errors| {
        // One stranger must not end a worker whose other managers are only away.
        let rejections = errors.iter().map(|error| error.rejection.clone());
        if let Some(rejection) =
            rejections.collect::<Option<Vec<_>>>().and_then(|mut all| all.pop())
        {
            return rejection.into();
        }
        Error::NotDone(NotDone::Unreachable(format!(
            "no manager could be reached ({}); workers connect to the client port, by default 2379",
            ConnectError::describe(&errors)
        )))
    })
}
