//! The Alerts service: alerts for operators.

use raft_kv::Error;
use raft_kv::orchestration::SystemClock;
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::alerts_server::Alerts;
use raft_kv_grpc::raftkv::{
    EndAlertRequest, ListAlertsRequest, ListAlertsResponse, RaiseAlertRequest, StateResponse,
};
use tonic::{Request, Response, Status};

use super::service::{self, status};
use crate::api::EtcdApi;

/// The Alerts service of a member.
#[derive(Clone, Debug)]
pub struct AlertsService {
    etcd: EtcdApi,
}

impl AlertsService {
    /// Creates the service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi) -> Self {
        Self { etcd }
    }
}

#[tonic::async_trait]
impl Alerts for AlertsService {
    async fn raise(&self, request: Request<RaiseAlertRequest>) -> Result<Response<StateResponse>, Status> {
        let alerts = service::alerting(&self.etcd, &request, request.get_ref().fence).await?;
        let RaiseAlertRequest { cause, subject, text, .. } = request.into_inner();
        let cause = messages::to_cause(cause).map_err(|rejection| status(Error::from(rejection)))?;
        alerts.raise(cause, &subject, &text).await.map_err(status)?;
        Ok(Response::new(StateResponse {}))
    }

    async fn end(&self, request: Request<EndAlertRequest>) -> Result<Response<StateResponse>, Status> {
        let alerts = service::alerting(&self.etcd, &request, request.get_ref().fence).await?;
        let EndAlertRequest { cause, subject, .. } = request.into_inner();
        let cause = messages::to_cause(cause).map_err(|rejection| status(Error::from(rejection)))?;
        alerts.end(cause, &subject).await.map_err(status)?;
        Ok(Response::new(StateResponse {}))
    }

    async fn list(
        &self,
        request: Request<ListAlertsRequest>,
    ) -> Result<Response<ListAlertsResponse>, Status> {
        let client = self.etcd.client_of(&request)?;
        let all = request.into_inner().all;
        let alerts =
            raft_kv::orchestration::Alerts::new(client.client(), SystemClock).all().await.map_err(status)?;
        let listed = alerts.into_iter().filter(|alert| all || alert.ended.is_none());
        Ok(Response::new(ListAlertsResponse { alerts: listed.map(messages::alert).collect() }))
    }
}
