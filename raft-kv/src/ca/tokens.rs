//! Creates, lists and rotates join tokens, and checks the tokens that nodes present.
//!
//! A request with a wrong secret reveals nothing: the secret is compared with every token in
//! constant time, and only a correct secret leads to a specific error. Secrets are never logged.

use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use raft_kv_formats::messages::Response;
use raft_kv_pki::ext::{ClusterTokenExt, UnlockProofExt};
use raft_kv_pki::{
    ClusterToken, JoinSecret, JoinToken, Keyring, MemberToken, TlsSessionId, TokenClaim,
};
use raft_kv_store::StateView;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection, StorageFailure};
use raft_kv_types::time::to_seconds;
use raft_kv_types::{
    CLUSTER_TOKEN_ID, CaResponse, IssuedFor, Role, SealedSecret, SecretString, TokenRecord,
    TrustChange,
};

use super::issue::{Ca, TOKEN_SECRET};
use super::join_rate_limit::JoinFailure;
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::member::clock::now_seconds;
use crate::member::context::random;

/// The record of a cluster token, with its ID.
pub(crate) fn cluster_token_record(
    token: &ClusterToken,
    keyring: &Keyring,
) -> (String, TokenRecord) {
    let record = TokenRecord {
        role: Role::Manager,
        issued_for: IssuedFor::Anyone,
        secret: keyring.seal(TOKEN_SECRET, token.secret().to_text().as_bytes()),
        label: "cluster token".into(),
        created: SystemTime::now(),
        expires: None,
        uses: None,
    };
    (CLUSTER_TOKEN_ID.into(), record)
}

/// Decrypts the secret of a token.
fn secret_of(record: &TokenRecord, keyring: &Keyring) -> Result<JoinSecret, Error> {
    let text = keyring.open(TOKEN_SECRET, &record.secret)?;
    let text = String::from_utf8(text).ok().and_then(|text| JoinSecret::from_text(&text));
    text.ok_or_else(|| invalid_token("the stored token is damaged; rotate it"))
}

/// Whether `token` belongs to the cluster whose state is `view`. An expired token counts too.
pub(crate) fn belongs_to_cluster(
    token: &MemberToken,
    view: &dyn StateView,
    keyring: &Keyring,
) -> Result<bool, StorageFailure> {
    Ok(match token {
        MemberToken::Join(token) => raft_kv_store::read::trusted(view)?.accepts(token.root),
        MemberToken::Cluster(token) => {
            let secret = token.secret();
            let known = raft_kv_store::read::token(view, CLUSTER_TOKEN_ID)?;
            // If the stored token cannot be decrypted, assume that it matches.
            let differs = |record: &TokenRecord| {
                secret_of(record, keyring).is_ok_and(|stored| stored != secret)
            };
            known.is_some_and(|record| !differs(&record))
        }
    })
}

/// A token that a node has sent and that was valid when it was checked.
#[derive(Clone, Debug)]
pub(crate) struct AcceptedToken {
    pub(crate) id: String,
    /// The role of nodes that join with it.
    pub(crate) role: Role,
    /// The rights of clients that enroll with it.
    pub(crate) issued_for: IssuedFor,
    secret: JoinSecret,
}

fn invalid_token(why: impl Into<String>) -> Error {
    Rejection::InvalidJoinToken { why: why.into() }.into()
}

/// The error for any unknown secret. It is always the same, so that it reveals nothing.
fn unknown() -> Error {
    invalid_token(format!(
        "it is unknown or was replaced; create a new token on a member with {}, or with {} for a \
         cluster token",
        Advice::NewJoinToken,
        Advice::ReplaceClusterToken
    ))
}

/// Why a token with a correct secret can't be used.
fn unusable(record: &TokenRecord, now: SystemTime) -> Option<(JoinFailure, &'static str)> {
    if record.has_expired(now) {
        return Some((JoinFailure::Expired, "it has expired; request a new one"));
    }
    if record.uses == Some(0) {
        return Some((JoinFailure::UsedUp, "it has no uses left; request a new one"));
    }
    None
}

