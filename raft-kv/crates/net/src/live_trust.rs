//! The credentials, trusted roots and admitted peers of a running node, all of which can be
//! replaced while the node is serving requests.
//!
//! Each handshake uses the current values. A change does not affect open connections until
//! [`Endpoint::recheck`](crate::Endpoint::recheck) is called, which closes the connections whose
//! peer is no longer admitted.
//!
//! The cluster tracks two facts about a peer's certificate:
//! - The certificate is *verified* once a member has seen it in a handshake. A root rotation waits
//!   for this.
//! - Its key is *confirmed* once the log records that the key is in use. The node's previous key
//!   can then no longer renew the certificate.
//!
//! The rules that admit a peer are in `admission.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_pki::{Credentials, Identity, RootDigest};
use raft_kv_types::error::Rejection;
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{CertifiedNode, ClusterId, KeyDigest, NodeId, NodeStanding};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use tokio::sync::{Notify, watch};

use crate::access::Access;
use crate::earlier_keys::EarlierKeys;
use crate::etcd_client_tls::EtcdClientTls;
use crate::tls_credentials::TlsCredentials;

type StandingLookup = Box<dyn Fn(&Identity) -> NodeStanding + Send + Sync>;
type PredecessorCheck = Box<dyn Fn(ClusterId) -> bool + Send + Sync>;
type RecordLookup = Box<dyn Fn(NodeId) -> Option<CertifiedNode> + Send + Sync>;

/// The maximum number of verified certificates that are buffered until they are collected.
const MAX_SEEN_CERTIFICATES: usize = 4096;

/// A certificate that was verified in a handshake.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SeenCertificate {
    /// The node it was issued to.
    pub node: NodeId,
    /// The root that its chain leads to.
    pub root: RootDigest,
    /// Digest of its public key.
    pub key: KeyDigest,
}

/// The managers that the local state does not include, or includes with another key.
#[derive(Default)]
pub(crate) struct UnknownManagers {
    /// The managers that have tried to connect since they were last collected.
    pub(crate) waiting: Mutex<BTreeSet<NodeId>>,
    pub(crate) has_waiting: Notify,
    /// The managers that are admitted provisionally, each with one key.
    pub(crate) provisional: Mutex<BTreeMap<NodeId, (KeyDigest, Access)>>,
}

/// A node's current certificate, its trusted roots, and the rules that admit peers. Clones share
/// the same state.
#[derive(Clone)]
pub struct LiveTrust {
    trust: Arc<ArcSwap<TlsCredentials>>,
    standing: Arc<ArcSwap<StandingLookup>>,
    is_predecessor: Arc<ArcSwap<PredecessorCheck>>,
    record: Arc<ArcSwap<RecordLookup>>,
    etcd_clients: Arc<ArcSwap<EtcdClientTls>>,
    /// Whether the etcd listener withholds the certificate that lists this member's IP addresses.
    hides_addresses: Arc<AtomicBool>,
    /// See [`TrustState::stolen_cross`](raft_kv_types::TrustState::stolen_cross).
    stolen_cross: Arc<Mutex<Vec<CertificateDer<'static>>>>,
    /// Verified certificates, collected while more than one root is trusted.
    seen: Arc<Mutex<BTreeSet<SeenCertificate>>>,
    /// Nodes that have used the key of their newest certificate for the first time.
    new_keys: Arc<Mutex<BTreeSet<(NodeId, KeyDigest)>>>,
    pub(crate) earlier_keys: Arc<EarlierKeys>,
    pub(crate) unknown_managers: Arc<UnknownManagers>,
    changes: watch::Sender<u64>,
}

impl LiveTrust {
    /// The identity of this node.
    pub fn identity(&self) -> Identity {
        self.trust.load().identity
    }

    /// The current credentials.
    pub fn credentials(&self) -> Credentials {
        self.trust.load().credentials.clone()
    }

    /// Returns a counter that increases whenever an admitted peer may have lost its access, because
    /// the credentials or the trusted roots have changed or a node was removed. Check open
    /// connections whenever it changes.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(crate) fn subscribers(&self) -> usize {
        self.changes.receiver_count()
    }
}

