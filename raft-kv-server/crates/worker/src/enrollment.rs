//! The requests that a worker sends while it has no trusted certificate. They use a separate
//! connection, on which the worker verifies the manager before sending anything.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_grpc::orchestration_messages::to_error;
use raft_kv_grpc::raftkv::enrollment_service_client::EnrollmentServiceClient;
use raft_kv_grpc::raftkv::{EnrollNodeRequest, IssuedCertificate, ReadmitNodeRequest};
use raft_kv_grpc::worker_client::{ConnectError, connect, connect_with_pings};
use raft_kv_pki::certificate_response::checked_credentials;
use raft_kv_pki::endpoints::{connect_first, host_port};
use raft_kv_pki::limits::JOIN_TIMEOUT;
use raft_kv_pki::tls::{enrollment_tls_config, readmission_tls_config};
use raft_kv_pki::{
    Credentials, ENROLLMENT_NAME, JoinToken, MemberToken, NodeKey, TLS_NAME, sign_possession_proof,
};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{NodeId, Role};
use rand::seq::SliceRandom;
use rustls::ClientConfig;
use tonic::Status;
use tonic::transport::Channel;

/// The timeout for connecting. It is long, because a whole fleet may enroll at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// If an endpoint has not responded after this time, the next endpoint is tried in parallel.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_secs(1);

/// Converts the addresses of managers to `HOST:PORT`. There must be at least one.
pub fn manager_addrs(given: &[String]) -> Result<Vec<String>, Rejection> {
    if given.is_empty() {
        let why =
            "there is none; give a manager's client address, for example with `Config::manager`";
        return Err(Rejection::invalid("managers", why));
    }
    given.iter().map(|addr| host_port(addr)).collect()
}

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

/// Returns the ID in a worker's certificate. Certificates for other roles are rejected here,
/// because the managers would reject every session.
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

/// Requests a worker's first certificate from a manager whose root is pinned by `token`.
pub async fn enroll(
    token: &JoinToken,
    endpoints: &[String],
    name: &str,
) -> Result<Credentials, Error> {
    let key = NodeKey::generate();
    let request = EnrollNodeRequest {
        secret: token.secret.to_text(),
        request: key.request().into(),
        name: name.into(),
    };

    let tls = enrollment_tls_config(token);
    let call = |channel| {
        let request = request.clone();
        async {
            let response = EnrollmentServiceClient::new(channel).enroll_node(request).await?;
            Ok(response.into_inner().certificate)
        }
    };
    request_certificate(endpoints, tls, &key, call).await
}

/// Requests a certificate for `key`, in place of the rejected `old` one. The manager is verified
/// with the root that `token` pins, or with the worker's own roots if there is no token.
pub async fn readmit(
    old: &Credentials,
    key: &NodeKey,
    token: Option<&JoinToken>,
    endpoints: &[String],
) -> Result<Credentials, Error> {
    let (tls, secret) = match token {
        Some(token) => (enrollment_tls_config(token), token.secret.to_text()),
        None => (readmission_tls_config(old)?, String::new()),
    };

    let request = key.request();
    let readmission = ReadmitNodeRequest {
        proof: sign_possession_proof(&old.key, &request)?.into(),
        old: old.chain.first().cloned().unwrap_or_default().into(),
        request: request.into(),
        secret,
    };
    let call = |channel| {
        let readmission = readmission.clone();
        async {
            let response = EnrollmentServiceClient::new(channel).readmit_node(readmission).await?;
            Ok(response.into_inner().certificate)
        }
    };
    request_certificate(endpoints, tls, key, call).await
}

/// Sends a `call` that requests a certificate for `key` to the first manager that can serve it.
async fn request_certificate<F>(
    endpoints: &[String],
    tls: Arc<ClientConfig>,
    key: &NodeKey,
    call: impl Fn(Channel) -> F,
) -> Result<Credentials, Error>
where
    F: Future<Output = Result<Option<IssuedCertificate>, Status>>,
{
    // Move on only after these errors. After any other, the manager may have consumed a use of the
    // token.
    let may_move_on = |error: &Error| {
        matches!(error, Error::NotDone(NotDone::NoState | NotDone::NoLeader | NotDone::Deadline))
    };

    let call = |channel| issued_for(key, call(channel));
    call_any(endpoints, &tls, Service::Enrollment, call, may_move_on).await
}

/// The gRPC service that a connection is opened for.
#[derive(Clone, Copy)]
pub enum Service {
    Enrollment,
    Certificates,
}

/// Sends `call` to one manager after another, for as long as `may_move_on` accepts the error. This
/// is needed because a manager that responds may still be joining, or may be partitioned from the
/// others.
pub async fn call_any<T, F: Future<Output = Result<T, Error>>>(
    endpoints: &[String],
    tls: &Arc<ClientConfig>,
    service: Service,
    call: impl Fn(Channel) -> F,
    may_move_on: fn(&Error) -> bool,
) -> Result<T, Error> {
    let mut remaining = endpoints.to_vec();
    let (mut asked, mut channel) = connect_any(&remaining, tls, service).await?;
    loop {
        let error = match call(channel).await {
            Err(error) if may_move_on(&error) => error,
            result => return result,
        };

        // If no other manager can be reached, the last response is the best explanation.
        remaining.retain(|endpoint| *endpoint != asked);
        (asked, channel) = connect_any(&remaining, tls, service).await.map_err(|_| error)?;
    }
}

/// Waits for the response to a `call` that requests a certificate for `key`.
pub async fn issued_for(
    key: &NodeKey,
    call: impl Future<Output = Result<Option<IssuedCertificate>, Status>>,
) -> Result<Credentials, Error> {
    let response = tokio::time::timeout(JOIN_TIMEOUT, call).await;
    let response = response.map_err(|_| Error::Unknown(Unknown::Deadline))?.map_err(error_of)?;
    let IssuedCertificate { chain, roots } =
        response.ok_or(Error::Unknown(Unknown::UnreadableResponse))?;
    checked_credentials(key, &chain, &roots)
}

/// The error of a failed call.
pub fn error_of(status: Status) -> Error {
    to_error(&status).unwrap_or(Error::Unknown(Unknown::ConnectionLost))
}

/// Connects to one of `endpoints`. Returns the endpoint that responded, and the connection to it.
pub async fn connect_any(
    endpoints: &[String],
    tls: &Arc<ClientConfig>,
    service: Service,
) -> Result<(String, Channel), Error> {
    // Shuffle the endpoints, so that a partitioned manager does not receive every attempt.
    let mut endpoints = endpoints.to_vec();
    endpoints.shuffle(&mut rand::rng());

    let attempt = |at: usize| {
        let endpoint = endpoints[at].clone();
        async move {
            let channel = match service {
                Service::Enrollment => {
                    connect(&endpoint, tls.clone(), ENROLLMENT_NAME, CONNECT_TIMEOUT).await?
                }
                // A watch has no timeout, so only pings can detect a manager that hangs.
                Service::Certificates => {
                    connect_with_pings(&endpoint, tls.clone(), TLS_NAME, CONNECT_TIMEOUT).await?
                }
            };
            Ok((endpoint, channel))
        }
    };
    let connected = connect_first(endpoints.len(), NEXT_ENDPOINT_DELAY, attempt).await;

    connected.map_err(|errors: Vec<ConnectError>| {
        // Report a rejection only if every endpoint rejected us. A single impostor must not stop a
        // worker whose other managers are merely unreachable.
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
