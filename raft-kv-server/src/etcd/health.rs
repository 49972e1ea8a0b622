//! gRPC's standard health service.

use raft_kv::LocalMember;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};

/// Creates the health service. The status of the whole server, which has the empty name, is
/// `SERVING` while this member knows a leader. Must be called within a Tokio runtime.
pub fn service(client: &LocalMember) -> HealthServer<impl Health> {
    let (reporter, service) = tonic_health::server::health_reporter();
    let mut leadership = client.leadership();
    let mut tasks = client.background_tasks();

    tasks.serve("grpc-health", async move {
        loop {
            let has_leader = leadership.borrow_and_update().leader.is_some();
            let status =
                if has_leader { ServingStatus::Serving } else { ServingStatus::NotServing };
            reporter.set_service_status("", status).await;
            if leadership.changed().await.is_err() {
                return reporter.set_service_status("", ServingStatus::NotServing).await;
            }
        }
    });

    // The task stops when the member does.
    tasks.detach();
    service
}
