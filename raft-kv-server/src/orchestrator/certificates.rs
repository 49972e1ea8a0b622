//! The Enrollment and Certificates services, with which a worker or a manager in any language gets
//! its certificate and keeps it current. The crate `raft-kv` checks and limits each request.

use std::net::SocketAddr;

use futures_util::stream::{self, BoxStream, StreamExt};
use raft_kv::limits::MAX_CERTIFICATE_REQUEST_BYTES;
use raft_kv::serving::{CaResponse, EnrollRequest, ReadmitRequest, TrustWatch};
use raft_kv::tls::ClientCertificate;
use raft_kv::{Error, Unknown};
use raft_kv_grpc::raftkv::certificates_server::{Certificates, CertificatesServer};
use raft_kv_grpc::raftkv::enrollment_server::{Enrollment, EnrollmentServer};
use raft_kv_grpc::raftkv::{
    ClusterTrust, EnrollNodeRequest, IssuedCertificate, ReadmitNodeRequest,
    RenewCertificateRequest, WatchTrustRequest,
};
use tonic::{Request, Response, Status};

use super::service::status;
use super::worker::permission_denied;
use crate::api::{EtcdApi, RpcResult};

/// The Enrollment service for one connection, which comes `from` there.
pub struct EnrollmentService {
    etcd: EtcdApi,
    from: SocketAddr,
}

impl EnrollmentService {
    /// The gRPC server for a connection.
    pub fn server(etcd: EtcdApi, from: SocketAddr) -> EnrollmentServer<Self> {
        EnrollmentServer::new(Self { etcd, from })
            .max_decoding_message_size(MAX_CERTIFICATE_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn enroll(&self, request: Request<EnrollNodeRequest>) -> RpcResult<IssuedCertificate> {
        let EnrollNodeRequest { secret, request, name } = request.into_inner();
        let request = EnrollRequest { secret: secret.into(), request, name, unlock_proof: None };
        issued(self.etcd.own_client().enroll_node(self.from, request).await)
    }

    async fn readmit(&self, request: Request<ReadmitNodeRequest>) -> RpcResult<IssuedCertificate> {
        let ReadmitNodeRequest { request, old, proof, secret } = request.into_inner();
        let request = ReadmitRequest { secret: secret.into(), request, old, proof };
        issued(self.etcd.own_client().readmit_node(self.from, request).await)
    }
}

/// The Certificates service.
pub struct CertificateService(EtcdApi);

impl CertificateService {
    /// The gRPC server of the service.
    pub fn server(etcd: EtcdApi) -> CertificatesServer<Self> {
        CertificatesServer::new(Self(etcd)).max_decoding_message_size(MAX_CERTIFICATE_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl Certificates for CertificateService {
    async fn renew(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> RpcResult<IssuedCertificate> {
        let certificate = certificate_of(&request)?;
        let signing_request = request.into_inner().request;
        issued(self.0.own_client().renew_node(certificate, signing_request).await)
    }

    type WatchStream = BoxStream<'static, Result<ClusterTrust, Status>>;

    async fn watch(&self, request: Request<WatchTrustRequest>) -> RpcResult<Self::WatchStream> {
        let certificate = certificate_of(&request)?;
        let endpoints = request.into_inner().endpoints;
        let watch = self.0.own_client().watch_trust(&certificate, endpoints).await;

        let changes = stream::try_unfold(watch.map_err(status)?, next_trust);
        Ok(Response::new(changes.boxed()))
    }
}

fn certificate_of<T>(request: &Request<T>) -> Result<ClientCertificate, Status> {
    request.extensions().get().cloned().ok_or_else(permission_denied)
}

async fn next_trust(mut watch: TrustWatch) -> Result<Option<(ClusterTrust, TrustWatch)>, Status> {
    let Some(trust) = watch.next().await.map_err(status)? else { return Ok(None) };
    let message = ClusterTrust {
        roots: trust.roots,
        issuing: trust.issuing.0.to_vec().into(),
        managers: trust.managers,
    };
    Ok(Some((message, watch)))
}

fn issued(response: Result<CaResponse, Error>) -> RpcResult<IssuedCertificate> {
    let CaResponse::Certificate { chain, roots, .. } = response.map_err(status)? else {
        return Err(status(Error::Unknown(Unknown::UnreadableResponse)));
    };
    Ok(Response::new(IssuedCertificate { chain, roots }))
}
