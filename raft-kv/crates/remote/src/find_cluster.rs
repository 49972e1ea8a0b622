//! Connects to the cluster that knows a cluster token.
//!
//! A cluster token does not pin a root, so the server at an endpoint could be anyone. The server is
//! trusted only once it has proven, on the same connection, that it knows the token; see
//! `crypto/token_proof.rs`. Nothing secret is sent before that.
//!
//! The proofs are bound to the TLS session (channel binding, RFC 5056), so a man in the middle
//! cannot relay them.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Request, Response, WaitingMember};
use raft_kv_net::MemberConnection;
use raft_kv_net::limits::{DEFAULT_REQUEST_TIMEOUT, NEXT_ENDPOINT_DELAY};
use raft_kv_pki::endpoints::connect_first;
use raft_kv_pki::ext::ClusterTokenExt;
use raft_kv_pki::{JoinSecret, MemberToken, Prover, TlsSessionId, TokenClaim};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::one_line;

use crate::outgoing::{decode_response, unexpected};

/// Timeout for one server. A member that does not know the token first waits until its state is up
/// to date.
const TIMEOUT: Duration = DEFAULT_REQUEST_TIMEOUT.saturating_add(Duration::from_secs(5));

/// The response of a server that has proven that it knows the secret.
#[derive(Debug)]
pub enum FoundServer {
    /// The server is a member of the token's cluster. Requests can be sent on this connection.
    Member(MemberConnection),
    /// The server is converting the data of another store. Only the converter can decode this
    /// description of its directory.
    Converting(Bytes),
    /// The server is also waiting for the cluster to be formed.
    Waiting {
        /// Whether it has the same list of endpoints.
        same_endpoints: bool,
    },
}

/// The announcement of a new member; see [`WaitingMember`].
pub struct Announcement<'a> {
    /// The addresses of all members.
    pub endpoints: &'a [String],
    /// Its own position among them.
    pub position: usize,
    /// Whether it may create the cluster.
    pub can_create: bool,
    /// See [`WaitingMember::is_searching`].
    pub is_searching: bool,
}

impl Announcement<'_> {
    fn prove(self, secret: &dyn Prover, session: &TlsSessionId) -> WaitingMember {
        WaitingMember {
            endpoints: secret.prove(TokenClaim::Endpoints(self.endpoints), session),
            position: self.position as u64,
            can_create: self.can_create,
            is_searching: self.is_searching,
        }
    }
}

/// Asks the server at `endpoint` whether its cluster knows `secret`. A member that has no data yet
/// introduces itself with `new_member`.
///
/// # Errors
/// [`Rejection::InvalidJoinToken`] if the server's cluster does not know the secret,
/// [`NotDone::Unreachable`] if there is no response that can be trusted, or the server waits with
/// another secret.
pub async fn find_cluster(
    secret: &dyn Prover,
    endpoint: &str,
    new_member: Option<Announcement<'_>>,
) -> Result<FoundServer, Error> {
    let connection = MemberConnection::unverified(endpoint).await?;
    let exchange = async {
        let session = connection.session_id();
        let proof = secret.prove(TokenClaim::Node, &session);
        let new_member = new_member.map(|announcement| announcement.prove(secret, &session));
        let request = Request::FindCluster { proof, new_member };
        let (_, response) = decode_response(connection.call(request.to_bytes()).await?)?;

        let (proof, found) = match response {
            Response::FoundCluster { proof } => (proof, FoundServer::Member(connection)),
            Response::Converting { proof, directory } => {
                (proof, FoundServer::Converting(directory))
            }
            Response::NoCluster { proof, same_endpoints } => {
                (proof, FoundServer::Waiting { same_endpoints })
            }
            other => return Err(unexpected(&other)),
        };

        match secret.verify_member(endpoint, &session, &proof) {
            Ok(()) => Ok(found),
            Err(why) => Err(Error::NotDone(NotDone::Unreachable(why))),
        }
    };

    let no_response = |_| Err(Error::NotDone(NotDone::Unreachable("there is no response".into())));
    tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(no_response).map_err(untrusted)
}

/// Sanitizes an error from a server that is not trusted yet. Such a server may only claim that it
/// does not know the token, and its text must not be able to forge a log line.
fn untrusted(error: Error) -> Error {
    let text = error.to_string();
    let is_expected =
        matches!(error, Error::NotDone(_) | Error::Rejected(Rejection::InvalidJoinToken { .. }));
    if is_expected && !text.contains(char::is_control) {
        return error;
    }
    Error::NotDone(NotDone::Unreachable(one_line(&text)))
}

/// Connects to a member at one of `endpoints` that belongs to the cluster of `token`. The secret of
/// the token can be sent on this connection.
pub async fn connect_with_token(
    token: &MemberToken,
    endpoints: &[String],
) -> Result<MemberConnection, Error> {
    match token {
        MemberToken::Join(token) => MemberConnection::join(endpoints, token).await,
        MemberToken::Cluster(token) => connect(&token.secret(), endpoints).await,
    }
}

/// Connects to the first of `endpoints` whose cluster knows `secret`.
async fn connect(secret: &JoinSecret, endpoints: &[String]) -> Result<MemberConnection, Error> {
    let connect = |at: usize| async move {
        let endpoint = &endpoints[at];
        let unreachable =
            |why: String| Err(Error::NotDone(NotDone::Unreachable(format!("{endpoint}: {why}"))));
        match find_cluster(secret, endpoint, None).await {
            Ok(FoundServer::Member(connection)) => Ok(connection),
            Ok(_) => unreachable("this member has no data yet".into()),
            Err(Error::NotDone(why)) => unreachable(why.to_string()),
            Err(error) => Err(error),
        }
    };

    connect_first(endpoints.len(), NEXT_ENDPOINT_DELAY, connect).await.map_err(|errors| {
        let rejected = errors.iter().find(|error| matches!(error, Error::Rejected(_)));
        let none =
            || Rejection::invalid("endpoints", "none is given; give at least one host:port").into();
        rejected.or(errors.first()).cloned().unwrap_or_else(none)
    })
}

#[cfg(test)]
mod tests {
    use raft_kv_pki::ClusterToken;
    use raft_kv_pki::ext::ClusterTokenExt;

    use super::*;
    use crate::fake_server::{Server, serve};

    /// Whether a node trusts a member that it reaches directly, or through a man in the middle.
    fn ask(through_middle: bool) -> Result<(), Error> {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(
            async {
                let secret = ClusterToken::generate().secret();
                let member = serve(Server::Member(secret.clone()));
                let server = if through_middle { serve(Server::Middle(member)) } else { member };
                find_cluster(&secret, &server, None).await.map(drop)
            },
        )
    }

    #[test]
    fn only_a_server_that_knows_the_token_is_trusted() {
        ask(false).unwrap();
        let deceived = ask(true).unwrap_err().to_string();
        assert!(deceived.contains("not trusted"), "{deceived}");
    }
}
