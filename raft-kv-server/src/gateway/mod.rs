//! The JSON gateway. It serves the calls of the etcd v3 API, except `RangeStream`, as POST requests
//! under `/v3/`, for Patroni and other clients without gRPC. raft-kv's own services are under
//! `/v3/raftkv/`. The gateway calls the services in this process, without a connection.

mod calls;
pub(crate) mod failure;
mod request;

use std::sync::Arc;

use axum::Router;
use axum::routing::{MethodRouter, any};
use calls::{AtBodyEnd, both_stream, server_stream, unary};
use raft_kv_grpc::etcdserverpb::auth_server::Auth;
use raft_kv_grpc::etcdserverpb::cluster_server::Cluster;
use raft_kv_grpc::etcdserverpb::kv_server::Kv;
use raft_kv_grpc::etcdserverpb::lease_server::Lease;
use raft_kv_grpc::etcdserverpb::maintenance_server::Maintenance;
use raft_kv_grpc::etcdserverpb::watch_server::Watch;
use raft_kv_grpc::raftkv::alert_service_server::AlertService;
use raft_kv_grpc::raftkv::history_service_server::HistoryService;
use raft_kv_grpc::raftkv::rollback_service_server::RollbackService;
use raft_kv_grpc::raftkv::state_service_server::StateService;
use raft_kv_grpc::raftkv::task_service_server::TaskService;
use raft_kv_grpc::v3electionpb::election_server::Election;
use raft_kv_grpc::v3lockpb::lock_server::Lock;

/// The path prefixes of the calls. etcd also serves the second prefix, for old clients.
const PREFIXES: [&str; 2] = ["/v3", "/v3beta"];

