//! Certificate renewals of clients and workers over QUIC, and the stream that tells them when they
//! have to renew.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_net::{RequestStream, pki};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{CaResponse, Header, ManagerAddress, NodeId, Role};
use tokio::sync::{Semaphore, watch};

use crate::ca::issue::Ca;
use crate::limits::MAX_CA_WATCHES_PER_CONNECTION;
use crate::service::access::worker_access::{filter_response, is_direct, managers};
use crate::service::context::Service;

/// Changes within this period are reported together. Most changes are of nodes, which concern no
/// client.
const BATCH_PERIOD: Duration = Duration::from_millis(20);
/// Each renewal wakes all streams, so the period grows with their number. Each waits for a random
/// part of it, so that a fleet does not renew at once.
const BATCH_PERIOD_PER_STREAM: Duration = Duration::from_millis(20);

/// Limits the concurrent requests of one connection.
#[derive(Debug)]
pub(crate) struct ConnectionLimits {
    follows: Semaphore,
    renewals: Semaphore,
}

impl ConnectionLimits {
    pub(crate) fn new() -> Self {
        Self { follows: Semaphore::new(MAX_CA_WATCHES_PER_CONNECTION), renewals: Semaphore::new(1) }
    }
}

fn rejected(why: &str) -> ServiceResult {
    Err(Rejection::CertificateRejected { why: why.into() }.into())
}

/// Issues a new certificate for the node that `stream` belongs to.
pub(crate) async fn renew(
    ca: &Ca,
    stream: &RequestStream,
    connection_limits: &ConnectionLimits,
    request: &[u8],
) -> ServiceResult {
    let Ok(_permit) = connection_limits.renewals.try_acquire() else {
        return Err(Error::NotDone(NotDone::Busy));
    };
    let (Some(identity), Some(shown)) = (stream.identity, stream.key()) else {
        return Err(Rejection::NotAllowed { role: "missing".into() }.into());
    };
    pki::request_public_key(request)?;
    ca.member.barrier(ca.member.runtime.request_timeout()).await?;
    let (member, record) = ca.member.node_records(identity.node)?;
    if member.is_some() && identity.role != Role::Witness {
        return rejected("a member renews its own certificate while it is running");
    }
    let Some(record) = record else {
        return rejected(
            "the cluster does not know this node; enroll it again with `raft-kv enroll`",
        );
    };
    match ca.renewed(&record, shown, request).await {
        Ok(issued) => ca.response(issued.into()),
        Err(error) => {
            ca.note_failure(&record, &error).await;
            Err(error)
        }
    }
}

/// Lists a node as renewing its certificate by itself, until this value is dropped.
struct RenewingNode<'a> {
    service: &'a Service,
    node: NodeId,
}

impl<'a> RenewingNode<'a> {
    fn new(service: &'a Service, node: NodeId) -> Self {
        service.member.renewing.lock().push(node);
        Self { service, node }
    }
}

impl Drop for RenewingNode<'_> {
    fn drop(&mut self) {
        let mut renewing = self.service.member.renewing.lock();
        if let Some(at) = renewing.iter().position(|node| *node == self.node) {
            renewing.swap_remove(at);
        }
    }
}

/// Sends the trusted roots and the managers now and after each change, until the client
/// disconnects, or the member lags or ends.
pub(crate) async fn follow(
    service: &Service,
    mut stream: RequestStream,
    connection_limits: &ConnectionLimits,
    endpoints: Vec<String>,
) {
    let member = &service.member;
    let permit = connection_limits.follows.try_acquire();
    let _renewing = stream.identity.map(|identity| RenewingNode::new(service, identity.node));
    let mut changes = member.runtime.trust_changes();
    let mut ended = member.runtime.ended();

    let begun = match &permit {
        // Start with an up-to-date state, so that the client does not return to outdated roots.
        Ok(_) => member.barrier(member.runtime.request_timeout()).await,
        Err(_) => Err(Error::NotDone(NotDone::Busy)),
    };
    if let Err(error) = begun {
        return end_with_error(service, &mut stream, error).await;
    }

    let shows_managers = is_direct(member, endpoints).await;
    let mut sent = SentTrust { shows_managers, roots: None, managers: Vec::new() };
    let stopped = stream.stopped();
    let lagging = member.freshness.lagging();
    tokio::pin!(stopped, lagging);

    loop {
        // This comes before the state is read, so that no later change is missed.
        changes.mark_unchanged();
        let update = match sent.next_update(service) {
            Ok(update) => update,
            Err(error) => return end_with_error(service, &mut stream, error).await,
        };

        if let Some((header, update)) = update {
            let response = filter_response(stream.identity, Ok((header, Response::Trust(update))));
            if stream.send(response.to_bytes()).await.is_err() {
                return;
            }
            // If the roots were sent, the managers may have changed, too.
            continue;
        }

        tokio::select! {
            () = &mut stopped => return,
            // The next stream begins with a barrier, which sends the client to another member.
            _ = &mut lagging => return stream.finish(),
            _ = ended.wait_for(Option::is_some) => return stream.finish(),
            changed = wait_for_changes(service, &mut changes) => {
                if changed.is_err() {
                    return stream.finish();
                }
            }
        }
    }
}

/// What the client of one stream has been told.
struct SentTrust {
    /// Whether the client may learn where the managers are.
    shows_managers: bool,
    roots: Option<CaResponse>,
    managers: Vec<ManagerAddress>,
}

impl SentTrust {
    /// Returns the roots if they have changed, or else the managers if they have. The result counts
    /// as sent.
    fn next_update(&mut self, service: &Service) -> Result<Option<(Header, CaResponse)>, Error> {
        let header = service.member.current_header()?;
        let roots = service.ca.trusted_roots()?;
        let managers = if self.shows_managers { managers(&service.member)? } else { Vec::new() };

        if self.roots.as_ref() != Some(&roots) {
            self.roots = Some(roots.clone());
            return Ok(Some((header, roots)));
        }
        if managers != self.managers {
            self.managers.clone_from(&managers);
            return Ok(Some((header, CaResponse::Managers(managers))));
        }
        Ok(None)
    }
}

/// Waits for a change, and then for others that are reported with it.
async fn wait_for_changes(
    service: &Service,
    changes: &mut watch::Receiver<u64>,
) -> Result<(), watch::error::RecvError> {
    changes.changed().await?;

    let streams = service.member.renewing.lock().len() as u32;
    let spread = BATCH_PERIOD_PER_STREAM * streams;
    tokio::time::sleep(BATCH_PERIOD + spread.mul_f64(rand::random())).await;
    Ok(())
}

/// Sends `error` as the last response, and gives the client time to receive it.
async fn end_with_error(service: &Service, stream: &mut RequestStream, error: Error) {
    let stopped = stream.stopped();
    let response = filter_response(stream.identity, Err(error));
    if stream.send(response.to_bytes()).await.is_err() {
        return;
    }

    stream.finish();
    let _ = tokio::time::timeout(service.member.runtime.request_timeout(), stopped).await;
}
