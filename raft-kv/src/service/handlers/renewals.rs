//! Certificate renewals of clients and workers over QUIC, and the stream that tells them when they
//! have to renew.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_net::{RequestStream, pki};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{CaResponse, NodeId, Role};
use tokio::sync::Semaphore;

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
    let permit = connection_limits.follows.try_acquire();
    let _renewing = stream.identity.map(|identity| RenewingNode::new(service, identity.node));
    let mut changes = service.member.runtime.trust_changes();
    let mut ended = service.member.runtime.ended();
    let begun = async {
        permit.as_ref().map_err(|_| Error::NotDone(NotDone::Busy))?;
        // Start with an up-to-date state, so that the client does not return to outdated roots.
        service.member.barrier(service.member.runtime.request_timeout()).await
    };
    let mut begun = begun.await;
    let mut last = None;
    let shows_managers = begun.is_ok() && is_direct(&service.member, endpoints).await;
    let mut last_managers = Vec::new();
    let stopped = stream.stopped();
    let lagging = service.member.freshness.lagging();
    tokio::pin!(stopped, lagging);
    loop {
        changes.mark_unchanged();
        let roots = std::mem::replace(&mut begun, Ok(()))
            .and_then(|()| Ok((service.member.now()?, service.ca.trusted_roots()?)));
        let managers = shows_managers.then(|| managers(&service.member)).transpose();
        let answered: ServiceResult =
            match roots.and_then(|(header, roots)| Ok((header, roots, managers?))) {
                Ok((header, roots, _)) if last.as_ref() != Some(&roots) => {
                    last = Some(roots.clone());
                    Ok((header, Response::Trust(roots)))
                }
                Ok((header, _, Some(managers))) if managers != last_managers => {
                    last_managers.clone_from(&managers);
                    Ok((header, Response::Trust(CaResponse::Managers(managers))))
                }
                Ok(_) => {
                    let changed = async {
                        changes.changed().await.ok()?;
                        let spread =
                            BATCH_PERIOD_PER_STREAM * service.member.renewing.lock().len() as u32;
                        tokio::time::sleep(BATCH_PERIOD + spread.mul_f64(rand::random())).await;
                        Some(())
                    };
                    tokio::select! {
                        () = &mut stopped => return,
                        // The next stream begins with a barrier, which sends the client to another
                        // member.
                        _ = &mut lagging => return stream.finish(),
                        _ = ended.wait_for(Option::is_some) => return stream.finish(),
                        changed = changed => if changed.is_none() { return stream.finish() },
                    }
                    continue;
                }
                Err(error) => Err(error),
            };
        let last_one = answered.is_err();
        let filtered = filter_response(stream.identity, answered);
        if stream.send(filtered.to_bytes()).await.is_err() {
            return;
        }
        if last_one {
            stream.finish();
            let _ = tokio::time::timeout(service.member.runtime.request_timeout(), stopped).await;
            return;
        }
    }
}
