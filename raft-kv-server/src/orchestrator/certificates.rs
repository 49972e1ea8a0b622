//! The Enrollment and Certificates services, through which a worker or a manager in any language
//! obtains its certificate and keeps it current. The `raft-kv` crate checks and rate-limits each
//! request.

use std::net::SocketAddr;

use futures_util::stream::{self, BoxStream, StreamExt};
use raft_kv::serving::limits::MAX_CERTIFICATE_REQUEST_BYTES;
use raft_kv::serving::{CaResponse, ClientCertificate, EnrollRequest, ReadmitRequest, TrustWatch};
use raft_kv::{Error, Unknown};
use raft_kv_grpc::raftkv::certificate_service_server::{
    CertificateService, CertificateServiceServer,
};
use raft_kv_grpc::raftkv::enrollment_service_server::{EnrollmentService, EnrollmentServiceServer};
use raft_kv_grpc::raftkv::{
    EnrollNodeRequest, EnrollNodeResponse, IssuedCertificate, ReadmitNodeRequest,
    ReadmitNodeResponse, RenewCertificateRequest, RenewCertificateResponse, WatchTrustRequest,
    WatchTrustResponse,
};
use tonic::{Request, Response, Status};

use super::service::status;
use super::worker::permission_denied;
use crate::api::{EtcdApi, RpcResult};

/// The Enrollment service for one connection from the address `from`.
pub struct EnrollmentApi {
    etcd: EtcdApi,
    from: SocketAddr,
}

impl EnrollmentApi {
    /// The gRPC server for a connection.
    pub fn server(etcd: EtcdApi, from: SocketAddr) -> EnrollmentServiceServer<Self> {
        EnrollmentServiceServer::new(Self { etcd, from })
            .max_decoding_message_size(MAX_CERTIFICATE_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl EnrollmentService for EnrollmentApi {
    async fn enroll_node(
        &self,
        request: Request<EnrollNodeRequest>,
    ) -> RpcResult<EnrollNodeResponse> {
        let EnrollNodeRequest { secret, request, name } = request.into_inner();
        let request = EnrollRequest { secret: secret.into(), request, name, unlock_proof: None };
        let issued = issued(self.etcd.own_client().serve_enrollment(self.from, request).await)?;
        Ok(Response::new(EnrollNodeResponse { certificate: Some(issued) }))
    }

    async fn readmit_node(
        &self,
        request: Request<ReadmitNodeRequest>,
    ) -> RpcResult<ReadmitNodeResponse> {
        let ReadmitNodeRequest { request, old, proof, secret } = request.into_inner();
        let request = ReadmitRequest { secret: secret.into(), request, old, proof };
        let issued = issued(self.etcd.own_client().serve_readmission(self.from, request).await)?;
        Ok(Response::new(ReadmitNodeResponse { certificate: Some(issued) }))
    }
}

/// The Certificates service.
pub struct CertificateApi(EtcdApi);

impl CertificateApi {
    /// The gRPC server of the service.
    pub fn server(etcd: EtcdApi) -> CertificateServiceServer<Self> {
        CertificateServiceServer::new(Self(etcd))
            .max_decoding_message_size(MAX_CERTIFICATE_REQUEST_BYTES)
    }
}

#[tonic::async_trait]
impl CertificateService for CertificateApi {
    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> RpcResult<RenewCertificateResponse> {
        let certificate = certificate_of(&request)?;
        let signing_request = request.into_inner().request;
        let issued = issued(self.0.own_client().serve_renewal(certificate, signing_request).await)?;
        Ok(Response::new(RenewCertificateResponse { certificate: Some(issued) }))
    }

    type WatchTrustStream = BoxStream<'static, Result<WatchTrustResponse, Status>>;

    async fn watch_trust(
        &self,
        request: Request<WatchTrustRequest>,
    ) -> RpcResult<Self::WatchTrustStream> {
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

async fn next_trust(
    mut watch: TrustWatch,
) -> Result<Option<(WatchTrustResponse, TrustWatch)>, Status> {
    let Some(trust) = watch.next().await.map_err(status)? else { return Ok(None) };
    let message = WatchTrustResponse {
        roots: trust.roots,
        issuing: trust.issuing.0.to_vec().into(),
        managers: trust.managers,
        renew_within_ms: trust.renew_within.as_millis().try_into().unwrap_or(u32::MAX),
    };
    Ok(Some((message, watch)))
}

fn issued(response: Result<CaResponse, Error>) -> Result<IssuedCertificate, Status> {
    let CaResponse::Certificate { chain, roots } = response.map_err(status)? else {
        return Err(status(Error::Unknown(Unknown::UnreadableResponse)));
    };
    Ok(IssuedCertificate { chain, roots })
}
