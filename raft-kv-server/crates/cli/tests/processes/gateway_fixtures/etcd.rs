//! etcd on its own ports; killed on drop.

use std::time::{Duration, Instant};

use axum::body::Body;
use http::Request;
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tempfile::TempDir;

use super::HttpResponse;
use crate::process::{LIMIT, Process, free_address, spawn};

pub struct RealEtcd {
    process: Process,
    url: String,
    client: Client<HttpConnector, Body>,
    _dir: TempDir,
}

impl RealEtcd {
    pub async fn start() -> Self {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let [url, peer] = [(), ()].map(|()| format!("http://{}", free_address()));
        let command = test_kit::etcd(
            "one",
            &temp_dir.path().join("data"),
            &url,
            &peer,
            &format!("one={peer}"),
        )
        .expect("etcd is built");
        let client = Client::builder(TokioExecutor::new()).build_http();
        let mut etcd = Self { process: spawn(command), url, client, _dir: temp_dir };

        let begun = Instant::now();
        while begun.elapsed() < LIMIT {
            etcd.process.check_running().unwrap();
            match etcd.try_post("/v3/maintenance/status", "{}").await {
                Some(response) if response.status == 200 => return etcd,
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
        panic!("etcd did not respond within {LIMIT:?}");
    }

    pub async fn post(&self, path: &str, body: &str) -> HttpResponse {
        let response =
            tokio::time::timeout(Duration::from_secs(30), self.try_post(path, body)).await;
        response
            .expect("etcd responds in time")
            .unwrap_or_else(|| panic!("etcd closed the connection for {path} {body}"))
    }

    async fn try_post(&self, path: &str, body: &str) -> Option<HttpResponse> {
        let request = Request::post(format!("{}{path}", self.url))
            .body(Body::from(body.to_owned()))
            .expect("one");
        let response = self.client.request(request).await.ok()?;

        let status = response.status().as_u16();
        let content_type = response
            .headers()
            .get("content-type")
            .map_or("application/json", |value| value.to_str().expect("text"));
        let content_type = content_type.to_owned();

        // These streams stay open, so only their first line is compared.
        let endless = path.ends_with("/watch") || path.ends_with("/observe");
        let mut incoming = response.into_body();
        let mut body = vec![];
        while let Some(frame) = incoming.frame().await {
            // Trailers contain no data.
            body.extend_from_slice(frame.ok()?.data_ref().map_or(&[][..], |data| data));
            if endless && body.ends_with(b"\n") {
                break;
            }
        }

        Some(HttpResponse { status, content_type, body })
    }
}
