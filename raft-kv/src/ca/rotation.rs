//! CA rotation: starts and aborts it, and advances it on the leader.

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_net::pki::{CROSS_VALIDITY, Credentials, NodeKey, RootKey, Subject};
use raft_kv_net::{check_chain, pki};
use raft_kv_store::RotationAction;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{CertificateAuthority, CustomRoot, Role, TrustChange, TrustState};

use super::awaited_nodes::AwaitedNodes;
use super::custom_root::authority_of_custom_root;
use super::issue::{Ca, authority_of, root_key};
use crate::member::clock::now_seconds;

/// Default number of seconds after which a rotation completes without the pending nodes. That takes
/// nothing from them, unless a key was stolen. Nodes that renew automatically need less time.
const DEFAULT_DEADLINE: u64 = 30;
/// Maximum deadline in seconds. No certificate is valid for longer.
const MAX_DEADLINE: u64 = 30 * 24 * 3600;
/// The default is one second longer for this many nodes.
const NODES_PER_SECOND: u64 = 20;

pub(super) fn check_deadline(seconds: u64) -> Result<(), Rejection> {
    if seconds > MAX_DEADLINE {
        return Err(Rejection::invalid(
            "deadline",
            format!("{seconds} s exceeds the maximum of {MAX_DEADLINE} s"),
        ));
    }
    Ok(())
}

impl Ca {
    /// Starts a CA rotation.
    pub(crate) async fn rotate(
        &self,
        new: Option<CustomRoot>,
        deadline: u64,
        stolen: bool,
    ) -> Result<(), Error> {
        check_deadline(deadline)?;
        let deadline = match deadline {
            0 => {
                DEFAULT_DEADLINE
                    + self.member.read(raft_kv_store::read::nodes)?.len() as u64 / NODES_PER_SECOND
            }
            given => given,
        };
        self.rotate_from(self.member.read(raft_kv_store::read::trusted)?, new, deadline, stolen)
            .await
    }

    /// Starts a rotation that was requested in the state `trusted`. Every change of that state
    /// voids the proposal. If it was only a step of an earlier rotation, which has few, the
    /// proposal is made again.
    pub(crate) async fn rotate_from(
        &self,
        mut trusted: TrustState,
        new: Option<CustomRoot>,
        deadline: u64,
        stolen: bool,
    ) -> Result<(), Error> {
        loop {
            let rejection =
                match self.propose_rotation(&trusted, new.clone(), deadline, stolen).await {
                    Err(Error::Rejected(rejection)) => rejection,
                    other => return other,
                };
            let now = self.member.read(raft_kv_store::read::trusted)?;
            let is_known = |root: &CertificateAuthority| {
                trusted.roots.iter().any(|old| old.digest == root.digest)
            };
            let is_purged = now.rotation_requested && !trusted.rotation_requested;
            let is_overtaken = is_purged || !now.roots.iter().all(is_known);
            if is_overtaken || now.trust_revision == trusted.trust_revision {
                return Err(rejection.into());
            }
            trusted = now;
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
        let id =
            trusted.rotation.as_ref().map_or(trusted.trust_revision, |rotation| rotation.id) + 1;
        let id = id.max(trusted.trust_revision + 1);
        let now = now_seconds();
        let deadline = now + i64::try_from(deadline).expect("bounded above");
        self.propose_trust(TrustChange::Rotate { id, authority, deadline, stolen, now }).await
    }

    /// The custom root or a generated one, cross-signed by the active one.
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
        Ok(CertificateAuthority {
            cross: Some(cross),
            ..authority_of(&root, &self.member.keyring)?
        })
    }

    /// Cross-signs `other` with the active root. Returns the certificate with its chain to that
    /// root.
    async fn cross_sign(&self, trusted: &TrustState, other: &RootKey) -> Result<Bytes, Error> {
        let active = trusted.active_root();
        let now = SystemTime::now();
        let cross = match root_key(active, &self.member.keyring)? {
            Some(key) => key.cross_sign(other.cert_der(), now, CROSS_VALIDITY)?.into(),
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
        own: CustomRoot,
    ) -> Result<CertificateAuthority, Error> {
        let authority = authority_of_custom_root(&own, &self.member.keyring)?;
        let keys = pki::ca_key_digests(&authority.root, &authority.via)?;
        let mut old: Vec<_> = trusted.revoked_keys.iter().map(|(key, _)| *key).collect();
        for trusted_root in &trusted.roots {
            old.extend(pki::ca_key_digests(&trusted_root.root, &trusted_root.via)?);
        }
        if keys.iter().any(|key| old.contains(key)) {
            let why = "it uses a key of a root that is trusted or was revoked recently, so \
                       certificates signed by that key would stay valid; use a root and \
                       intermediates with new keys";
            return Err(Rejection::CertificateRejected { why: why.into() }.into());
        }
        let signing = authority.via.first().unwrap_or(&authority.root);
        let cross = match (&own.cross, root_key(&authority, &self.member.keyring)?) {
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
        let hosts = Vec::new();
        let name = String::new();
        let subject = Subject {
            cluster: self.member.cluster,
            node: self.member.me,
            role: Role::Manager,
            name,
            hosts,
        };
        let key = NodeKey::generate();
        let chain =
            self.leaf_signer().sign(authority, &subject, &key.public(), &key.request()).await?;
        let chain: Vec<Vec<u8>> = chain.iter().map(|cert| cert.to_vec()).collect();
        let roots = vec![trusted.active_root().root.to_vec()];
        check_chain(&Credentials { roots, ..Credentials::default() }, &chain, true).map_err(
            |rejection| {
                let why = format!(
                    "the cross certificate is not valid under the active root: {rejection}"
                );
                Rejection::CertificateRejected { why }
            },
        )?;
        Ok(())
    }

    /// Aborts a CA rotation and returns to the active root.
    pub(crate) async fn abort_rotation(&self) -> Result<(), Error> {
        let now = now_seconds();
        let deadline = now + i64::try_from(DEFAULT_DEADLINE).expect("the default deadline fits");
        self.propose_trust(TrustChange::Abort { deadline, now }).await
    }

    /// As the leader: takes the next step of a CA rotation.
    pub(crate) async fn advance_rotation(
        &self,
        awaited: &mut Option<AwaitedNodes>,
    ) -> Result<(), Error> {
        let rotation = self.member.read(raft_kv_store::read::trusted)?.rotation;
        match rotation.filter(|it| it.stolen && SystemTime::now() < it.deadline) {
            Some(rotation) if awaited.as_ref().is_some_and(|it| it.rotation == rotation.id) => {}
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
            RotationAction::Reissue { id, .. } => {
                self.propose_trust(TrustChange::Reissue { id }).await
            }
            RotationAction::Settle { id, pending } => {
                if let Some(awaited) = awaited.as_mut().filter(|_| !pending.is_empty())
                    && awaited.include_any(&self.member, &pending).await?
                {
                    return Ok(());
                }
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