impl Ca {
    /// Checks the token that a node has sent. Given the token's ID and role, `why_unsuitable`
    /// returns an explanation if that token does not suit the request. Failures are counted, and
    /// limit the rate of further attempts.
    pub(crate) async fn check_token(
        &self,
        from: IpAddr,
        secret: &SecretString,
        why_unsuitable: impl FnOnce(&str, Role) -> Option<String>,
    ) -> Result<AcceptedToken, Error> {
        let failed = |why, error| {
            self.join_limiter.failed(from, why, Instant::now());
            error
        };

        let Some(secret) = JoinSecret::from_text(&secret.0) else {
            self.join_limiter.admit(from, Instant::now())?;
            return Err(failed(JoinFailure::Malformed, unknown()));
        };
        self.admit(from, &secret)?;

        // Catch up first, so that a token that was rotated before this request is rejected.
        self.member.barrier(self.member.runtime.request_timeout()).await?;
        // Other requests from this address may have failed in the meantime.
        self.admit(from, &secret)?;

        let Some((id, record)) = self.find_token(|own| *own == secret)? else {
            return Err(failed(JoinFailure::Unknown, unknown()));
        };
        if let Some((failure, why)) = unusable(&record, SystemTime::now()) {
            return Err(failed(failure, invalid_token(why)));
        }
        if let Some(why) = why_unsuitable(&id, record.role) {
            return Err(failed(JoinFailure::Role, invalid_token(why)));
        }
        Ok(AcceptedToken { id, role: record.role, issued_for: record.issued_for, secret })
    }

    /// While autolock is enabled, rejects a node that presents a member token without proving that
    /// it knows the unlock key. Such a token gives access to all secrets, and it is stored on the
    /// very disks that autolock protects.
    pub(crate) fn check_unlock_proof(
        &self,
        from: IpAddr,
        session: &TlsSessionId,
        proof: Option<&[u8]>,
    ) -> Result<(), Error> {
        let Some(key) = self.unlock_key(&self.member.read(raft_kv_store::read::sealing)?)? else {
            return Ok(());
        };

        let why = match proof {
            Some(proof) if key.verify(session, proof) => return Ok(()),
            Some(_) => "it is not the current one of the cluster",
            None => &format!(
                "autolock is on, so this token is only valid together with the unlock key; give \
                 it with {}",
                Advice::UnlockKey
            ),
        };
        self.record_failed_proof(from);
        Err(Rejection::invalid("unlock key", why).into())
    }

    /// Proves to a node that this cluster knows the node's cluster token, after the node has proved
    /// the same.
    ///
    /// A stale state is sufficient here, because the token is [checked](Self::check_token) again
    /// when the node joins. This lets a cluster respond even without a quorum, so a new member
    /// waits for that cluster instead of bootstrapping a second one.
    pub(crate) async fn prove_token(
        &self,
        from: IpAddr,
        session: &TlsSessionId,
        proof: &[u8],
    ) -> Result<Response, Error> {
        let find = || self.find_token(|secret| secret.verify(TokenClaim::Node, session, proof));
        let mut token = find()?;
        if token.is_none() {
            self.join_limiter.admit(from, Instant::now())?;
            // The token may be newer than this member's state. The node's own timeout is only
            // slightly longer than this timeout.
            self.member.barrier(DEFAULT_REQUEST_TIMEOUT).await?;
            token = find()?;
        }

        let failed = |why, error| {
            self.join_limiter.failed(from, why, Instant::now());
            Err(error)
        };
        let Some((_, record)) = token else { return failed(JoinFailure::Unknown, unknown()) };
        if let Some((failure, why)) = unusable(&record, SystemTime::now()) {
            return failed(failure, invalid_token(why));
        }

        let proof = secret_of(&record, &self.member.keyring)?.prove(TokenClaim::Member, session);
        Ok(Response::FoundCluster { proof })
    }

    /// Rejects an attempt after too many failures from its address, unless this member already
    /// knows that the token is valid. This exception keeps an attacker from locking out other nodes
    /// that share its address.
    fn admit(&self, from: IpAddr, secret: &JoinSecret) -> Result<(), Error> {
        let Err(limited) = self.join_limiter.admit(from, Instant::now()) else { return Ok(()) };
        match self.find_token(|own| own == secret)? {
            Some((_, record)) if unusable(&record, SystemTime::now()).is_none() => Ok(()),
            _ => Err(limited),
        }
    }