/// A call: its path without the prefix, and the function that serves it.
pub type Route = (&'static str, MethodRouter);

/// A call with one response.
macro_rules! one_response {
    ($service:ident.$method:ident) => {
        unary($service, |service, request| async move { service.$method(request).await })
    };
}

/// A call with a stream of responses.
macro_rules! response_stream {
    ($service:ident.$method:ident) => {
        server_stream($service, |service, request| async move { service.$method(request).await })
    };
}

/// Serves the calls of all services under `/v3/` and `/v3beta/`. A service receives the extensions
/// that the listener added to the request, and the headers `Authorization` and `Grpc-Metadata-*` as
/// metadata.
pub fn router(services: impl IntoIterator<Item = Vec<Route>>) -> Router {
    let routes: Vec<Route> = services.into_iter().flatten().collect();
    let mut router = Router::new();
    for prefix in PREFIXES {
        for (path, method) in &routes {
            router = router
                .route(&format!("{prefix}/{path}"), method.clone().fallback(failure::wrong_method));
        }
        router = router.route(&format!("{prefix}/"), any(failure::not_found));
        router = router.route(&format!("{prefix}/{{*rest}}"), any(failure::not_found));
    }
    router
}

/// The calls of the KV service.
pub fn kv<K: Kv>(kv: &Arc<K>) -> Vec<Route> {
    vec![
        ("kv/range", one_response!(kv.range)),
        ("kv/put", one_response!(kv.put)),
        ("kv/deleterange", one_response!(kv.delete_range)),
        ("kv/txn", one_response!(kv.txn)),
        ("kv/compaction", one_response!(kv.compact)),
    ]
}

/// The calls of the Watch service.
pub fn watch<W: Watch>(watch: &Arc<W>) -> Vec<Route> {
    // A body with a single create request ends long before the first event arrives.
    let route = both_stream(watch, AtBodyEnd::Stay, |service, request| async move {
        service.watch(request).await
    });
    vec![("watch", route)]
}

/// The calls of the Lease service.
pub fn lease<L: Lease>(lease: &Arc<L>) -> Vec<Route> {
    let keep_alive = both_stream(lease, AtBodyEnd::End, |service, request| async move {
        service.lease_keep_alive(request).await
    });
    vec![
        ("lease/grant", one_response!(lease.lease_grant)),
        ("lease/keepalive", keep_alive),
        ("lease/revoke", one_response!(lease.lease_revoke)),
        ("lease/timetolive", one_response!(lease.lease_time_to_live)),
        ("lease/leases", one_response!(lease.lease_leases)),
        // The original paths of these calls.
        ("kv/lease/revoke", one_response!(lease.lease_revoke)),
        ("kv/lease/timetolive", one_response!(lease.lease_time_to_live)),
        ("kv/lease/leases", one_response!(lease.lease_leases)),
    ]
}

/// The calls of the Cluster service.
pub fn cluster<C: Cluster>(cluster: &Arc<C>) -> Vec<Route> {
    vec![
        ("cluster/member/add", one_response!(cluster.member_add)),
        ("cluster/member/remove", one_response!(cluster.member_remove)),
        ("cluster/member/update", one_response!(cluster.member_update)),
        ("cluster/member/list", one_response!(cluster.member_list)),
        ("cluster/member/promote", one_response!(cluster.member_promote)),
    ]
}

/// The calls of the Maintenance service.
pub fn maintenance<M: Maintenance>(maintenance: &Arc<M>) -> Vec<Route> {
    vec![
        ("maintenance/alarm", one_response!(maintenance.alarm)),
        ("maintenance/status", one_response!(maintenance.status)),
        ("maintenance/defragment", one_response!(maintenance.defragment)),
        ("maintenance/hash", one_response!(maintenance.hash)),
        ("maintenance/hashkv", one_response!(maintenance.hash_kv)),
        ("maintenance/snapshot", response_stream!(maintenance.snapshot)),
        ("maintenance/transfer-leadership", one_response!(maintenance.move_leader)),
        ("maintenance/downgrade", one_response!(maintenance.downgrade)),
    ]
}

/// The calls of the Auth service.
pub fn auth<A: Auth>(auth: &Arc<A>) -> Vec<Route> {
    vec![
        ("auth/enable", one_response!(auth.auth_enable)),
        ("auth/disable", one_response!(auth.auth_disable)),
        ("auth/status", one_response!(auth.auth_status)),
        ("auth/authenticate", one_response!(auth.authenticate)),
        ("auth/user/add", one_response!(auth.user_add)),
        ("auth/user/get", one_response!(auth.user_get)),
        ("auth/user/list", one_response!(auth.user_list)),
        ("auth/user/delete", one_response!(auth.user_delete)),
        ("auth/user/changepw", one_response!(auth.user_change_password)),
        ("auth/user/grant", one_response!(auth.user_grant_role)),
        ("auth/user/revoke", one_response!(auth.user_revoke_role)),
        ("auth/role/add", one_response!(auth.role_add)),
        ("auth/role/get", one_response!(auth.role_get)),
        ("auth/role/list", one_response!(auth.role_list)),
        ("auth/role/delete", one_response!(auth.role_delete)),
        ("auth/role/grant", one_response!(auth.role_grant_permission)),
        ("auth/role/revoke", one_response!(auth.role_revoke_permission)),
    ]
}

/// The calls of the Lock service.
pub fn lock<O: Lock>(lock: &Arc<O>) -> Vec<Route> {
    vec![("lock/lock", one_response!(lock.lock)), ("lock/unlock", one_response!(lock.unlock))]
}

/// The calls of the Election service.
pub fn election<E: Election>(election: &Arc<E>) -> Vec<Route> {
    vec![
        ("election/campaign", one_response!(election.campaign)),
        ("election/proclaim", one_response!(election.proclaim)),
        ("election/leader", one_response!(election.leader)),
        ("election/observe", response_stream!(election.observe)),
        ("election/resign", one_response!(election.resign)),
    ]
}

/// The calls of the Rollback service.
pub fn rollback<R: RollbackService>(rollback: &Arc<R>) -> Vec<Route> {
    vec![
        ("raftkv/rollback/point/create", one_response!(rollback.create_point)),
        ("raftkv/rollback/point/list", one_response!(rollback.list_points)),
        ("raftkv/rollback/point/remove", one_response!(rollback.remove_point)),
        ("raftkv/rollback/schedule/set", one_response!(rollback.set_schedule)),
        ("raftkv/rollback/schedule/remove", one_response!(rollback.remove_schedule)),
        ("raftkv/rollback/preview", response_stream!(rollback.preview_rollback)),
        ("raftkv/rollback/to", one_response!(rollback.roll_back)),
    ]
}

/// The calls of the History service.
pub fn history<H: HistoryService>(history: &Arc<H>) -> Vec<Route> {
    vec![
        ("raftkv/history/changes", one_response!(history.list_changes)),
        ("raftkv/history/diff", one_response!(history.diff_history)),
        ("raftkv/history/undo/preview", one_response!(history.preview_undo)),
        ("raftkv/history/undo", one_response!(history.undo)),
    ]
}

/// The calls of the State service.
pub fn state<S: StateService>(state: &Arc<S>) -> Vec<Route> {
    vec![
        ("raftkv/state/status", one_response!(state.set_object_status)),
        ("raftkv/state/get", one_response!(state.get_object)),
        ("raftkv/state/list", one_response!(state.list_objects)),
        ("raftkv/state/apply", one_response!(state.apply)),
        ("raftkv/fence/acquire", one_response!(state.acquire_fence)),
        ("raftkv/index/add", one_response!(state.add_index)),
        ("raftkv/index/remove", one_response!(state.remove_index)),
        ("raftkv/state/watch", response_stream!(state.watch_objects)),
    ]
}

/// The calls of the Tasks service.
pub fn tasks<T: TaskService>(tasks: &Arc<T>) -> Vec<Route> {
    vec![
        ("raftkv/task/create", one_response!(tasks.create_task)),
        ("raftkv/task/status", one_response!(tasks.set_task_status)),
        ("raftkv/task/get", one_response!(tasks.get_task)),
        ("raftkv/task/list", one_response!(tasks.list_tasks)),
        ("raftkv/task/watch", response_stream!(tasks.watch_tasks)),
        ("raftkv/task/trim", one_response!(tasks.trim_tasks)),
        ("raftkv/node/get", one_response!(tasks.get_node)),
        ("raftkv/node/list", one_response!(tasks.list_nodes)),
        ("raftkv/node/watch", response_stream!(tasks.watch_nodes)),
        ("raftkv/node/update", one_response!(tasks.update_node)),
        ("raftkv/node/down", one_response!(tasks.set_node_down)),
        ("raftkv/node/delete", one_response!(tasks.delete_node)),
        ("raftkv/node/revoke", one_response!(tasks.revoke_node)),
        ("raftkv/token/create", one_response!(tasks.create_join_token)),
    ]
}

/// The calls of the Alerts service.
pub fn alerts<A: AlertService>(alerts: &Arc<A>) -> Vec<Route> {
    vec![
        ("raftkv/alert/raise", one_response!(alerts.raise_alert)),
        ("raftkv/alert/end", one_response!(alerts.end_alert)),
        ("raftkv/alert/list", one_response!(alerts.list_alerts)),
    ]
}
