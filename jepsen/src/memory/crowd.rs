//! Several callers that overload both ports of one member at the same time.
//!
//! Each caller opens connections, starts watches that it never reads, and sends bursts of large
//! requests. The member may refuse any of these. It must stay within its memory, and keep serving
//! the well-behaved client that writes small keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::stream;
use raft_kv::{KeyRange, Revision, WatchRequest};
use raft_kv_grpc::etcdserverpb as pb;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use tokio::time::{sleep, timeout};

use super::requests::{LARGE, Requests, key, random_value, watch_request};
use crate::cluster::Cluster;

const CALLERS: usize = 4;
/// The number of connections that each caller tries to open to each port. Together, these are more
/// than the member accepts.
const CONNECTIONS: usize = 100;
/// The number of unread watches on each connection.
const WATCHES: usize = 4;
/// The number of connections to each port on which a caller also sends requests.
const BUSY_CONNECTIONS: usize = 4;
/// The number of puts, and of gets, in one burst on such a connection.
const BURST: usize = 8;
const VALUE_BYTES: usize = 1 << 20;
/// How long the overload lasts.
const DURATION: Duration = Duration::from_secs(15);
/// The pause between two bursts.
const BURST_INTERVAL: Duration = Duration::from_millis(500);

/// Issues a certificate for each caller, and returns their directories.
pub fn issue_certificates(cluster: &Cluster, member: usize) -> Result<Vec<PathBuf>, String> {
    let issue = |number| {
        let name = format!("crowd-{number}");
        let files = cluster.dir().join(&name);
        cluster.run_json(member, &["cert", "issue", &name, "--out", &files.to_string_lossy()])?;
        Ok(files)
    };
    (0..CALLERS).map(issue).collect()
}

impl Requests {
    /// Overloads the member with the certificates in `callers`. The large values must have been
    /// written at or after the revision `since`.
    pub async fn overload(&self, callers: &[PathBuf], since: Revision) -> Result<(), String> {
        let connect = async |files: &PathBuf| {
            // If a caller cannot connect at all, the step would pass without testing anything.
            self.directory.connect_as(files, &[self.member]).await?;
            self.directory.channel_as(files, self.member).await.map(drop)
        };
        try_join_all(callers.iter().map(connect)).await?;

        let connections = (0..CONNECTIONS).flat_map(|number| {
            callers.iter().map(move |files| async move {
                // The busy connections come first, so that the member does not refuse them.
                let bursts = if number < BUSY_CONNECTIONS { usize::MAX } else { 0 };
                sleep(Duration::from_millis(20) * number as u32).await;
                tokio::join!(
                    self.use_quic(files, since, bursts),
                    self.use_tcp(files, since, bursts)
                )
            })
        });
        match timeout(DURATION, join_all(connections)).await {
            Ok(_) => Err("every connection was refused".to_owned()),
            Err(_elapsed) => Ok(()),
        }
    }

    /// Holds one connection to the member port, and sends `bursts` bursts on it. Returns only if
    /// the connection is refused.
    async fn use_quic(&self, files: &Path, since: Revision, bursts: usize) {
        let Ok(client) = self.directory.connect_as(files, &[self.member]).await else { return };
        let history =
            WatchRequest { start_revision: since, ..WatchRequest::new(KeyRange::prefix(LARGE)) };
        let _unread = join_all((0..WATCHES).map(|_| client.watch(history.clone()))).await;

        for _ in 0..bursts {
            let value = random_value(VALUE_BYTES);
            let puts = join_all((0..BURST).map(|_| client.put("crowd", value.clone())));
            let gets = join_all((0..BURST).map(|number| client.get(key(LARGE, number))));
            tokio::join!(puts, gets, sleep(BURST_INTERVAL));
        }
        std::future::pending().await
    }

    /// Like [`use_quic`](Self::use_quic), for the client port.
    async fn use_tcp(&self, files: &Path, since: Revision, bursts: usize) {
        let Ok(channel) = self.directory.channel_as(files, self.member).await else { return };
        let watch = async |_| {
            let KeyRange { key, end: range_end } = KeyRange::prefix(LARGE);
            let create = pb::WatchCreateRequest {
                key,
                range_end,
                start_revision: since,
                ..Default::default()
            };
            WatchClient::new(channel.clone()).watch(stream::iter([watch_request(create)])).await
        };
        // Unread responses would use up the flow control window that a burst needs.
        let watches = if bursts == 0 { WATCHES } else { 0 };
        let _unread = join_all((0..watches).map(watch)).await;

        for _ in 0..bursts {
            let value = random_value(VALUE_BYTES);
            let put = async |_| {
                let (key, value) = ("crowd".into(), value.clone());
                KvClient::new(channel.clone())
                    .put(pb::PutRequest { key, value, ..Default::default() })
                    .await
            };
            let get = async |number| {
                let request = pb::RangeRequest { key: key(LARGE, number), ..Default::default() };
                KvClient::new(channel.clone()).range(request).await
            };
            tokio::join!(
                join_all((0..BURST).map(put)),
                join_all((0..BURST).map(get)),
                sleep(BURST_INTERVAL)
            );
        }
        std::future::pending().await
    }
}
