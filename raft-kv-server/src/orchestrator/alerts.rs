//! The Alerts service: alerts for operators.

use raft_kv::orchestration::SystemClock;
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::alert_service_server::AlertService;
use raft_kv_grpc::raftkv::{
    EndAlertRequest, EndAlertResponse, ListAlertsRequest, ListAlertsResponse, RaiseAlertRequest,
    RaiseAlertResponse,
};
use tonic::{Request, Response};

use super::service::{self, rejected, status};
use crate::api::{EtcdApi, RpcResult};

#[tonic::async_trait]
impl AlertService for EtcdApi {
    async fn raise_alert(
        &self,
        request: Request<RaiseAlertRequest>,
    ) -> RpcResult<RaiseAlertResponse> {
        let alerts = service::alerting(self, &request).await?;
        let RaiseAlertRequest { cause, subject, text, .. } = request.into_inner();
        let cause = messages::to_cause(cause).map_err(rejected)?;
        alerts.raise(cause, &subject, &text).await.map_err(status)?;
        Ok(Response::new(RaiseAlertResponse {}))
    }

    async fn end_alert(&self, request: Request<EndAlertRequest>) -> RpcResult<EndAlertResponse> {
        let alerts = service::alerting(self, &request).await?;
        let EndAlertRequest { cause, subject, .. } = request.into_inner();
        let cause = messages::to_cause(cause).map_err(rejected)?;
        alerts.end(cause, &subject).await.map_err(status)?;
        Ok(Response::new(EndAlertResponse {}))
    }

    async fn list_alerts(
        &self,
        request: Request<ListAlertsRequest>,
    ) -> RpcResult<ListAlertsResponse> {
        let client = self.client_of(&request)?;
        let all = request.into_inner().all;
        let stored = raft_kv::orchestration::Alerts::new(client.client(), SystemClock);

        let read = || async {
            let mut alerts = stored.all().await?;
            alerts
                .extend(client.alerts().await?.into_iter().filter(|alert| !alert.kind.is_stored()));
            let listed = alerts.into_iter().filter(|alert| all || alert.ended.is_none());
            Ok(ListAlertsResponse { alerts: listed.map(messages::alert).collect() })
        };
        self.fetched(&client, read).await.map_err(status)
    }
}
