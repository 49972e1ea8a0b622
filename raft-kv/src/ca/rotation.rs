//! Starts and aborts CA rotations, and advances them on the leader.
//!
//! The state machine decides which steps are allowed (`store/src/trust/rotation.rs`). This file
//! does the work that a deterministic state machine cannot: it generates keys, signs certificates,
//! and reads the clock.
//!
//! *Cross-signing* means that the old root certifies the new root's key (RFC 5280, §3.2; "new with
//! old" in RFC 4210, §4.4.1). A certificate from the new root is then also accepted by a node that
//! trusts only the old root. SwarmKit rotates its root in the same way.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_pki::tls::{ChainUsage, check_chain};
use raft_kv_pki::{self as pki, CROSS_VALIDITY, Credentials, NodeKey, RootKey, Subject};
use raft_kv_store::RotationAction;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{CertificateAuthority, CustomRoot, Role, TrustChange, TrustState};

use super::awaited_nodes::AwaitedNodes;
use super::custom_root::authority_of_custom_root;
use super::issue::{Ca, authority_of, root_key};
use crate::member::clock::now_seconds;

/// The default number of seconds after which a rotation completes without the pending nodes. Their
/// certificates stay valid, unless a key was stolen. Nodes that renew automatically need less time
/// than this.
const DEFAULT_DEADLINE: u64 = 30;
/// Maximum deadline in seconds. No certificate is valid for longer.
const MAX_DEADLINE: u64 = 30 * 24 * 3600;
/// The default deadline is extended by one second for each group of this many nodes.
const NODES_PER_SECOND: u64 = 20;

pub(super) fn check_deadline(seconds: u64) -> Result<(), Rejection> {
    if seconds > MAX_DEADLINE {
        let why = format!("{seconds} s exceeds the maximum of {MAX_DEADLINE} s");
        return Err(Rejection::invalid("deadline", why));
    }
    Ok(())
}

/// Returns the period over which `nodes` nodes spread their renewals, starting at `now`. It takes at
/// most half of the time until `deadline`, which leaves the other half for retries.
pub(crate) fn renewal_period(nodes: u64, deadline: SystemTime, now: SystemTime) -> Duration {
    let needed = Duration::from_millis(nodes * 1000 / NODES_PER_SECOND);
    let left = deadline.duration_since(now).unwrap_or_default();
    needed.min(left) / 2
}

/// Rejects a new CA if its root or any of its intermediates shares a key with a trusted or revoked
/// CA.
fn check_keys_are_new(trusted: &TrustState, authority: &CertificateAuthority) -> Result<(), Error> {
    let keys = pki::ca_key_digests(&authority.root, &authority.via)?;
    let mut old_keys: Vec<_> = trusted.revoked_keys.iter().map(|(key, _)| *key).collect();
    for root in &trusted.roots {
        old_keys.extend(pki::ca_key_digests(&root.root, &root.via)?);
    }

    if keys.iter().any(|key| old_keys.contains(key)) {
        let why = "it uses a key of a root that is trusted or was revoked recently, so \
                   certificates signed by that key would stay valid; use a root and intermediates \
                   with new keys";
        return Err(Rejection::CertificateRejected { why: why.into() }.into());
    }
    Ok(())
}

/// Whether the new CA must not issue certificates yet, because nodes are still learning about it.
///
/// Normally, nodes need not know the new CA in advance, because the active signing CA has
/// cross-signed it. Without that signature, a node that reconnects before it has learned about the
/// new CA would no longer trust any member. In that case, the first half of the time until the
/// deadline is spent announcing the CA, and the second half renewing certificates. After a key
/// compromise, there is no time for an announcement.
fn is_announcing(trusted: &TrustState, now: SystemTime) -> bool {
    let Some(rotation) =
        trusted.rotation.as_ref().filter(|rotation| !rotation.stolen && !rotation.aborting)
    else {
        return false;
    };
    let next = trusted.roots.iter().find(|root| root.digest == rotation.target);
    let is_cross_signed =
        next.is_some_and(|next| pki::is_cross_signed_by(next, trusted.active_root()));

    let time_allowed = rotation.deadline.duration_since(rotation.started).unwrap_or_default();
    !is_cross_signed && now < rotation.started + time_allowed / 2
}

impl Ca {
    /// Starts a CA rotation to the root `new`, or to a generated root. `deadline` is in seconds; 0
    /// selects the default.
    pub(crate) async fn rotate(
        &self,
        new: Option<CustomRoot>,
        deadline: u64,
        stolen: bool,
    ) -> Result<(), Error> {
        check_deadline(deadline)?;
        let deadline = if deadline == 0 { self.default_deadline()? } else { deadline };

        let trusted = self.member.read(raft_kv_store::read::trusted)?;
        self.rotate_from(trusted, new, deadline, stolen).await
    }

