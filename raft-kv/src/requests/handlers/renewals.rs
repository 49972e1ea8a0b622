//! Renews the certificates of clients and workers, and provides the watch that tells them when to
//! renew. Both are shared by QUIC and gRPC.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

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
use crate::ca::rotation::renewal_period;
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::renewals::{Announcement, WatchSlot};
use crate::requests::access::worker_access::{is_direct, managers};
use crate::requests::connection::{encode_response, send_response};
use crate::requests::context::Service;
use crate::requests::opaque::Opaque;

/// Changes of the state within this period are announced together. Most of them affect only
/// individual nodes, and are of no interest to the others.
const BATCH_PERIOD: Duration = Duration::from_millis(20);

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
    /// The period within which such a node should renew, at a random moment. It ends well before
    /// the rotation's deadline, and is zero if no rotation is in progress.
    pub renew_within: Duration,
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
    announcements: watch::Receiver<Announcement>,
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

        // Start with an up-to-date state, so that the client does not return to outdated roots.
        member.barrier(member.runtime.request_timeout()).await?;
        update_announcement(member)?;
        let mut announcements = member.renewals.announcement.subscribe();
        announcements.mark_changed();

        Ok(Self {
            service: Opaque::new(Arc::downgrade(service)),
            node,
            shows_managers: is_direct(member, endpoints).await,
            announcements,
            departure: departure.boxed(),
            _slot: slot,
        })
    }

    /// Returns the current state on the first call, and waits for a change on each later call.
    /// Returns `None` if the member has fallen behind or stopped. In that case, the node should
    /// connect to another member, and must not call this method again.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the member's state cannot be read.
    pub async fn next(&mut self) -> Result<Option<ClusterTrust>, Error> {
        let is_open = tokio::select! {
            biased;
            changed = self.announcements.changed() => changed.is_ok(),
            () = &mut self.departure => false,
        };
        let Some(service) = self.service.upgrade().filter(|_| is_open) else { return Ok(None) };

        let Announcement { roots, issuing, deadline, managers } =
            self.announcements.borrow_and_update().clone();
        let nodes = service.member.read(raft_kv_store::read::node_count)?;
        let period = |deadline| renewal_period(nodes, deadline, SystemTime::now());
        Ok(Some(ClusterTrust {
            roots,
            issuing,
            renew_within: deadline.map(period).unwrap_or_default(),
            managers: if self.shows_managers { managers } else { Vec::new() },
        }))
    }
}

/// Runs one round of the background task that passes changes of the state on to the watches.
pub(crate) async fn announce_changes(member: &MemberContext) -> RoundResult {
    let mut changes = member.runtime.trust_changes();
    changes.mark_unchanged();

    if member.has_state() {
        update_announcement(member)?;
    }
    tokio::time::sleep(BATCH_PERIOD).await;
    Ok(NextRound::on_change(changes, Duration::MAX))
}

fn update_announcement(member: &MemberContext) -> Result<(), Error> {
    let read = || {
        let trusted = member.read(raft_kv_store::read::trusted)?;
        Ok(Announcement {
            roots: roots_of(&trusted),
            issuing: trusted.issuing_root().digest,
            deadline: trusted.rotation.as_ref().map(|rotation| rotation.deadline),
            managers: managers(member)?,
        })
    };

    // The state is read under the channel's lock, so that an older state cannot replace a newer one.
    let mut outcome = Ok(());
    member.renewals.announcement.send_if_modified(|announced| match read() {
        Ok(current) => std::mem::replace(announced, current) != *announced,
        Err(error) => {
            outcome = Err(error);
            false
        }
    });
    outcome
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

    while let Some(ClusterTrust { roots, issuing, renew_within, .. }) = watch.next().await? {
        let renew_within_ms = renew_within.as_millis().try_into().unwrap_or(u64::MAX);
        let roots = CaResponse::Roots { roots, issuing, renew_within_ms };
        let frame = encode_response(stream, service.ca.response(roots));
        if stream.send(frame).await.is_err() {
            break;
        }
    }
    Ok(())
}
