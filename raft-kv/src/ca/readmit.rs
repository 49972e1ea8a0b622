//! Uses a token to request a new certificate for this member, under its existing ID.

use std::time::{Duration, SystemTime};

use raft_kv_net::MemberConnection;
use raft_kv_pki::{ConnectionPurpose, Credentials, MemberToken, NodeKey};
use raft_kv_remote::enroll::request_readmission;
use raft_kv_remote::find_cluster::{FoundServer, connect_with_token, find_cluster};
use raft_kv_types::SecretString;
use raft_kv_types::error::Error;

use crate::member::config::Readmission;

/// How long to wait for another member to accept or reject a certificate.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Where a member finds its token, and the members to present it to.
pub(crate) struct ReadmissionSettings {
    pub(crate) readmission: Readmission,
    pub(crate) endpoints: Vec<String>,
}

impl ReadmissionSettings {
    /// Returns the member's current token, if it has one.
    pub(crate) fn token(&self) -> Option<ReadmissionToken> {
        let text = self.readmission.token()?;
        Some(ReadmissionToken { text, endpoints: self.endpoints.clone() })
    }
}

/// A member's token. If the other members do not accept the member's certificate, it uses the token
/// to obtain a new certificate, and keeps its ID and data.
#[derive(PartialEq, Eq)]
pub(crate) struct ReadmissionToken {
    pub(crate) text: SecretString,
    /// The addresses of other members.
    pub(crate) endpoints: Vec<String>,
}

impl ReadmissionToken {
    /// Whether this member needs a new certificate, because its current certificate is outside its
    /// validity period or is rejected by the other members.
    ///
    /// A new certificate would not help if this member has been removed. Rejections by new members
    /// that are still waiting for a cluster do not count either, because those members have no
    /// trusted certificate.
    pub(crate) async fn is_needed(&self, credentials: &Credentials) -> bool {
        if credentials.check_date(SystemTime::now(), "").is_err() {
            return true;
        }

        let connecting =
            MemberConnection::connect(&self.endpoints, credentials, ConnectionPurpose::Client);
        match tokio::time::timeout(CHECK_TIMEOUT, connecting).await {
            Ok(Err(Error::Rejected(why))) if why.needs_new_credentials() => {}
            _ => return false,
        }

        // If the token is malformed, the subsequent request reports that error.
        let Ok(token) = self.text.0.parse::<MemberToken>() else { return true };
        !matches!(connect_with_token(&token, &self.endpoints).await, Err(Error::NotDone(_)))
    }

    /// Whether the other members appear to have lost their data: at least one of them is waiting
    /// for a new cluster, and none belongs to a cluster. This is always false for a join token,
    /// which cannot form a cluster.
    pub(crate) async fn finds_no_cluster(&self) -> bool {
        let Ok(MemberToken::Cluster(token)) = self.text.0.parse::<MemberToken>() else {
            return false;
        };

        let secret = token.secret();
        let mut is_waiting = false;
        for endpoint in &self.endpoints {
            match find_cluster(&secret, endpoint, None).await {
                Ok(FoundServer::Waiting { .. }) => is_waiting = true,
                Ok(_) | Err(Error::Rejected(_)) => return false,
                Err(_) => {}
            }
        }
        is_waiting
    }

    /// Requests a certificate for `key`.
    pub(crate) async fn request(
        &self,
        old: &Credentials,
        key: &NodeKey,
    ) -> Result<Credentials, Error> {
        let new = request_readmission(old, key, &self.text.0, &self.endpoints).await?;
        new.check_date(SystemTime::now(), "set the right time on all members")?;
        Ok(new)
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_net::LiveTrust;
    use raft_kv_pki::ClusterToken;
    use raft_kv_remote::fake_server::{Server, serve};

    use super::*;

    #[tokio::test]
    async fn only_a_member_with_the_token_can_say_that_the_cluster_is_lost() {
        let token = ClusterToken::generate();
        for (secret, is_lost) in
            [(token.secret(), true), (ClusterToken::generate().secret(), false)]
        {
            let endpoints = vec![serve(Server::Waiting(secret))];
            let token = ReadmissionToken { text: token.to_string().into(), endpoints };
            assert_eq!(token.finds_no_cluster().await, is_lost);
        }
    }

    /// Regression test: a member with data could not start while the others waited for a cluster.
    #[tokio::test]
    async fn waiting_members_do_not_reject_a_certificate() {
        let token = ClusterToken::generate();
        let credentials = LiveTrust::untrusted().unwrap().credentials();
        for (server, is_needed) in
            [(Server::Waiting(token.secret()), false), (Server::Member(token.secret()), true)]
        {
            let endpoints = vec![serve(server)];
            let token = ReadmissionToken { text: token.to_string().into(), endpoints };
            assert_eq!(token.is_needed(&credentials).await, is_needed);
        }
    }
}
