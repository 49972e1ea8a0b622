//! The plain HTTP pages for monitoring and simple clients: version, health and metrics, and etcd's
//! JSON gateway under `/v3`.

mod health;
mod measured_metrics;
mod metrics_page;
mod recent_metrics;
mod shared_result;

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use http::{StatusCode, header};

use self::health::CheckedMember;
pub use self::recent_metrics::{RecentMetrics, SAMPLE_INTERVAL, Sample};
use self::shared_result::SharedResult;
use crate::api::EtcdApi;
use crate::api::request_memory::RequestMemory;
use crate::etcd::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::gateway;

/// The page with a JSON array of [`Sample`]s.
pub const RECENT_METRICS_PATH: &str = "/metrics/recent";

/// The routes of all pages of the client listener. `json_api` serves everything under `/v3`.
pub fn router(etcd: EtcdApi, recent: RecentMetrics, json_api: Router) -> Router {
    let health = health::router(&CheckedMember::running(etcd.clone()));
    let metrics = async move |memory| {
        charged(memory, metrics_page::render(&etcd).await, metrics_page::response)
    };
    let recent =
        async move |memory| charged(memory, recent.to_json(), |page| json(StatusCode::OK, page));
    Router::new()
        .route("/version", get(version))
        .route("/metrics", get(metrics))
        .route(RECENT_METRICS_PATH, get(recent))
        .merge(health)
        .merge(json_api)
        .fallback(not_found)
}

/// Responds with a large page, if its request can pay for it until it is sent.
///
/// These pages do not wait for the response budget, because they are needed most when it is used up.
fn charged(
    Extension(memory): Extension<RequestMemory>,
    page: String,
    respond: impl FnOnce(String) -> Response,
) -> Response {
    match memory.add_response(page.capacity()) {
        Ok(()) => respond(page),
        Err(refusal) => gateway::failure::plain(&refusal),
    }
}

/// The routes of the pages that anyone may read: health and metrics.
pub fn public_router(etcd: EtcdApi) -> Router {
    let health = health::router(&CheckedMember::running(etcd.clone()));
    let page = Arc::new(SharedResult::default());
    let metrics = async move || metrics_page::response(page.get(metrics_page::render(&etcd)).await);
    Router::new().route("/metrics", get(metrics)).merge(health).fallback(not_found)
}

/// The same pages for a member that does not serve requests yet. `why` gives the reason.
pub fn starting_router(why: &'static str) -> Router {
    let metrics = async || metrics_page::response(metrics_page::render_starting());
    let health = health::router(&CheckedMember::Starting(why));
    Router::new().route("/metrics", get(metrics)).merge(health).fallback(not_found)
}

async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, "404 page not found\n").into_response()
}

async fn version() -> Response {
    json(
        StatusCode::OK,
        format!(
            r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{ETCD_CLUSTER_VERSION}","storage":"{ETCD_CLUSTER_VERSION}"}}"#
        ),
    )
}

fn json(code: StatusCode, body: String) -> Response {
    (code, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}
