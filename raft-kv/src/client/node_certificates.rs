//! Issues certificates to workers and clients, for a server that accepts their requests on its own
//! port. The checks, the limits and the audit log are the same as on the member port.

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raft_kv_formats::messages::{Request, ServiceResult};
use raft_kv_net::ClientCertificate;
use raft_kv_pki::TlsSessionId;
use raft_kv_remote::outgoing::content_of;
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::ext::ErrorExt;
use raft_kv_types::{CaRequest, CaResponse, Caller, EnrollRequest, NodeId, ReadmitRequest, Role};

use super::local_member::LocalMember;
use crate::ca::enroll::{AcceptedEnrollment, Port};
use crate::internal_limits::{
    DEFAULT_REQUEST_TIMEOUT, MAX_CERTIFICATE_REQUEST_BYTES, OPEN_REQUEST_BYTES,
};
use crate::requests::access::origin::RequestOrigin;
use crate::requests::access::origin::stranger;
use crate::requests::context::Service;
use crate::requests::handlers::renewals::{TrustWatch, no_certificate, renew};
use crate::threads::request_permit::RequestPermit;

/// The caller that pays for all enrollments with a valid token, whose nodes have no ID yet.
const ENROLLING_NODES: NodeId = NodeId(0);

/// A request that is in progress. It completes with a [`CaResponse::Certificate`].
type Issuing = BoxFuture<'static, Result<CaResponse, Error>>;

/// Runs a request in a separate task, so that a caller that gives up cannot skip the steps that
/// follow a write.
async fn run_to_completion(
    permit: RequestPermit,
    request: impl Future<Output = ServiceResult> + Send + 'static,
) -> ServiceResult {
    permit.spawn(request).await.unwrap_or(Err(Error::Unknown(Unknown::ShuttingDown)))
}

fn issuing(request: impl Future<Output = ServiceResult> + Send + 'static) -> Issuing {
    request.map(|response| Ok(content_of(response)?.1)).boxed()
}

/// Checks the token of an enrollment, and only then takes the permit for the rest of it. Until
/// then, the caller has proved nothing, and all work ends with its request.
async fn accept_enrollment(
    service: &Service,
    from: SocketAddr,
    request: EnrollRequest,
) -> Result<(AcceptedEnrollment, RequestPermit), Error> {
    service.member.wait_for_voters(DEFAULT_REQUEST_TIMEOUT).await?;
    // No proof is valid for a random session ID, so a request that needs a proof is refused.
    let session = TlsSessionId(rand::random());
    let accepted = service.ca.accept_enrollment(Port::Client, from.ip(), &session, request).await?;

    let bytes = OPEN_REQUEST_BYTES + MAX_CERTIFICATE_REQUEST_BYTES;
    let share = service.pool.requests.try_take(ENROLLING_NODES, bytes);
    let share = share.ok_or(Error::NotDone(NotDone::Busy))?;
    Ok((accepted, RequestPermit::new(Arc::new(share))))
}

impl LocalMember {
    /// Issues the first certificate for a node that has connected from the address `from`.
    ///
    /// # Errors
    /// The same as for [`enroll`](crate::enroll).
    pub fn serve_enrollment(&self, from: SocketAddr, request: EnrollRequest) -> Issuing {
        let member = self.clone();
        issuing(async move {
            let service = member.here.service()?;
            service.member.replayed().await?;

            let (origin, call) = (stranger(from), Request::Enroll(request.clone()));
            let (accepted, permit) = match accept_enrollment(&service, from, request).await {
                Ok(accepted) => accepted,
                Err(error) => return service.audit.record(&origin, &call, ready(Err(error))).await,
            };
            let enrollment = async move {
                let enrolled = async { service.ca.response(service.ca.enroll(accepted).await?) };
                service.audit.record(&origin, &call, enrolled).await
            };
            run_to_completion(permit, enrollment).await
        })
    }

    /// Issues a certificate for a node whose current certificate is no longer trusted.
    ///
    /// # Errors
    /// [`Rejection::WorkerExcluded`] until an operator has readmitted the worker,
    /// [`Rejection::NodeRemoved`], [`Rejection::CertificateRejected`], and [`Error::NotDone`] if
    /// the worker needs no readmission.
    pub fn serve_readmission(&self, from: SocketAddr, request: ReadmitRequest) -> Issuing {
        let member = self.clone();
        issuing(async move {
            let service = member.here.service()?;
            service.member.replayed().await?;

            let call = Request::Readmit(request.clone());
            let readmitted = service.ca.readmit(Port::Client, from.ip(), request);
            let readmitted = async { service.ca.response(readmitted.await?) };
            service.audit.record(&stranger(from), &call, readmitted).await
        })
    }

    /// Issues the next certificate of the node that has presented `certificate`. `request` is a
    /// certificate signing request in DER form.
    ///
    /// # Errors
    /// [`Rejection::NotAllowed`] for a certificate that the cluster has not issued,
    /// [`Rejection::CertificateRejected`] if the node has a newer one,
    /// [`NotDone::LimitReached`](crate::NotDone::LimitReached) if it renews too often, and the
    /// errors that any write can return.
    pub fn serve_renewal(&self, certificate: ClientCertificate, request: Bytes) -> Issuing {
        let member = self.clone();
        let is_worker = certificate.identity().role == Role::Worker;
        let renewal = async move {
            let service = member.here.service()?;
            let certificate = Some(&certificate);
            let caller = service.access.caller(None, certificate).ok();
            let caller = match caller {
                Some(caller) if !is_worker => caller,
                _ => Caller::Anonymous,
            };

            let call = Request::Trust(CaRequest::Renew { request: request.clone() });
            let renewed = renew(&service.ca, certificate, &request);
            service.audit.record(&RequestOrigin::new(caller, certificate), &call, renewed).await
        };

        let redact = move |error: Error| if is_worker { error.for_worker() } else { error };
        let renewal = renewal.map(move |renewed| renewed.map_err(redact));
        issuing(run_to_completion(RequestPermit::current(), renewal))
    }

    /// The name that the cluster has recorded with the certificate of a connected node. This is the
    /// name by which operators know the node.
    ///
    /// # Errors
    /// [`Rejection::NodeRemoved`] if the node has no record any more, and the errors that any read
    /// can return.
    pub fn node_name(&self, node: NodeId) -> Result<String, Error> {
        let member = &self.here.service()?.member;
        let record = member.read(|view| raft_kv_store::read::node(view, node))?;
        Ok(record.ok_or(Rejection::NodeRemoved)?.name)
    }

    /// Watches the roots and the managers for the node that has presented `certificate`. The node
    /// is told about the managers only if one of its `endpoints` is an address of this member.
    ///
    /// # Errors
    /// [`Rejection::NotAllowed`] for a certificate that the cluster has not issued,
    /// [`NotDone::LimitReached`](crate::NotDone::LimitReached) if the node has too many watches,
    /// and the errors that any read can return.
    pub fn watch_trust<'a>(
        &'a self,
        certificate: &'a ClientCertificate,
        endpoints: Vec<String>,
    ) -> BoxFuture<'a, Result<TrustWatch, Error>> {
        async move {
            certificate.key().ok_or_else(no_certificate)?;
            let (service, node) = (self.here.service()?, certificate.identity().node);
            TrustWatch::open(&service, node, endpoints).await
        }
        .map(|opened| opened.map_err(Error::for_worker))
        .boxed()
    }
}
