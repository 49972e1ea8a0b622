//! Renews this member's certificate and updates its trusted roots. On the leader, it also advances
//! CA rotations.
//!
//! The trusted roots always come from the replicated state, never from a peer. A change takes
//! effect immediately for new handshakes, and open connections that are no longer trusted are
//! closed shortly afterwards.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_kv_formats::node_config::NodeConfig;
use raft_kv_net::{Endpoint, SeenCertificate};
use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::renewal_schedule::RenewalSchedule;
use raft_kv_pki::tls::{ChainUsage, check_chain};
use raft_kv_pki::{self as pki, Credentials, Identity, NodeKey, Subject};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::StateStore;
use raft_kv_types::advice::Advice;
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{
    CertificateAuthority, CertifiedNode, Role, RootDigest, RotationPhase, TrustChange, TrustState,
};
use tokio::time::Instant;

use super::awaited_nodes::AwaitedNodes;
use super::external_signer::Signer;
use super::issue::{Ca, CertificateSpec, LeafSigner, roots_of};
use crate::error::StartError;
use crate::internal_limits::{MAX_NODE_ERROR_BYTES, MAX_VERIFIED_NODES_PER_CHANGE};
use crate::member::clock::now_seconds;
use crate::member::config::Tuning;
use crate::member::context::CATCH_UP_PAUSE;
use crate::member::disk::keystore::Keystore;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::network::addresses::{client_url, hosts_of};

/// Interval between checks during a CA rotation.
const ROTATION_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks for an expiring certificate while no rotation is in progress.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// First pause after a failure. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Interval between warnings about an expiring certificate.
const WARN_PAUSE: Duration = Duration::from_secs(3600);

/// The background task for certificates.
pub(crate) struct MemberRenewer {
    ca: Arc<Ca>,
    endpoint: Endpoint,
    /// The current leaf certificate, and when it is due for renewal.
    scheduled: Option<(Vec<u8>, RenewalSchedule)>,
    /// Delays renewals after a failure.
    renewals: RetrySchedule,
    /// The hosts that were requested in the last renewal. An external signer may omit some of them
    /// from the certificate.
    hosts: Vec<String>,
    /// When the last warning about the expiring certificate was logged.
    warned: Option<Instant>,
    /// Why the last attempt to obtain a certificate failed. This is cleared when an attempt
    /// succeeds, or when no new certificate is needed.
    failure: Option<Error>,
    /// Whether this member has caught up with the cluster. Until then, its state may contain
    /// outdated roots.
    is_caught_up: bool,
    /// The nodes that the leader waits for after a key compromise.
    awaited: Option<AwaitedNodes>,
}

/// Decides when an operation that has failed may be tried again.
pub(super) struct RetrySchedule {
    backoff: Backoff,
    /// The end of the current pause.
    not_before: Instant,
}

impl RetrySchedule {
    pub(super) fn new() -> Self {
        Self::with_pauses(FIRST_PAUSE, MAX_PAUSE)
    }

    pub(super) fn with_pauses(first: Duration, max: Duration) -> Self {
        Self { backoff: Backoff::new(first, max), not_before: Instant::now() }
    }

    pub(super) fn is_pausing(&self) -> bool {
        Instant::now() < self.not_before
    }

    pub(super) fn failed(&mut self) {
        self.not_before = Instant::now() + self.backoff.next_pause();
    }
}

impl MemberRenewer {
    pub(crate) fn new(ca: Arc<Ca>, endpoint: Endpoint) -> Self {
        Self {
            ca,
            endpoint,
            scheduled: None,
            renewals: RetrySchedule::new(),
            hosts: Vec::new(),
            warned: None,
            failure: None,
            is_caught_up: false,
            awaited: None,
        }
    }

