//! Lets a member return with its token if the other members no longer accept its certificate.
//!
//! A member cannot tell why it has no leader, so it asks, and the cluster decides. If its
//! certificate is merely outside its validity period, it gets a new one. If it was excluded, it may
//! have followed the attacker since, so nothing on its disk can be trusted. It then stops, and
//! rejoins under a new ID at its next start, like a member whose disk is damaged.
//!
//! The token alone does not authenticate the cluster, because members keep a stolen token until an
//! operator replaces it. The server's certificate must also lead to a root that this member trusts
//! and does not know to be stolen. For an excluded member, the cross certificates provide that path.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use raft_kv_formats::messages::{Call, Joined, call};
use raft_kv_formats::node_config::NodeConfig;
use raft_kv_net::{Endpoint, MemberConnection};
use raft_kv_pki::certificate_response::renewed_credentials_from;
use raft_kv_pki::ext::{ClusterTokenExt, CredentialsExt};
use raft_kv_pki::{Credentials, MemberToken, NodeKey};
use raft_kv_remote::enroll::{readmission_proof, send_with_token};
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};
use raft_kv_store::read;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{CaResponse, ReadmitRequest, SecretString, TrustState};
use tokio::time::timeout;

use super::issue::Ca;
use super::renewer::{RetrySchedule, replaced_roots};
use super::tokens::belongs_to_cluster;
use super::unstolen_roots::UnstolenRoots;
use crate::member::config::Readmission;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::network::addresses::client_url;
use crate::member::network::membership::LEADERLESS_TIMEOUT;

/// The pause between two rounds, each of which reads the token's file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The first and the longest pause before a member that has a leader presents a rejected token again.
/// They are long because the other members log each attempt as a failed join.
const FIRST_LEFTOVER_PAUSE: Duration = Duration::from_secs(20);
const MAX_LEFTOVER_PAUSE: Duration = Duration::from_secs(24 * 3600);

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

/// A member's token.
pub(crate) struct ReadmissionToken {
    pub(crate) text: SecretString,
    /// The addresses of other members.
    endpoints: Vec<String>,
}

impl ReadmissionToken {
    /// Whether the other members appear to have lost their data: at least one of them is waiting
    /// for a new cluster, and none belongs to a cluster. This is always false for a join token,
    /// which cannot form a cluster.
    async fn finds_no_cluster(&self) -> bool {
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

    /// Asks the cluster to replace the member `node` with a new member that has `key`.
    pub(crate) async fn rejoin(
        &self,
        node: &NodeConfig,
        old: &Credentials,
        key: &NodeKey,
    ) -> Result<Joined, Error> {
        let request = |proof| call::RejoinWithToken {
            proof,
            name: node.name.clone(),
            addr: node.advertise_addr.clone(),
            client_url: client_url(node.client.as_ref()),
        };

        // A member that rejoins has no usable state.
        self.send(&TrustState::default(), old, key, request).await
    }

    /// Sends a request for `key` to the cluster that a member with the state `known` and the
    /// credentials `own` belongs to.
    async fn send<C: Call>(
        &self,
        known: &TrustState,
        own: &Credentials,
        key: &NodeKey,
        request: impl Fn(ReadmitRequest) -> C,
    ) -> Result<C::Response, Error> {
        let token: MemberToken = self.text.0.parse()?;
        let proof = readmission_proof(own, key, &token)?;

        let roots = UnstolenRoots::new(known, own);
        let check_server = |connection: &MemberConnection| {
            if roots.certify_member(&connection.server_chain()) {
                return Ok(());
            }
            let why = format!(
                "{} knows the token, but this member cannot verify its root; if it belongs to \
                 your cluster, empty this member's data directory and let it join again",
                connection.endpoint()
            );
            Err(Rejection::HandshakeFailed { why })
        };
        send_with_token(&token, &self.endpoints, check_server, |_| request(proof.clone())).await
    }
}

/// The background task that presents the member's token to the cluster.
pub(crate) struct ReadmissionTask {
    ca: Arc<Ca>,
    endpoint: Endpoint,
    /// Tells the next start not to use this member's data.
    record_exclusion: Box<dyn Fn() + Send + Sync>,
    settings: ReadmissionSettings,
    /// The token that the member had in the last round.
    token: Option<SecretString>,
    /// Whether that token is unknown to this member's state. The member then asks even if it has a
    /// leader, because it may be excluded, and its leader may be the attacker.
    is_token_foreign: bool,
    /// Whether the token was replaced while the member was running. Otherwise, a foreign token is
    /// usually just a leftover from the time when the member joined.
    was_token_replaced: bool,
    requests: RetrySchedule,
    /// Delays the requests further while the token appears to be a leftover.
    leftover_requests: RetrySchedule,
    /// Why the cluster rejected the last request.
    rejection: Option<Rejection>,
}

impl ReadmissionTask {
    pub(crate) fn new(
        ca: Arc<Ca>,
        endpoint: Endpoint,
        record_exclusion: impl Fn() + Send + Sync + 'static,
        settings: ReadmissionSettings,
    ) -> Self {
        Self {
            ca,
            endpoint,
            record_exclusion: Box::new(record_exclusion),
            settings,
            token: None,
            is_token_foreign: false,
            was_token_replaced: false,
            requests: RetrySchedule::new(),
            leftover_requests: RetrySchedule::with_pauses(FIRST_LEFTOVER_PAUSE, MAX_LEFTOVER_PAUSE),
            rejection: None,
        }
    }