    fn default_deadline(&self) -> Result<u64, Error> {
        let nodes = self.member.read(raft_kv_store::read::node_count)?;
        Ok(DEFAULT_DEADLINE + nodes / NODES_PER_SECOND)
    }

    /// Starts a rotation that was requested when the state was `trusted`. Any change to that state
    /// invalidates the proposal. If the change was merely a step of an earlier rotation, the
    /// proposal is retried. The loop terminates because a rotation has only a few steps.
    pub(crate) async fn rotate_from(
        &self,
        mut trusted: TrustState,
        new: Option<CustomRoot>,
        deadline: u64,
        stolen: bool,
    ) -> Result<(), Error> {
        loop {
            let proposed = self.propose_rotation(&trusted, new.clone(), deadline, stolen).await;
            let Err(Error::Rejected(rejection)) = proposed else { return proposed };

            let current = self.member.read(raft_kv_store::read::trusted)?;
            let is_known = |root: &CertificateAuthority| {
                trusted.roots.iter().any(|old| old.digest == root.digest)
            };
            let is_purged = current.rotation_requested && !trusted.rotation_requested;
            // Someone else has requested a rotation that the caller does not know about.
            let is_overtaken = is_purged || !current.roots.iter().all(is_known);
            // If the state has not changed, the request itself was rejected.
            let is_unchanged = current.trust_revision == trusted.trust_revision;
            if is_overtaken || is_unchanged {
                return Err(rejection.into());
            }
            trusted = current;
        }
    }

    async fn propose_rotation(
        &self,
        trusted: &TrustState,
        new: Option<CustomRoot>,
        deadline: u64,
        stolen: bool,
    ) -> Result<(), Error> {
        let authority = self.next_authority(trusted, new).await?;

        // The state machine accepts only an ID above its trust revision. That is how it notices
        // that `trusted` is outdated.
        let last_id = trusted.rotation.as_ref().map_or(0, |rotation| rotation.id);
        let id = last_id.max(trusted.trust_revision) + 1;

        let now = now_seconds();
        let deadline = now + i64::try_from(deadline).expect("bounded above");
        self.propose_trust(TrustChange::Rotate { id, authority, deadline, stolen, now }).await
    }

    /// Returns the next authority, cross-signed by the active root. It uses `custom` if given, and
    /// otherwise a generated root.
    pub(super) async fn next_authority(
        &self,
        trusted: &TrustState,
        custom: Option<CustomRoot>,
    ) -> Result<CertificateAuthority, Error> {
        if let Some(custom) = custom {
            return self.custom_authority(trusted, custom).await;
        }

        let root = RootKey::generate(self.member.cluster, SystemTime::now());
        let cross = self.cross_sign(trusted, &root).await?;
        let authority = authority_of(&root, &self.member.keyring)?;
        Ok(CertificateAuthority { cross: Some(cross), ..authority })
    }

    /// Cross-signs `other` with the active root. Returns the certificate with its chain to that
    /// root.
    async fn cross_sign(&self, trusted: &TrustState, other: &RootKey) -> Result<Bytes, Error> {
        let active = trusted.active_root();
        let now = SystemTime::now();
        let cross = match root_key(active, &self.member.keyring)? {
            Some(key) => key.cross_sign(other.cert_der(), now, CROSS_VALIDITY)?.into(),
            // The cluster does not have the key of the active root.
            None => {
                let leaf_signer = self.leaf_signer();
                let request = other.cross_request()?;
                let signer = leaf_signer.external_signer()?;
                signer.cross(active, &request, other.cert_der(), now + CROSS_VALIDITY).await?
            }
        };

        // Use the current time: the external signer may have taken a while, and its certificate may
        // start after this call began.
        Ok(pki::check_cross_certificate(&cross, other.cert_der(), active, SystemTime::now())?)
    }

    /// Checks a custom root CA and cross-signs it if necessary.
    async fn custom_authority(
        &self,
        trusted: &TrustState,
        custom: CustomRoot,
    ) -> Result<CertificateAuthority, Error> {
        let authority = authority_of_custom_root(&custom, &self.member.keyring)?;
        check_keys_are_new(trusted, &authority)?;

        let signing = authority.signing_certificate();
        let cross = match (&custom.cross, root_key(&authority, &self.member.keyring)?) {
            (Some(cross), _) => pki::check_cross_certificate(
                cross,
                signing,
                trusted.active_root(),
                SystemTime::now(),
            )?,
            (None, Some(key)) => self.cross_sign(trusted, &key).await?,
            (None, None) => {
                let why = "the new root's key is external; also give a cross certificate, in which \
                           the active root certifies that key";
                return Err(Rejection::invalid("cross certificate", why).into());
            }
        };

        let authority = CertificateAuthority { cross: Some(cross), ..authority };
        self.check_new_authority(trusted, &authority).await?;
        Ok(authority)
    }

