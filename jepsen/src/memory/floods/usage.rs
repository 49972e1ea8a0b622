//! Reads from a member's metrics how much work it is doing for clients.

use std::collections::BTreeMap;

use http_body_util::BodyExt;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::memory::requests::{message, text};

const TASKS: &str = "raft_kv_async_tasks";
const USED_MEMORY: &str = "raft_kv_memory_used_bytes";
/// The shares that hold data, which stays in memory after a request. Their names end like this.
const DATA_SHARES: [&str; 2] = ["_cache\"}", "write_buffer\"}"];

/// How far an idle member may be above its first measurement, because members exchange requests in
/// the background. A flood that leaks anything leaks far more.
const EXTRA_TASKS: u64 = 20;
const EXTRA_BYTES: u64 = 512 * 1024;

/// The number of a member's tasks and the memory in use in each share, by the name of the series.
pub struct Usage(BTreeMap<String, u64>);

impl Usage {
    /// Reads the metrics through `channel`.
    pub async fn measure(channel: &Channel) -> Result<Self, String> {
        let request = http::Request::get("/metrics").body(tonic::body::Body::empty());
        let response = channel.clone().oneshot(request.map_err(text)?).await.map_err(text)?;
        let page = response.into_body().collect().await.map_err(message)?.to_bytes();

        let page = String::from_utf8_lossy(&page);
        let lines =
            page.lines().filter(|line| line.starts_with(TASKS) || line.starts_with(USED_MEMORY));
        let series = lines.filter_map(|line| {
            let (name, value) = line.rsplit_once(' ')?;
            let holds_data = DATA_SHARES.iter().any(|share| name.ends_with(share));
            (!holds_data).then_some((name.to_owned(), value.parse().ok()?))
        });

        let usage = Self(series.collect());
        if !usage.0.contains_key(TASKS) || usage.0.len() == 1 {
            return Err(format!("the metrics lack {TASKS} or {USED_MEMORY}"));
        }
        Ok(usage)
    }

    /// Checks that the member uses no more than it did when it was `idle`.
    pub fn check_back_at(&self, idle: &Self) -> Result<(), String> {
        for (name, &now) in &self.0 {
            let before = idle.0.get(name).copied().unwrap_or(0);
            let extra = if name == TASKS { EXTRA_TASKS } else { EXTRA_BYTES };
            if now > before + extra {
                return Err(format!("{name} is {now}, but it was {before} before the first flood"));
            }
        }
        Ok(())
    }
}