/// These methods are needed only by the member itself and by its listeners.
impl LiveTrust {
    /// Creates the state with `credentials`. All peers with a valid certificate chain are admitted.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if the credentials can't be used.
    pub fn new(credentials: Credentials) -> Result<Self, Rejection> {
        let standing: StandingLookup = Box::new(|identity| NodeStanding::Known(identity.role));
        let is_predecessor: PredecessorCheck = Box::new(|_| false);
        let record: RecordLookup = Box::new(|_| None);
        Ok(Self {
            trust: Arc::new(ArcSwap::from_pointee(TlsCredentials::new(credentials)?)),
            standing: Arc::new(ArcSwap::from_pointee(standing)),
            is_predecessor: Arc::new(ArcSwap::from_pointee(is_predecessor)),
            record: Arc::new(ArcSwap::from_pointee(record)),
            etcd_clients: Arc::default(),
            hides_addresses: Arc::default(),
            stolen_cross: Arc::default(),
            seen: Arc::default(),
            new_keys: Arc::default(),
            earlier_keys: Arc::default(),
            unknown_managers: Arc::default(),
            changes: watch::Sender::new(0),
        })
    }

    /// Uses `credentials`, including their trusted roots, for all new handshakes.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if the credentials can't be used or belong to another
    /// node or cluster. In that case, the old credentials stay in use.
    pub fn swap(&self, credentials: Credentials) -> Result<(), Rejection> {
        let old = self.identity();
        let new = TlsCredentials::new(credentials)?;
        if (new.identity.cluster, new.identity.node) != (old.cluster, old.node) {
            return Err(Rejection::CertificateRejected {
                why: "it belongs to another node or cluster".into(),
            });
        }

        self.trust.store(Arc::new(new));
        self.note_change();
        Ok(())
    }

    /// Sets the function that decides which peers are admitted after their chain was verified. It
    /// is called in each handshake and must be fast.
    pub fn set_standing(
        &self,
        standing: impl Fn(&Identity) -> NodeStanding + Send + Sync + 'static,
    ) {
        self.standing.store(Arc::new(Box::new(standing)));
        self.note_change();
    }

    /// Sets the function that recognizes the clusters from which this one was restored. It is
    /// called only for certificates of other clusters.
    pub fn set_predecessors(
        &self,
        is_predecessor: impl Fn(ClusterId) -> bool + Send + Sync + 'static,
    ) {
        self.is_predecessor.store(Arc::new(Box::new(is_predecessor)));
    }

    /// Sets the function that returns the record of a node, with the key that it must use. Nodes
    /// without a record may use any key. The function is called in each handshake and must be fast.
    pub fn set_records(
        &self,
        record: impl Fn(NodeId) -> Option<CertifiedNode> + Send + Sync + 'static,
    ) {
        self.record.store(Arc::new(Box::new(record)));
        self.note_change();
    }

    /// Sets the client CA and the server certificate of the etcd listener. Clients whose CA has
    /// been removed lose their access.
    pub fn set_etcd_client_tls(&self, tls: EtcdClientTls) {
        self.etcd_clients.store(Arc::new(tls));
        self.note_change();
    }

    /// Stops presenting the certificate that lists this member's IP addresses. Clients that verify
    /// host names must then connect by name.
    pub fn hide_addresses(&self) {
        self.hides_addresses.store(true, Ordering::Relaxed);
    }

    /// Whether [`hide_addresses`](Self::hide_addresses) was called.
    pub fn hides_addresses(&self) -> bool {
        self.hides_addresses.load(Ordering::Relaxed)
    }

    /// Sets the cross-signed certificates that are presented only to joining nodes, which have no
    /// certificate yet.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if one can't be read.
    pub fn set_stolen_cross(&self, chains: &[Bytes]) -> Result<(), Rejection> {
        let mut certs = Vec::new();
        for chain in chains {
            certs.extend(raft_kv_pki::split_certificates(chain)?);
        }
        *self.stolen_cross.lock() = certs.iter().map(|cert| cert.to_vec().into()).collect();
        Ok(())
    }

    pub(crate) fn key_for_joiners(&self) -> Arc<CertifiedKey> {
        let mut key = CertifiedKey::clone(&self.current().key_for_joiners);
        key.cert.extend_from_slice(&self.stolen_cross.lock());
        Arc::new(key)
    }