    /// Runs one round of the background task. While it is backing off after a failure, it keeps
    /// returning that failure's error.
    pub(crate) async fn round(&mut self) -> RoundResult {
        // Subscribe first, so that no change during this round is missed.
        let mut changes = self.ca.member.runtime.trust_changes();
        changes.mark_unchanged();

        self.replace_invalid().await;
        self.is_caught_up = self.is_caught_up || self.ca.member.catches_up().await;
        let pause = if self.is_caught_up { self.check().await? } else { CATCH_UP_PAUSE };

        match &self.failure {
            Some(error) => Err(error.clone().into()),
            None => Ok(NextRound::on_change(changes, pause)),
        }
    }

    /// Brings this member's roots and certificate up to date with the state. Returns the pause
    /// before the next check.
    async fn check(&mut self) -> Result<Duration, Error> {
        let trusted = self.ca.member.read(raft_kv_store::read::trusted)?;
        self.ca.member.trust.set_stolen_cross(&trusted.stolen_cross)?;
        self.update_roots(&trusted)?;
        self.renew(&trusted).await?;

        let is_rotating = trusted.rotation.is_some() || trusted.rotation_requested;
        let pause = if is_rotating { ROTATION_INTERVAL } else { IDLE_INTERVAL };

        if trusted.rotation.is_some() {
            self.report_verified(&trusted).await?;
        }
        if self.ca.member.leads() {
            self.ca.advance_rotation(&mut self.awaited).await?;
            self.ca.complete_purge().await?;
        }
        self.confirm_new_keys().await?;

        // Enrolling a fleet causes many changes in quick succession. Pause, so that the next round
        // handles several at once.
        tokio::time::sleep(self.endpoint.pause_after_pass()).await;
        Ok(pause)
    }

    /// Issues a new certificate for this member's key if the current certificate has expired, or
    /// was issued while a clock was ahead. The other members reject such a certificate, so this
    /// member cannot reach a quorum and must sign the replacement itself. The replacement is then
    /// renewed in the usual way.
    async fn replace_invalid(&mut self) {
        let member = &self.ca.member;
        let credentials = member.trust.credentials();
        // A member without data has no signing key.
        let is_possible = member.has_state() && !self.renewals.is_pausing();
        if is_valid_now(&credentials) || !is_possible {
            return;
        }

        let replaced = async {
            let (trusted, predecessors) = member.read(|view| {
                Ok((raft_kv_store::read::trusted(view)?, raft_kv_store::read::predecessors(view)?))
            })?;
            let mut hosts = hosts_of(&member.started_with.addr, &member.started_with.client_url);
            hosts.extend(predecessors.into_iter().map(pki::predecessor_dns_name));
            let signer = self.ca.leaf_signer();
            self.apply_credentials(
                reissued(credentials, hosts, trusted.issuing_root(), &signer).await?,
            )
        };
        match replaced.await {
            Ok(()) => {
                self.failure = None;
                tracing::warn!(
                    "replaced this member's certificate, which was not valid at this time"
                );
            }
            Err(error) => self.back_off(error),
        }
    }

    /// Delays the next attempt after a failure.
    fn back_off(&mut self, error: Error) {
        self.failure = Some(error);
        self.renewals.failed();
    }

    /// Applies the trusted roots of the state.
    fn update_roots(&self, trusted: &TrustState) -> Result<(), Error> {
        let now = now_seconds();
        let old = self.ca.member.trust.credentials();
        let replaced = trusted.replaced.iter().map(CertificateAuthority::signing_certificate);
        let revoked_keys = trusted.revoked_keys.iter().filter(|(_, until)| *until > now);
        let credentials = Credentials {
            roots: roots_of(trusted).iter().map(|cert| cert.to_vec()).collect(),
            revoked_keys: revoked_keys.map(|(key, _)| *key).collect(),
            replaced_roots: replaced.map(|cert| cert.to_vec()).collect(),
            ..old.clone()
        };
        if old == credentials {
            return Ok(());
        }

        self.apply_credentials(credentials)?;
        tracing::info!(
            trust_revision = trusted.trust_revision,
            roots = trusted.roots.len(),
            "the trusted roots have changed"
        );
        Ok(())
    }