    /// Runs one round. While it is backing off after a rejection, it keeps returning that error.
    pub(crate) async fn round(&mut self) -> RoundResult {
        let mut leadership = self.ca.member.runtime.leadership();
        let led = leadership.wait_for(|now| now.leader.is_some());
        let has_leader = timeout(LEADERLESS_TIMEOUT, led).await.is_ok();

        let Some(mut token) = self.settings.token() else {
            return Ok(NextRound::after(CHECK_INTERVAL));
        };

        // An operator who has just provided a new token should not have to wait for the backoff.
        if self.token.as_ref() != Some(&token.text) {
            self.was_token_replaced = self.token.replace(token.text.clone()).is_some();
            self.is_token_foreign = self.ca.member.has_state() && !self.is_in_state(&token);
            self.requests = RetrySchedule::new();
        }

        if has_leader && !self.is_token_foreign {
            self.requests = RetrySchedule::new();
            self.rejection = None;
            return Ok(NextRound::after(CHECK_INTERVAL));
        }
        let is_pausing = self.requests.is_pausing()
            || (self.may_be_leftover(has_leader) && self.leftover_requests.is_pausing());
        if !is_pausing {
            // Members may have joined or moved since this member started.
            if let Some(others) = self.ca.member.others.upgrade() {
                token.endpoints.extend(others.peer_addresses().into_values());
            }
            token.endpoints.sort();
            token.endpoints.dedup();

            let outcome = self.ask_cluster(&token).await;
            // Back off whatever the outcome, because the member may remain without a leader.
            self.requests.failed();
            self.note_outcome(outcome, has_leader);
        }

        match &self.rejection {
            Some(rejection) => Err(Error::from(rejection.clone()).into()),
            None => Ok(NextRound::after(CHECK_INTERVAL)),
        }
    }

    /// Whether `token` belongs to the cluster that this member's state describes.
    fn is_in_state(&self, token: &ReadmissionToken) -> bool {
        let member = &self.ca.member;
        let Ok(token) = token.text.0.parse::<MemberToken>() else { return false };
        member.read(|view| belongs_to_cluster(&token, view, &member.keyring)) == Ok(true)
    }

    /// Whether the token may just be outdated, which does no harm to a member that does not need it.
    fn may_be_leftover(&self, has_leader: bool) -> bool {
        has_leader && !self.was_token_replaced
    }

    fn note_outcome(&mut self, outcome: Result<(), Error>, has_leader: bool) {
        self.rejection = None;
        match outcome {
            Ok(()) => self.is_token_foreign = false,
            Err(Error::Rejected(rejection))
                if self.may_be_leftover(has_leader)
                    && !matches!(rejection, Rejection::CertificateRejected { .. }) =>
            {
                // The rejection is not final, because it may come from the attacker while the real
                // members are unreachable.
                self.leftover_requests.failed();
            }
            Err(Error::Rejected(rejection)) => {
                tracing::warn!(
                    error = %rejection,
                    "this member may be cut off from its cluster, and could not return with its \
                     token; retrying"
                );
                self.rejection = Some(rejection);
            }
            // This is not a warning, because most often the whole cluster has no quorum, which is
            // reported elsewhere.
            Err(error) => {
                tracing::info!(%error, "failed to ask the cluster whether it accepts this member; retrying");
            }
        }
    }

    /// Asks the cluster whether it still accepts this member, and acts on the response.
    async fn ask_cluster(&self, token: &ReadmissionToken) -> Result<(), Error> {
        let member = &self.ca.member;

        // A member without data has never voted or stored an entry, so it can safely leave.
        if matches!(member.current_header(), Err(Error::NotDone(_)))
            && token.finds_no_cluster().await
        {
            member.has_lost_cluster.store(true, Ordering::Release);
            let why = "the cluster that this member had joined no longer exists; restart it, and \
                       it joins the others again";
            member.runtime.fail(Error::Stopped(why.into()));
            return Ok(());
        }

        let old = member.trust.credentials();
        // If the response is lost, the old key remains valid for another request.
        let key = NodeKey::generate();
        let known =
            if member.has_state() { member.read(read::trusted)? } else { Default::default() };

        match token.send(&known, &old, &key, call::Readmit).await? {
            CaResponse::Done => {}
            CaResponse::MustRejoin => {
                (self.record_exclusion)();
                let why = "this member was excluded by a CA rotation and has been readmitted; \
                           restart it, and it rejoins without its old data";
                member.runtime.fail(Error::Stopped(why.into()));
            }
            response => {
                let new = renewed_credentials_from(response, &key, &old)?;
                new.check_date(SystemTime::now(), "set the right time on all members")?;
                let replaced_roots = replaced_roots(&known, &new);
                self.ca
                    .switch_credentials(Credentials { replaced_roots, ..new }, &self.endpoint)?;
                tracing::info!("this member has obtained a new certificate with its token");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_net::LiveTrust;
    use raft_kv_pki::ClusterToken;
    use raft_kv_pki::ext::ClusterTokenExt;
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

    #[tokio::test]
    async fn an_attacker_who_knows_only_the_token_is_not_asked() {
        let token = ClusterToken::generate();
        let endpoints = vec![serve(Server::Member(token.secret()))];
        let token = ReadmissionToken { text: token.to_string().into(), endpoints };

        let own = LiveTrust::untrusted().unwrap().credentials();
        let key = NodeKey::generate();
        let error = token.send(&TrustState::default(), &own, &key, call::Readmit).await;
        assert!(error.unwrap_err().to_string().contains("cannot verify its root"));
    }
}
