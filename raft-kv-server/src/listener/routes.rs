//! The list of all services, for gRPC and for the JSON gateway.

use std::sync::Arc;

use raft_kv::serving::limits::MAX_CLIENT_MESSAGE_BYTES;
use raft_kv_grpc::etcdserverpb::auth_server::AuthServer;
use raft_kv_grpc::etcdserverpb::cluster_server::ClusterServer;
use raft_kv_grpc::etcdserverpb::kv_server::KvServer;
use raft_kv_grpc::etcdserverpb::lease_server::LeaseServer;
use raft_kv_grpc::etcdserverpb::maintenance_server::MaintenanceServer;
use raft_kv_grpc::raftkv::alert_service_server::AlertServiceServer;
use raft_kv_grpc::raftkv::history_service_server::HistoryServiceServer;
use raft_kv_grpc::raftkv::rollback_service_server::RollbackServiceServer;
use raft_kv_grpc::raftkv::state_service_server::StateServiceServer;
use raft_kv_grpc::raftkv::task_service_server::TaskServiceServer;
use raft_kv_grpc::v3electionpb::election_server::ElectionServer;
use raft_kv_grpc::v3lockpb::lock_server::LockServer;
use tonic::service::Routes;

use crate::api::EtcdApi;
use crate::api::deadline::Deadlines;
use crate::api::response_budget::BudgetedService;
use crate::etcd::auth::AuthService;
use crate::etcd::health;
use crate::etcd::kv::KvService;
use crate::etcd::large_range::LargeRanges;
use crate::etcd::watch::WatchService;
use crate::gateway;

macro_rules! sized {
    ($server:ident, $service:expr) => {
        $server::new($service)
            .max_decoding_message_size(MAX_CLIENT_MESSAGE_BYTES)
            .max_encoding_message_size(usize::MAX)
    };
}

/// All services. Call it within a tokio runtime.
pub fn grpc(etcd: EtcdApi) -> Routes {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(raft_kv_grpc::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let readable = "the built-in descriptors are valid";
    macro_rules! bounded {
        ($server:ident, $service:expr) => {
            Deadlines::new(BudgetedService(sized!($server, $service)))
        };
    }

    let kv = LargeRanges(sized!(KvServer, KvService::new(etcd.clone())));
    Routes::new(Deadlines::new(health::service(etcd.own_client())))
        .add_service(Deadlines::new(BudgetedService(kv)))
        .add_service(Deadlines::new(WatchService(etcd.clone())))
        .add_service(bounded!(LeaseServer, etcd.clone()))
        .add_service(bounded!(ClusterServer, etcd.clone()))
        .add_service(bounded!(MaintenanceServer, etcd.clone()))
        .add_service(bounded!(AuthServer, AuthService::new(etcd.clone())))
        .add_service(bounded!(LockServer, etcd.clone()))
        .add_service(bounded!(StateServiceServer, etcd.clone()))
        .add_service(bounded!(TaskServiceServer, etcd.clone()))
        .add_service(bounded!(AlertServiceServer, etcd.clone()))
        .add_service(bounded!(RollbackServiceServer, etcd.clone()))
        .add_service(bounded!(HistoryServiceServer, etcd.clone()))
        .add_service(bounded!(ElectionServer, etcd))
        .add_service(Deadlines::new(reflection().build_v1().expect(readable)))
        .add_service(Deadlines::new(reflection().build_v1alpha().expect(readable)))
}

/// The JSON gateway for all services.
pub(super) fn json(etcd: &EtcdApi) -> axum::Router {
    let api = &Arc::new(etcd.clone());
    gateway::router([
        gateway::kv(&Arc::new(KvService::new(etcd.clone()))),
        gateway::watch(api),
        gateway::lease(api),
        gateway::cluster(api),
        gateway::maintenance(api),
        gateway::auth(&Arc::new(AuthService::new(etcd.clone()))),
        gateway::lock(api),
        gateway::election(api),
        gateway::rollback(api),
        gateway::history(api),
        gateway::state(api),
        gateway::tasks(api),
        gateway::alerts(api),
    ])
}