    fn apply_credentials(&self, credentials: Credentials) -> Result<(), Error> {
        self.ca.switch_credentials(credentials, &self.endpoint)
    }

    /// Renews this member's certificate if it is due, if its root is being replaced, or if it does
    /// not name all of the member's hosts.
    async fn renew(&mut self, trusted: &TrustState) -> Result<(), Error> {
        let credentials = self.ca.member.trust.credentials();
        let leaf = credentials.chain.first().cloned().unwrap_or_default();
        // The renewal time is randomized, so choose it only once for each certificate.
        let schedule = match &self.scheduled {
            Some((scheduled, schedule)) if *scheduled == leaf => *schedule,
            _ => RenewalSchedule::of(&credentials)?,
        };
        self.scheduled = Some((leaf.clone(), schedule));

        let authority = trusted.issuing_root();
        let has_migrated = self.is_recorded_under(authority, &leaf)?;
        let hosts = self.wanted_hosts()?;
        let lacks_host = !self.names_all(&credentials, &hosts) && hosts != self.hosts;
        let is_due = schedule.wait(SystemTime::now()).is_none();
        if has_migrated {
            self.update_chain(&credentials, authority)?;
        }
        if is_due {
            self.warn_of_expiry(&leaf)?;
        }

        // The new root issues nothing while it is being introduced.
        let is_introducing = trusted
            .rotation
            .as_ref()
            .is_some_and(|rotation| rotation.phase == RotationPhase::Introduce);
        let must_migrate = !has_migrated && !is_introducing;
        if !must_migrate && !is_due && !lacks_host {
            self.failure.take_if(|_| is_valid_now(&credentials));
            return Ok(());
        }
        if self.renewals.is_pausing() {
            return Ok(());
        }

        tracing::debug!(?must_migrate, ?is_due, ?lacks_host, "renewing");
        // If only a host is missing, keep the key, because members that are offline would not
        // recognize a new key.
        let keep_key = has_migrated && !is_due;
        match self.request_certificate(credentials, hosts.clone(), keep_key).await {
            Ok(()) => {
                self.hosts = hosts;
                self.renewals = RetrySchedule::new();
                self.failure = None;
                tracing::info!(root = %authority.digest, "renewed this member's certificate");
            }
            Err(error) => self.record_failure(error).await,
        }
        Ok(())
    }

    /// Whether the state records `leaf` as this member's newest certificate, issued by `authority`.
    /// This can be false even after a renewal, because the newest certificate may never have
    /// reached this member.
    fn is_recorded_under(
        &self,
        authority: &CertificateAuthority,
        leaf: &[u8],
    ) -> Result<bool, Error> {
        let record = self.own_record()?;
        let (serial, key) = (pki::certificate_serial(leaf)?, pki::key_digest_of(leaf)?);
        Ok(record.is_some_and(|record| {
            record.issuer == authority.digest && record.serial == serial && record.key == key
        }))
    }

    fn own_record(&self) -> Result<Option<CertifiedNode>, Error> {
        self.ca.member.read(|view| raft_kv_store::read::node(view, self.ca.member.me))
    }

    /// The hosts that this member's certificate should name.
    fn wanted_hosts(&self) -> Result<Vec<String>, Error> {
        let own = self.ca.member.record()?;
        Ok(hosts_of(&own.addr, &own.client_url))
    }

    fn names_all(&self, credentials: &Credentials, hosts: &[String]) -> bool {
        // The chain also contains the certificates with host names.
        let is_named =
            |name| credentials.chain.iter().any(|cert| pki::has_alternative_name(cert, name));
        pki::leaf_host_names(hosts).iter().all(|name| is_named(name))
    }

    /// Backs off, and records the error in the Raft log so that the rotation's status shows it.
    async fn record_failure(&mut self, error: Error) {
        // A character takes at most four bytes in UTF-8.
        let text = error.to_string().chars().take(MAX_NODE_ERROR_BYTES / 4).collect();
        self.back_off(error);

        // If this fails, the first error is still the one to report.
        let failed = TrustChange::Failed { id: self.ca.member.me, error: text };
        let _ = self.ca.propose_trust(failed).await;
    }