    /// Signs a test certificate and checks that it is valid under the new root alone, and under the
    /// active root alone.
    async fn check_new_authority(
        &self,
        trusted: &TrustState,
        authority: &CertificateAuthority,
    ) -> Result<(), Error> {
        let subject = Subject {
            cluster: self.member.cluster,
            node: self.member.me,
            role: Role::Manager,
            name: String::new(),
            hosts: Vec::new(),
        };
        let key = NodeKey::generate();
        let chain =
            self.leaf_signer().sign(authority, &subject, &key.public(), &key.request()).await?;
        let chain: Vec<Vec<u8>> = chain.iter().map(|cert| cert.to_vec()).collect();

        // The signer has checked it under the new root.
        let roots = vec![trusted.active_root().root.to_vec()];
        let old_node = Credentials { roots, ..Credentials::default() };
        if let Err(rejection) = check_chain(&old_node, &chain, ChainUsage::ClientAndServer) {
            let why =
                format!("the cross certificate is not valid under the active root: {rejection}");
            return Err(Rejection::CertificateRejected { why }.into());
        }
        Ok(())
    }

    /// Lets the rotation `id` complete without the nodes that are still pending.
    pub(crate) async fn stop_waiting(&self, id: u64) -> Result<(), Error> {
        self.propose_trust(TrustChange::StopWaiting { id, now: now_seconds() }).await
    }

    /// Aborts a CA rotation and returns to the active root.
    pub(crate) async fn abort_rotation(&self) -> Result<(), Error> {
        let now = now_seconds();
        let deadline = now + i64::try_from(DEFAULT_DEADLINE).expect("the default deadline fits");
        self.propose_trust(TrustChange::Abort { deadline, now }).await
    }

    /// Takes the next step of a CA rotation. Only the leader calls this.
    pub(crate) async fn advance_rotation(
        &self,
        awaited: &mut Option<AwaitedNodes>,
    ) -> Result<(), Error> {
        // After a key compromise, the state machine would allow the rotation to settle as soon as a
        // quorum has new certificates, which would exclude all other nodes. The leader therefore
        // waits for the connected nodes until the deadline.
        let trusted = self.member.read(raft_kv_store::read::trusted)?;
        match trusted
            .rotation
            .as_ref()
            .filter(|rotation| rotation.stolen && SystemTime::now() < rotation.deadline)
        {
            Some(rotation)
                if awaited.as_ref().is_some_and(|awaited| awaited.rotation == rotation.id) => {}
            Some(rotation) => *awaited = Some(AwaitedNodes::find(&self.member, rotation.id).await?),
            None => *awaited = None,
        }

        let now = now_seconds();
        match self.member.read(|view| raft_kv_store::read::rotation_action(view, now))? {
            RotationAction::Stable | RotationAction::Wait { blocked: false, .. } => Ok(()),
            RotationAction::Wait { pending, blocked: true } => {
                tracing::debug!(
                    ?pending,
                    "the CA rotation is blocked: too few members have a new certificate"
                );
                Ok(())
            }
            RotationAction::Reissue { .. } if is_announcing(&trusted, SystemTime::now()) => Ok(()),
            RotationAction::Reissue { id, .. } => {
                self.propose_trust(TrustChange::Reissue { id }).await
            }
            RotationAction::Settle { id, pending } => {
                if !pending.is_empty()
                    && let Some(awaited) = awaited.as_mut()
                    && awaited.include_any(&self.member, &pending).await?
                {
                    return Ok(());
                }

                // Join tokens pin the old root, so they get new secrets in the same entry.
                let tokens = self.member.read(raft_kv_store::read::tokens)?;
                let tokens =
                    tokens.into_iter().map(|(token, _)| (token, self.fresh_secret())).collect();
                self.propose_trust(TrustChange::Settle { id, tokens, now }).await?;
                tracing::info!(?pending, "completed the CA rotation");
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_are_spread_by_the_size_of_the_fleet_but_end_before_the_deadline() {
        let now = SystemTime::now();
        let period = |nodes, left| renewal_period(nodes, now + Duration::from_secs(left), now);

        assert_eq!(period(8, MAX_DEADLINE), Duration::from_millis(200));
        assert_eq!(period(4000, 230), Duration::from_secs(100));
        assert_eq!(period(4000, 30), Duration::from_secs(15));
        assert_eq!(period(4000, 0), Duration::ZERO);
    }
}
