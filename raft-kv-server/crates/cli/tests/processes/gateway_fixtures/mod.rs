//! Helpers for the tests of the JSON gateway: fake services and a real etcd.

mod etcd;
mod fake_services;
mod requests;

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
pub use etcd::RealEtcd;
pub use fake_services::{FakeResponse, FakeServices};
use http::Request;
use http_body_util::BodyExt;
use raft_kv_server::gateway;
pub use requests::requests;
use serde_json::Value;
use tower::Service;

/// A complete HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub content_type: String,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub fn text(&self) -> String {
        String::from_utf8(self.body.clone()).expect("text")
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    pub fn lines(&self) -> Vec<Value> {
        let lines = serde_json::Deserializer::from_slice(&self.body).into_iter();
        lines.map(|line| line.expect("JSON")).collect()
    }

    /// Whether etcd's gateway rejected the JSON itself.
    pub fn is_parse_error(&self) -> bool {
        let args = ["proto:", "invalid character ", "unexpected EOF"];
        let lines = self.lines();
        let text = lines.first().and_then(|line| line["message"].as_str()).unwrap_or_default();
        args.iter().any(|word| text.starts_with(word))
    }
}

pub async fn call_gateway(fakes: &Arc<FakeServices>, request: Request<Body>) -> Response {
    let mut router = gateway::router([
        gateway::kv(fakes),
        gateway::watch(fakes),
        gateway::lease(fakes),
        gateway::cluster(fakes),
        gateway::maintenance(fakes),
        gateway::auth(fakes),
        gateway::lock(fakes),
        gateway::election(fakes),
    ]);
    router.call(request).await.expect("never fails")
}

pub async fn send_request(fakes: &Arc<FakeServices>, request: Request<Body>) -> HttpResponse {
    let response = call_gateway(fakes, request).await;
    let status = response.status().as_u16();
    let content_type = response.headers()["content-type"].to_str().expect("text").to_owned();
    let body = response.into_body().collect().await.expect("whole").to_bytes().to_vec();
    HttpResponse { status, content_type, body }
}

pub async fn post(fakes: &Arc<FakeServices>, path: &str, body: &str) -> HttpResponse {
    let request = Request::post(path).body(Body::from(body.to_owned())).expect("a request");
    send_request(fakes, request).await
}

/// A request body that arrives in these chunks.
pub fn chunked_body(pieces: &[&str]) -> Body {
    let pieces: Vec<_> =
        pieces.iter().map(|piece| Ok::<_, std::convert::Infallible>((*piece).to_owned())).collect();
    Body::from_stream(futures_util::stream::iter(pieces))
}