    /// Updates the certificates that are sent after the leaf, which `authority` issued. The
    /// cross-signed certificates that lead to earlier roots eventually expire, and must not be sent
    /// once a stolen root has been replaced.
    fn update_chain(
        &self,
        old: &Credentials,
        authority: &CertificateAuthority,
    ) -> Result<(), Error> {
        let above = pki::certificates_above_leaf(authority, SystemTime::now())?;
        let above: Vec<_> = above.iter().map(|cert| cert.to_vec()).collect();
        let (own, hosts) = old.split_chain();
        let chain = [&own[..1], &above, hosts].concat();

        if chain == old.chain {
            Ok(())
        } else {
            self.apply_credentials(Credentials { chain, ..old.clone() })
        }
    }

    /// Logs a warning if the certificate expires soon and its renewal is failing. The warning is
    /// repeated at most once per [`WARN_PAUSE`].
    fn warn_of_expiry(&mut self, leaf: &[u8]) -> Result<(), Error> {
        let Some(why) = &self.failure else { return Ok(()) };
        let now = SystemTime::now();
        let (from, until) = pki::certificate_validity(leaf)?;
        let has_warned_recently = self.warned.is_some_and(|at| at.elapsed() < WARN_PAUSE);
        if pki::is_renewal_due(from, until, now) && !has_warned_recently {
            self.warned = Some(Instant::now());
            let left = until.duration_since(now).unwrap_or_default().as_secs();
            tracing::warn!(
                minutes_left = left / 60,
                %why,
                "this member's certificate expires soon and could not be renewed yet"
            );
        }
        Ok(())
    }

    /// Obtains a new certificate, which is recorded in the log, and starts to use it.
    async fn request_certificate(
        &self,
        old: Credentials,
        hosts: Vec<String>,
        keep_key: bool,
    ) -> Result<(), Error> {
        let ca = &self.ca;
        let key = if keep_key { NodeKey::from_der(&old.key)? } else { NodeKey::generate() };
        let own = CertificateSpec::new(ca.member.me, Role::Manager, ca.member.name.clone());
        let wanted =
            CertificateSpec { hosts, replaces: Some(pki::key_digest_of(&old.chain[0])?), ..own };

        let issued = ca.issue_request(&wanted, &key.request()).await?;
        let chain = issued.chain.iter().map(|cert| cert.to_vec()).collect();
        self.apply_credentials(Credentials { chain, key: key.der().to_vec(), ..old })
    }

    /// Records in the log which nodes are using their newest certificates, so that their previous
    /// certificates can be retired. This member includes itself, because it has stored its own
    /// certificate.
    async fn confirm_new_keys(&self) -> Result<(), Error> {
        let trust = &self.ca.member.trust;
        let mut new_keys = trust.take_new_keys();
        new_keys.insert((self.ca.member.me, pki::key_digest_of(&trust.credentials().chain[0])?));

        let confirmed = self.ca.member.read(|view| {
            let mut confirmed = Vec::new();
            for (id, key) in new_keys {
                let record = raft_kv_store::read::node(view, id)?;
                if record.is_some_and(|record| record.is_confirmed_by(&key)) {
                    confirmed.push((id, key));
                }
            }
            Ok(confirmed)
        })?;

        // Put the keys back, so that they are retried until the state includes them.
        for (id, key) in confirmed.iter() {
            trust.note_new_key(*id, *key);
        }
        for nodes in confirmed.chunks(MAX_VERIFIED_NODES_PER_CHANGE) {
            let change = TrustChange::Confirmed { nodes: nodes.to_vec(), now: now_seconds() };
            self.ca.propose_trust(change).await?;
        }
        Ok(())
    }

