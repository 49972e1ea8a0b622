//! Issues certificates to workers and clients, for a server that accepts their requests on its own
//! port. The checks, the limits and the audit log are the same as on the member port.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use raft_kv_formats::messages::{Request, ServiceResult};
use raft_kv_net::ClientCertificate;
use raft_kv_remote::outgoing::content_of;
use raft_kv_types::error::{Error, Rejection, Unknown};
use raft_kv_types::{CaRequest, CaResponse, Caller, EnrollRequest, NodeId, ReadmitRequest, Role};

use super::local_member::LocalMember;
use crate::service::access::origin::RequestOrigin;
use crate::service::handlers::renewals::{TrustWatch, no_certificate, renew};
use crate::service::server::serve_enrollment;

/// A request that is in progress. It completes with a [`CaResponse::Certificate`].
type Issuing = BoxFuture<'static, Result<CaResponse, Error>>;

/// Runs a request in a separate task, as the member port does. A caller that gives up can then
/// neither skip the checks that follow a write, nor evade the limit on concurrent requests.
fn run_to_completion(request: impl Future<Output = ServiceResult> + Send + 'static) -> Issuing {
    #[expect(clippy::disallowed_methods, reason = "the returned future reports a failure")]
    let task = tokio::spawn(request);
    async {
        let response = task.await.map_err(|_| Error::Unknown(Unknown::ShuttingDown))?;
        Ok(content_of(response)?.1)
    }
    .boxed()
}

impl LocalMember {
    /// Issues the first certificate for a node that has connected from the address `from`.
    ///
    /// # Errors
    /// The same as for [`enroll`](crate::enroll).
    pub fn serve_enrollment(&self, from: SocketAddr, request: EnrollRequest) -> Issuing {
        self.serve_stranger(from, Request::Enroll(request))
    }

    /// Issues a certificate for a node whose current certificate is no longer trusted.
    ///
    /// # Errors
    /// [`Rejection::WorkerExcluded`] until an operator has readmitted the worker,
    /// [`Rejection::NodeRemoved`], [`Rejection::CertificateRejected`], and [`Error::NotDone`] if
    /// the worker needs no readmission.
    pub fn serve_readmission(&self, from: SocketAddr, request: ReadmitRequest) -> Issuing {
        self.serve_stranger(from, Request::Readmit(request))
    }

    fn serve_stranger(&self, from: SocketAddr, call: Request) -> Issuing {
        let member = self.clone();
        run_to_completion(async move {
            let service = member.here.service()?;
            service.member.replayed().await?;
            serve_enrollment(&service, from, call).await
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
        run_to_completion(renewal.map(move |renewed| renewed.map_err(redact)))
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
