//! The list of all services, for gRPC and for the JSON gateway.

use std::sync::Arc;

use raft_kv::limits::MAX_CLIENT_MESSAGE_BYTES;
use raft_kv_grpc::etcdserverpb::auth_server::AuthServer;
use raft_kv_grpc::etcdserverpb::cluster_server::ClusterServer;
use raft_kv_grpc::etcdserverpb::kv_server::KvServer;
use raft_kv_grpc::etcdserverpb::lease_server::LeaseServer;
use raft_kv_grpc::etcdserverpb::maintenance_server::MaintenanceServer;
use raft_kv_grpc::etcdserverpb::watch_server::WatchServer;
use raft_kv_grpc::raftkv::alerts_server::AlertsServer;
use raft_kv_grpc::raftkv::feeds_server::FeedsServer;
use raft_kv_grpc::raftkv::history_server::HistoryServer;
use raft_kv_grpc::raftkv::rollback_server::RollbackServer;
use raft_kv_grpc::raftkv::state_server::StateServer;
use raft_kv_grpc::raftkv::tasks_server::TasksServer;
use raft_kv_grpc::v3electionpb::election_server::ElectionServer;
use raft_kv_grpc::v3lockpb::lock_server::LockServer;
use tonic::service::Routes;

use crate::api::EtcdApi;
use crate::api::deadline::Deadlines;
use crate::api::response_budget::BudgetedService;
use crate::etcd::auth::AuthService;
use crate::etcd::cluster::ClusterService;
use crate::etcd::election::ElectionService;
use crate::etcd::feeds::FeedsService;
use crate::etcd::health;
use crate::etcd::history::HistoryService;
use crate::etcd::kv::KvService;
use crate::etcd::large_range::LargeRanges;
use crate::etcd::lease::LeaseService;
use crate::etcd::lock::LockService;
use crate::etcd::maintenance::MaintenanceService;
use crate::etcd::rollback::RollbackService;
use crate::etcd::watch::WatchService;
use crate::gateway;
use crate::orchestrator::alerts::AlertsService;
use crate::orchestrator::state::StateService;
use crate::orchestrator::tasks::TasksService;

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
    let kv = sized!(KvServer, KvService::new(etcd.clone()).with_large_ranges());
    let kv = LargeRanges::new(kv, etcd.budget().clone());
    Routes::new(Deadlines::new(health::service(etcd.own_client())))
        .add_service(Deadlines::new(BudgetedService(kv)))
        .add_service(bounded!(WatchServer, WatchService::new(etcd.clone())))
        .add_service(bounded!(LeaseServer, LeaseService::new(etcd.clone())))
        .add_service(bounded!(ClusterServer, ClusterService::new(etcd.clone())))
        .add_service(bounded!(MaintenanceServer, MaintenanceService::new(etcd.clone())))
        .add_service(bounded!(AuthServer, AuthService::new(etcd.clone())))
        .add_service(bounded!(LockServer, LockService::new(etcd.clone())))
        .add_service(bounded!(StateServer, StateService::new(etcd.clone())))
        .add_service(bounded!(TasksServer, TasksService::new(etcd.clone())))
        .add_service(bounded!(AlertsServer, AlertsService::new(etcd.clone())))
        .add_service(bounded!(RollbackServer, RollbackService::new(etcd.clone())))
        .add_service(bounded!(HistoryServer, HistoryService::new(etcd.clone())))
        .add_service(bounded!(FeedsServer, FeedsService::new(etcd.clone())))
        .add_service(bounded!(ElectionServer, ElectionService::new(etcd)))
        .add_service(Deadlines::new(reflection().build_v1().expect(readable)))
        .add_service(Deadlines::new(reflection().build_v1alpha().expect(readable)))
}

/// The JSON gateway for all services.
pub(super) fn json(etcd: &EtcdApi) -> axum::Router {
    let etcd = || etcd.clone();
    gateway::router([
        gateway::kv(&Arc::new(KvService::new(etcd()))),
        gateway::watch(&Arc::new(WatchService::new(etcd()))),
        gateway::lease(&Arc::new(LeaseService::new(etcd()))),
        gateway::cluster(&Arc::new(ClusterService::new(etcd()))),
        gateway::maintenance(&Arc::new(MaintenanceService::new(etcd()))),
        gateway::auth(&Arc::new(AuthService::new(etcd()))),
        gateway::lock(&Arc::new(LockService::new(etcd()))),
        gateway::election(&Arc::new(ElectionService::new(etcd()))),
        gateway::rollback(&Arc::new(RollbackService::new(etcd()))),
        gateway::feeds(&Arc::new(FeedsService::new(etcd()))),
        gateway::history(&Arc::new(HistoryService::new(etcd()))),
        gateway::state(&Arc::new(StateService::new(etcd()))),
        gateway::tasks(&Arc::new(TasksService::new(etcd()))),
        gateway::alerts(&Arc::new(AlertsService::new(etcd()))),
    ])
}