    /// Records in the log which nodes' new certificates this member has verified. Only then does a
    /// node count as migrated, because a certificate that was issued may never have reached its
    /// node.
    async fn report_verified(&self, trusted: &TrustState) -> Result<(), Error> {
        self.endpoint.record_certificate();
        let mut seen_certificates = self.ca.member.trust.take_seen_certificates();
        seen_certificates.extend(self.own_certificate_if_alone()?);

        let is_trusted =
            |root: &RootDigest| trusted.roots.iter().any(|known| known.digest == *root);
        let verified = self.ca.member.read(|view| {
            let mut verified = Vec::new();
            for seen_certificates in seen_certificates
                .iter()
                .filter(|seen_certificates| is_trusted(&seen_certificates.root))
            {
                let record = raft_kv_store::read::node(view, seen_certificates.node)?;
                verified.extend(record.filter(|record| verifies(seen_certificates, record)));
            }
            Ok(verified)
        })?;

        for nodes in verified.chunks(MAX_VERIFIED_NODES_PER_CHANGE) {
            self.ca.propose_trust(TrustChange::verified(nodes)).await?;
        }
        Ok(())
    }

    /// If this member is alone, no other member can report its certificate.
    fn own_certificate_if_alone(&self) -> Result<Option<SeenCertificate>, Error> {
        let member = &self.ca.member;
        if member.read(raft_kv_store::read::joined_members)? != 1 {
            return Ok(None);
        }

        let Some(record) = self.own_record()? else { return Ok(None) };
        let leaf = member.trust.credentials().chain.first().cloned().unwrap_or_default();
        let is_in_use = pki::certificate_serial(&leaf).is_ok_and(|serial| serial == record.serial);
        Ok(is_in_use.then_some(SeenCertificate {
            node: member.me,
            root: record.issuer,
            key: record.key,
        }))
    }
}

impl Ca {
    /// Switches this member to `credentials`. They are saved first, because after a crash the
    /// member must still have the key that other members have seen.
    pub(super) fn switch_credentials(
        &self,
        credentials: Credentials,
        endpoint: &Endpoint,
    ) -> Result<(), Error> {
        self.on_disk(|keystore| keystore.save(&credentials))?;
        self.member.trust.swap(credentials)?;
        self.member.recheck(endpoint);
        Ok(())
    }
}

/// Whether `seen` is the first evidence that a node uses the certificate in its record.
///
/// Only the newest key counts, because a node may have lost that key in a crash and still be using
/// an older key. After a lost response or concurrent requests, several certificates may exist for
/// the newest key, and any of them counts.
fn verifies(seen: &SeenCertificate, record: &CertifiedNode) -> bool {
    record.issuer == seen.root && record.verified != Some(seen.root) && record.key == seen.key
}

/// Whether this member's certificate is valid now. If it is not valid yet, it was issued while a
/// clock was ahead.
fn is_valid_now(credentials: &Credentials) -> bool {
    let now = SystemTime::now();
    let leaf = credentials.chain.first().map(Vec::as_slice).unwrap_or_default();
    pki::certificate_validity(leaf).is_ok_and(|(from, until)| from <= now && now < until)
}

/// Returns the replaced roots whose certificates a member accepts until it has caught up, because
/// it may need nodes with such certificates to form a quorum.
///
/// `known` is the member's state, which can be older than the trusted roots in its files. Stolen
/// roots are recognized and left out because the member's own chain leads to every replaced root
/// except those.
pub(crate) fn replaced_roots(known: &TrustState, own: &Credentials) -> Vec<Vec<u8>> {
    let was_not_stolen = |authority: &&CertificateAuthority| {
        let only = Credentials { roots: vec![authority.root.to_vec()], ..Credentials::default() };
        check_chain(&only, &own.chain, ChainUsage::Client).is_ok()
    };

    let accepted = known.roots.iter().chain(&known.replaced).filter(was_not_stolen);
    let signing = accepted.map(|authority| authority.signing_certificate().to_vec());
    signing.filter(|cert| !own.roots.contains(cert)).collect()
}