    /// Counts a failure: the token was valid, but the node did not prove its identity.
    pub(crate) fn record_failed_proof(&self, from: IpAddr) {
        self.join_limiter.failed(from, JoinFailure::Proof, Instant::now());
    }

    /// Counts a failure: the request could not be decoded.
    pub(crate) fn record_malformed_request(&self, from: IpAddr) {
        self.join_limiter.failed(from, JoinFailure::Malformed, Instant::now());
    }

    /// Rejects a token that was rotated or revoked while the certificate was being issued. The
    /// certificate must then not be handed out.
    pub(crate) fn still_valid(&self, accepted: &AcceptedToken) -> Result<(), Error> {
        let record = self.member.read(|view| raft_kv_store::read::token(view, &accepted.id))?;
        let secret = secret_of(&record.ok_or_else(unknown)?, &self.member.keyring)?;
        if secret == accepted.secret { Ok(()) } else { Err(unknown()) }
    }

    /// Returns the token whose secret matches. `matches` must run in constant time.
    fn find_token(
        &self,
        matches: impl Fn(&JoinSecret) -> bool,
    ) -> Result<Option<(String, TokenRecord)>, Error> {
        let tokens = self.member.read(raft_kv_store::read::tokens)?;
        // Compare with every token, so that the duration reveals nothing.
        let mut matching = None;
        for (id, record) in tokens {
            match secret_of(&record, &self.member.keyring) {
                Ok(own) if matches(&own) => matching = Some((id, record)),
                Ok(_) => {}
                // Only log this, because the client must not learn about it, and the other tokens
                // must keep working.
                Err(error) => tracing::error!(token = id, %error, "failed to decrypt a join token"),
            }
        }
        Ok(matching)
    }

    /// The text of a token.
    fn token_text(&self, id: &str) -> Result<JoinToken, Error> {
        let (root, record) = self.member.read(|view| {
            Ok((raft_kv_store::read::trusted(view)?, raft_kv_store::read::token(view, id)?))
        })?;
        let what = || format!("token {id:?}; `raft-kv token ls` lists all tokens");
        let record = record.ok_or_else(|| Rejection::ObjectNotFound { what: what() })?;
        Ok(JoinToken {
            root: root.active_root().digest,
            secret: secret_of(&record, &self.member.keyring)?,
        })
    }

    /// The ID and the text of a token.
    pub(crate) fn with_text(&self, id: String) -> Result<CaResponse, Error> {
        let text = self.token_text(&id)?.to_string().into();
        Ok(CaResponse::Token { id, text })
    }

    /// Lists the tokens, without their secrets.
    pub(crate) fn token_list(&self) -> Result<CaResponse, Error> {
        let mut tokens = self.member.read(raft_kv_store::read::tokens)?;
        for (_, record) in &mut tokens {
            record.secret = SealedSecret::default();
        }
        Ok(CaResponse::Tokens(tokens))
    }

    /// Creates a token that is valid for `ttl` seconds and `uses` nodes; 0 means no limit.
    pub(crate) async fn create_token(
        &self,
        role: Role,
        issued_for: IssuedFor,
        label: String,
        ttl: u64,
        uses: u64,
    ) -> Result<CaResponse, Error> {
        let issued_for = self.check_issued_for(role, issued_for)?;
        let created = SystemTime::now();
        let too_long =
            || Rejection::invalid("ttl", format!("{ttl} s is too long; choose a shorter lifetime"));
        let expires = match ttl {
            0 => None,
            _ => Some(created.checked_add(Duration::from_secs(ttl)).ok_or_else(too_long)?),
        };

        // The ID is short enough to type. The state machine rejects an ID that is already in use.
        let id = format!("{role}-{:08x}", random::<u64>() as u32);
        let uses = Some(uses).filter(|uses| *uses > 0);
        let secret = self.fresh_secret();
        let token = TokenRecord { role, issued_for, secret, label, created, expires, uses };
        let change = TrustChange::TokenCreate { id: id.clone(), token, now: to_seconds(created) };
        self.propose_trust(change).await?;
        self.with_text(id)
    }