    pub(crate) fn etcd_client_tls(&self) -> Arc<EtcdClientTls> {
        self.etcd_clients.load_full()
    }

    pub(crate) fn record(&self, node: NodeId) -> Option<CertifiedNode> {
        (self.record.load())(node)
    }

    /// Whether this cluster was restored from `cluster`.
    pub(crate) fn is_predecessor(&self, cluster: ClusterId) -> bool {
        (self.is_predecessor.load())(cluster)
    }

    /// Reports that the set of removed nodes may have changed.
    pub fn note_change(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns the status of a node with a valid chain, according to the local state.
    pub fn standing(&self, identity: &Identity) -> NodeStanding {
        (self.standing.load())(identity)
    }

    /// Returns whether the node's record accepts `key`, or `key` is this member's current key.
    pub fn knows_key(&self, node: NodeId, key: &KeyDigest) -> bool {
        self.is_own_key(key)
            || self.record(node).is_some_and(|record| record.accepts_key(key, SystemTime::now()))
    }

    /// Whether this is the key that this member uses now.
    pub(crate) fn is_own_key(&self, key: &KeyDigest) -> bool {
        let current = self.current();
        let own_leaf = current.credentials.chain.first();
        own_leaf.and_then(|leaf| raft_kv_pki::key_digest_of(leaf).ok()) == Some(*key)
    }

    /// Returns whether the node has started to use a newer certificate than the certificate with
    /// `key`.
    pub(crate) fn is_replaced(&self, node: NodeId, key: &KeyDigest) -> bool {
        self.record(node).is_some_and(|record| record.key != *key && record.replaced.is_some())
    }

    /// Records that a node's certificate was verified. This notes the first use of a new key and,
    /// while more than one root is trusted, the root that the certificate's chain leads to.
    pub(crate) fn record_certificate(
        &self,
        identity: &Identity,
        key: &KeyDigest,
        chain: &[CertificateDer<'_>],
    ) {
        let node = identity.node;
        let key = *key;
        let record = self.record(node);
        if record.as_ref().is_some_and(|record| record.is_confirmed_by(&key)) {
            self.note_new_key(node, key);
        }

        let trust = self.current();
        let is_already_verified = record
            .is_some_and(|record| record.key == key && record.verified == Some(record.issuer));
        if !trust.verifier.trusts_several() || is_already_verified {
            return;
        }

        if let Some(root) = trust.verifier.direct_root(chain) {
            let mut seen = self.seen.lock();
            if seen.len() < MAX_SEEN_CERTIFICATES {
                seen.insert(SeenCertificate { node, root, key });
            }
        }
    }

    /// Records that a node has used `key` for the first time.
    pub fn note_new_key(&self, node: NodeId, key: KeyDigest) {
        let mut new_keys = self.new_keys.lock();
        if new_keys.len() < MAX_SEEN_CERTIFICATES {
            new_keys.insert((node, key));
        }
    }

    /// Returns the keys that nodes have used for the first time since the last call.
    pub fn take_new_keys(&self) -> BTreeSet<(NodeId, KeyDigest)> {
        std::mem::take(&mut self.new_keys.lock())
    }

    /// Returns the keys of the [earlier certificates](CertifiedNode::earlier) with which clients
    /// have been connected to this member within the last minute.
    pub fn earlier_keys_in_use(&self) -> Vec<KeyDigest> {
        self.earlier_keys.in_use(tokio::time::Instant::now())
    }

    /// Returns the certificates verified since the last call. Processes of the same node may use
    /// different certificates.
    pub fn take_seen_certificates(&self) -> BTreeSet<SeenCertificate> {
        std::mem::take(&mut self.seen.lock())
    }

    /// The certificate that this node presents, in DER.
    pub(crate) fn leaf(&self) -> Vec<u8> {
        self.trust.load().credentials.chain.first().cloned().unwrap_or_default()
    }

    pub(crate) fn current(&self) -> Arc<TlsCredentials> {
        self.trust.load_full()
    }
}

impl std::fmt::Debug for LiveTrust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LiveTrust").field(&self.identity()).finish()
    }
}
