//! Servers that respond to [`find_cluster`](crate::find_cluster::find_cluster), for tests.

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_net::{AcceptedConnection, Endpoint, LiveTrust, MemberConnection};
use raft_kv_pki::{JoinSecret, TokenClaim};
use raft_kv_types::Header;
use raft_kv_types::codec::Wire;

/// The behavior of a fake server.
pub enum Server {
    /// It proves to every client that it knows this secret, without checking the client's proof.
    Member(JoinSecret),
    /// It waits for the cluster of this secret.
    Waiting(JoinSecret),
    /// A man in the middle, which forwards all messages to this member and back.
    Middle(String),
}

/// Starts a server and returns its address.
pub fn serve(server: Server) -> String {
    let trust = LiveTrust::untrusted().unwrap();
    let endpoint = Endpoint::bind("127.0.0.1:0".parse().unwrap(), trust).unwrap();
    let addr = endpoint.local_addr().to_string();
    #[expect(clippy::disallowed_methods, reason = "only tests use this server")]
    tokio::spawn(async move {
        while let Some(AcceptedConnection::Join(connection)) = endpoint.accept().await {
            while let Some(mut stream) = connection.next_stream().await {
                let request = stream.recv().await.unwrap().unwrap();
                let response = match &server {
                    Server::Member(secret) => {
                        let proof = secret.prove(TokenClaim::Member, &connection.session_id());
                        let response = Response::FoundCluster { proof };
                        ServiceResult::Ok((Header::default(), response)).to_bytes()
                    }
                    Server::Waiting(secret) => {
                        let proof = secret.prove(TokenClaim::Member, &connection.session_id());
                        let response = Response::NoCluster { proof, same_endpoints: true };
                        ServiceResult::Ok((Header::default(), response)).to_bytes()
                    }
                    Server::Middle(member) => {
                        let connection = MemberConnection::unverified(member).await.unwrap();
                        connection.call(request).await.unwrap()
                    }
                };
                stream.send(response).await.unwrap();
                stream.finish();
                stream.stopped().await;
            }
        }
    });
    addr
}
