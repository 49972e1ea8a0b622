//! Renews the certificates of clients and workers, and provides the watch that tells them when to
//! renew. Both are shared by QUIC and gRPC.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raft_kv_formats::messages::ServiceResult;
use raft_kv_net::{ClientCertificate, RequestStream};
use raft_kv_pki as pki;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{CaResponse, NodeId, RootDigest};
use tokio::sync::watch;

use crate::ca::issue::{Ca, roots_of};
use crate::member::renewals::WatchSlot;
use crate::service::access::worker_access::{is_direct, managers};
use crate::service::connection::{encode_response, send_response};
use crate::service::context::Service;
use crate::service::opaque::Opaque;

/// Changes within this period are reported together. Most changes affect only individual nodes, and
/// are of no interest to other clients.
const BATCH_PERIOD: Duration = Duration::from_millis(20);
/// Each renewal wakes every node's watch, so the period grows with the number of nodes. Each watch
/// waits for a random fraction of it, so that a whole fleet does not renew at the same moment.
const BATCH_PERIOD_PER_NODE: Duration = Duration::from_millis(20);

/// The error for a caller that has no certificate from this cluster.
pub(crate) fn no_certificate() -> Rejection {
    Rejection::NotAllowed { role: "missing".into() }
}

fn rejected(why: &str) -> ServiceResult {
    Err(Rejection::CertificateRejected { why: why.into() }.into())
}

/// Issues a new certificate for the node that has presented `certificate`.
pub(crate) async fn renew(
    ca: &Ca,
    certificate: Option<&ClientCertificate>,
    request: &[u8],
) -> ServiceResult {
    let certificate = certificate.ok_or_else(no_certificate)?;
    let (identity, shown) = (certificate.identity(), certificate.key().ok_or_else(no_certificate)?);

    pki::request_public_key(request)?;
    ca.member.barrier(ca.member.runtime.request_timeout()).await?;

    let (member, record) = ca.member.node_records(identity.node)?;
    if member.is_some() {
        return rejected("a member renews its own certificate while it is running");
    }
    let Some(record) = record else {
        return rejected(&format!(
            "the cluster does not know this node; enroll it again with {}",
            Advice::Enroll
        ));
    };

    let issued = ca.renewed(&record, shown, request).await?;
    ca.response(issued.into())
}

/// The trust information that a node needs in order to stay in its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ClusterTrust {
    /// All trusted roots, in DER form.
    pub roots: Vec<Bytes>,
    /// The root that issues certificates now. A node whose certificate was issued by another root
    /// must renew it.
    pub issuing: RootDigest,
    /// The client addresses of the voters, as `HOST:PORT`. Empty if the node may not learn them.
    pub managers: Vec<String>,
}

/// Watches the [`ClusterTrust`] on behalf of one node. While the watch exists, the node counts as
/// renewing its certificate automatically, so a rotation after a key compromise waits for it.
pub struct TrustWatch {
    service: Opaque<Weak<Service>>,
    node: NodeId,
    /// Whether the node may learn where the managers are.
    shows_managers: bool,
    last: Option<ClusterTrust>,
    changes: watch::Receiver<u64>,
    /// Completes when the member falls behind or stops.
    departure: BoxFuture<'static, ()>,
    _slot: WatchSlot,
}

impl TrustWatch {
    /// Begins a watch for `node`, which says that it connects to `endpoints`.
    pub(crate) async fn open(
        service: &Arc<Service>,
        node: NodeId,
        endpoints: Vec<String>,
    ) -> Result<Self, Error> {
        let member = &service.member;
        let slot = member.renewals.admit_watch(node)?;
        let (freshness, mut ended) = (member.freshness.clone(), member.runtime.ended());
        let departure = async move {
            tokio::select! {
                _ = freshness.lagging() => {}
                _ = ended.wait_for(Option::is_some) => {}
            }
        };
        let mut watch = Self {
            service: Opaque::new(Arc::downgrade(service)),
            node,
            shows_managers: false,
            last: None,
            changes: member.runtime.trust_changes(),
            departure: departure.boxed(),
            _slot: slot,
        };

        // Start with an up-to-date state, so that the client does not return to outdated roots.
        member.barrier(member.runtime.request_timeout()).await?;
        watch.shows_managers = is_direct(member, endpoints).await;
        Ok(watch)
    }

    /// Returns the current state on the first call, and waits for a change on each later call.
    /// Returns `None` if the member has fallen behind or stopped. In that case, the node should
    /// connect to another member, and must not call this method again.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the member's state cannot be read.
    pub async fn next(&mut self) -> Result<Option<ClusterTrust>, Error> {
        loop {
            // This comes before the state is read, so that no later change is missed.
            self.changes.mark_unchanged();
            let Some((trust, delay)) = self.read()? else { return Ok(None) };
            if self.last.as_ref() != Some(&trust) {
                self.last = Some(trust.clone());
                return Ok(Some(trust));
            }

            let changed = async {
                self.changes.changed().await.ok()?;
                tokio::time::sleep(delay).await;
                Some(())
            };
            tokio::select! {
                () = &mut self.departure => return Ok(None),
                changed = changed => if changed.is_none() { return Ok(None) },
            }
        }
    }

    /// Returns the current state, and how long to wait for further changes after the next change.
    fn read(&self) -> Result<Option<(ClusterTrust, Duration)>, Error> {
        let Some(service) = self.service.upgrade() else { return Ok(None) };
        let member = &service.member;
        let trusted = member.read(raft_kv_store::read::trusted)?;
        let trust = ClusterTrust {
            roots: roots_of(&trusted),
            issuing: trusted.issuing_root().digest,
            managers: if self.shows_managers { managers(member)? } else { Vec::new() },
        };

        let spread = BATCH_PERIOD_PER_NODE * member.renewals.watching_node_count() as u32;
        Ok(Some((trust, BATCH_PERIOD + spread.mul_f64(rand::random()))))
    }
}

impl std::fmt::Debug for TrustWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TrustWatch").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Serves a [`TrustWatch`] over QUIC until the client disconnects, or the member falls behind or
/// stops.
pub(crate) async fn follow(service: &Arc<Service>, mut stream: RequestStream) {
    let stopped = stream.stopped();
    let sent = tokio::select! {
        () = stopped => return,
        sent = send_trust(service, &mut stream) => sent,
    };
    match sent {
        // The next stream begins with a barrier, which sends the client to another member.
        Ok(()) => stream.finish(),
        Err(error) => send_response(&mut stream, Err(error)).await,
    }
}

/// Sends the roots now, and again after each change.
async fn send_trust(service: &Arc<Service>, stream: &mut RequestStream) -> Result<(), Error> {
    let node = stream.identity.ok_or_else(no_certificate)?.node;
    let mut watch = TrustWatch::open(service, node, Vec::new()).await?;

    while let Some(ClusterTrust { roots, issuing, .. }) = watch.next().await? {
        let roots = CaResponse::Certificate { chain: Vec::new(), roots, issuing };
        let frame = encode_response(stream, service.ca.response(roots));
        if stream.send(frame).await.is_err() {
            break;
        }
    }
    Ok(())
}