/// Issues a new certificate for a member's existing key, without recording it in the log. This
/// works because the other members identify the member by its key.
async fn reissued(
    credentials: Credentials,
    hosts: Vec<String>,
    authority: &CertificateAuthority,
    leaf_signer: &LeafSigner<'_>,
) -> Result<Credentials, Error> {
    let Identity { cluster, node, role } = credentials.identity()?;
    let own = NodeKey::from_der(&credentials.key)?;
    let subject = Subject { cluster, node, role, name: String::new(), hosts };
    let chain = leaf_signer.sign(authority, &subject, &own.public(), &own.request()).await?;
    Ok(Credentials { chain: chain.iter().map(|cert| cert.to_vec()).collect(), ..credentials })
}

/// Renews a member's certificate at startup if it is not valid, because it expired while the member
/// was offline or was issued while a clock was ahead. The member can do this on its own, because it
/// holds the CA key or has an external signer, and the other members know its key.
///
/// The certificate is recorded in the log as soon as there is a quorum. A whole cluster can
/// therefore restart even if all of its certificates are invalid.
///
/// # Errors
/// Returns [`Rejection::CertificateRejected`] if the member has no data, or if the signing key is
/// external and the member has no external signer. However, a member with a token starts anyway,
/// and obtains a certificate from another member. Errors from the external signer are returned too.
pub(crate) async fn renew_invalid(
    keystore: &Keystore,
    external: Option<&Signer>,
    state: &StateDb,
    node: &NodeConfig,
    tuning: &Tuning,
    has_token: bool,
) -> Result<Credentials, StartError> {
    let credentials = keystore.load()?;
    let held = |view: &dyn raft_kv_store::StateView| {
        if raft_kv_store::read::holds_state(view)? {
            raft_kv_store::read::trusted(view).map(Some)
        } else {
            Ok(None)
        }
    };
    let trusted = if is_valid_now(&credentials) { None } else { state.view(held)? };

    let authority = trusted.as_ref().map(TrustState::issuing_root);
    let has_external_key = authority.is_some_and(|authority| authority.key.is_none());
    let can_sign = !has_external_key || external.is_some();
    let (true, Some(authority)) = (can_sign, authority) else {
        if has_token {
            return Ok(credentials);
        }
        let advice = if has_external_key {
            format!(
                "start it with {}, or readmit it with a token: {}",
                Advice::ExternalSigner,
                Advice::Readmission
            )
        } else {
            format!("readmit it with a token: {}", Advice::Readmission)
        };
        credentials.check_date(SystemTime::now(), &advice)?;
        return Ok(credentials);
    };

    let mut hosts = hosts_of(&node.advertise_addr, &client_url(node.client.as_ref()));
    let predecessors = state.view(raft_kv_store::read::predecessors)?;
    hosts.extend(predecessors.into_iter().map(pki::predecessor_dns_name));
    let signer =
        LeafSigner { keyring: &keystore.keyring(), external, validity: tuning.leaf_validity };
    let renewed = match reissued(credentials, hosts, authority, &signer).await {
        Ok(renewed) => renewed,
        Err(Error::Rejected(rejection)) => return Err(rejection.into()),
        Err(other) => return Err(Rejection::CertificateRejected { why: other.to_string() }.into()),
    };

    keystore.save(&renewed)?;
    tracing::warn!("renewed this member's certificate, which was not valid at this time");
    Ok(renewed)
}

#[cfg(test)]
mod tests {
    use raft_kv_pki::Sha256Digest;
    use raft_kv_types::ext::CertifiedNodeExt;
    use raft_kv_types::{KeyDigest, NodeId, Role};

    use super::*;

    #[test]
    fn an_older_certificate_of_the_same_root_verifies_no_node() {
        let (node, root) = (NodeId(2), RootDigest([1; 32]));
        let new = CertifiedNode::new(node, Role::Worker, "worker".to_owned(), root);
        let record = CertifiedNode { key: KeyDigest::of(b"newest"), verified: None, ..new };

        assert!(verifies(&SeenCertificate { node, root, key: record.key }, &record));
        assert!(!verifies(&SeenCertificate { node, root, key: KeyDigest::of(b"older") }, &record));
    }
}