    /// Stores a cluster token, which replaces the previous cluster token.
    pub(crate) async fn add_token(&self, text: &SecretString) -> Result<CaResponse, Error> {
        self.store_cluster_token(&text.0.parse()?).await?;
        Ok(CaResponse::Done)
    }

    async fn store_cluster_token(&self, token: &ClusterToken) -> Result<(), Error> {
        let (id, token) = cluster_token_record(token, &self.member.keyring);
        let now = now_seconds();
        let change = match self.member.read(|view| raft_kv_store::read::token(view, &id))? {
            Some(_) => TrustChange::TokenRotate { id, secret: token.secret, now },
            None => TrustChange::TokenCreate { id, token, now },
        };
        self.propose_trust(change).await
    }

    /// Replaces the secret of a token. The cluster token is created if a purge or a restore has
    /// deleted it.
    pub(crate) async fn rotate_token(&self, id: String) -> Result<CaResponse, Error> {
        if id == CLUSTER_TOKEN_ID {
            let token = ClusterToken::generate();
            self.store_cluster_token(&token).await?;
            return Ok(CaResponse::Token { id, text: token.to_string().into() });
        }

        let change = TrustChange::TokenRotate {
            id: id.clone(),
            secret: self.fresh_secret(),
            now: now_seconds(),
        };
        self.propose_trust(change).await?;
        self.with_text(id)
    }

    pub(crate) async fn revoke_token(&self, id: String) -> Result<CaResponse, Error> {
        self.propose_trust(TrustChange::TokenRevoke { id }).await?;
        Ok(CaResponse::Done)
    }

    pub(super) fn fresh_secret(&self) -> SealedSecret {
        let secret = JoinSecret::generate(&mut rand::rng());
        self.member.keyring.seal(TOKEN_SECRET, secret.to_text().as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_formats::messages::Request;
    use raft_kv_types::AutolockStatus;
    use raft_kv_types::time::from_seconds;

    use super::*;
    use crate::member::config::{Config, Readmission};

    #[test]
    fn unusable_tokens_get_a_specific_error() {
        let record = |expires, uses, created| TokenRecord {
            role: Role::Worker,
            issued_for: IssuedFor::Anyone,
            secret: SealedSecret::default(),
            label: String::new(),
            created: from_seconds(created),
            expires,
            uses,
        };
        // The clock of the last ones was ahead, by a day and by a year.
        let (day, year) = (86_400, 365 * 86_400);

        for (expires, uses, created, expect) in [
            (None, None, 0, None),
            (Some(11), Some(1), 0, None),
            (Some(10), None, 0, Some(JoinFailure::Expired)),
            (Some(10), Some(0), 0, Some(JoinFailure::Expired)),
            (Some(11), Some(0), 0, Some(JoinFailure::UsedUp)),
            (Some(day + 60), None, day, None),
            (Some(year + 60), None, year, Some(JoinFailure::Expired)),
            (None, None, year, None),
        ] {
            let record = record(expires.map(from_seconds), uses, created);
            let failure = unusable(&record, from_seconds(10)).map(|(failure, _)| failure);
            assert_eq!(failure, expect, "{expires:?} {uses:?} {created}");
        }
    }

    #[test]
    fn debug_output_contains_no_secret() {
        let secret = JoinSecret::generate(&mut rand::rng());
        let text = secret.to_text();
        let (id, issued_for) = ("t".into(), IssuedFor::Anyone);
        let accepted = AcceptedToken { id, role: Role::Worker, issued_for, secret };
        let hidden = SecretString::from(text.clone());
        let reply = CaResponse::Token { id: "t".into(), text: hidden.clone() };
        let login = Request::Authenticate { name: "n".into(), password: hidden.clone() };
        let status = AutolockStatus { key: Some(hidden.clone()), ..Default::default() };
        let config =
            Config::new("d", "n", "127.0.0.1:1".parse().unwrap()).join(text.clone(), ["h:1"]);
        let readmission = Readmission::new(text.clone());
        let shown = format!(
            "{accepted:?} {hidden:?} {reply:?} {login:?} {status:?} {config:?} {readmission:?}"
        );
        assert!(!shown.contains(&text), "{shown}");
    }
}
