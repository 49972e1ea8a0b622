//! A member that no longer hears the others, but still serves its clients. Their streams and waits
//! must leave it.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use raft_kv::Client;
use raft_kv::backups::{ArchiveEvent, ArchivePlan};
use raft_kv_grpc::etcdserverpb::LeaseKeepAliveRequest;
use raft_kv_grpc::etcdserverpb::lease_client::LeaseClient;
use raft_kv_grpc::raftkv::WatchTasksRequest;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::v3electionpb::election_client::ElectionClient;
use raft_kv_grpc::v3electionpb::{CampaignRequest, LeaderRequest};
use raft_kv_grpc::v3lockpb::LockRequest;
use raft_kv_grpc::v3lockpb::lock_client::LockClient;
use raft_kv_grpc::worker_client::WorkerClient;
use tempfile::TempDir;
use tokio::sync::watch;
use tonic::{Code, Request, Status};

use crate::client_files::ClientFiles;
use crate::network::capture::{Capture, Protocol, Relay};
use crate::process::{Member, TOKEN, block_on, command, free_address, one_member};

const LONG_TTL: Duration = Duration::from_secs(600);
const MAX_STARTS: usize = 10;
/// The size of a write that stands out from all other traffic on the relay.
const PROBE_BYTES: usize = 100_000;

/// Three voters. The others reach the last one through a relay.
struct Cluster {
    healthy: [Member; 2],
    last: Member,
    /// The address at which clients reach the last member.
    last_addr: SocketAddr,
    admin: ClientFiles,
    relay: Relay,
    /// Never read.
    sink: UdpSocket,
    capture: Capture,
    temp_dir: TempDir,
}

impl Cluster {
    /// If the last member is slow to start, the leader gives up on the relay and connects to the
    /// member directly. Such a member cannot be cut off, so we then start over with a new cluster.
    fn start() -> Self {
        let mut attempts = std::iter::repeat_with(Self::start_members).take(MAX_STARTS);
        attempts.find(Self::replicates_through_relay).expect("the leader should use the relay")
    }

    fn replicates_through_relay(&self) -> bool {
        let value = Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(PROBE_BYTES));
        let before = self.capture.recorded_bytes("last");

        block_on(async { self.healthy_client().await.put("probe", value).await.unwrap() });
        self.last.wait_until_caught_up(&self.healthy[0]);
        self.capture.recorded_bytes("last") - before >= PROBE_BYTES
    }

    fn start_members() -> Self {
        let (temp_dir, one) = one_member();
        let two = one.add_member("two", temp_dir.path());
        let (capture, listen_addr) = (Capture::new(), free_address());
        let last_addr = listen_addr.parse().unwrap();
        let relay = capture.relay(Protocol::Udp, "last", last_addr);
        let mut start = command(&["start", "--name", "last", "--listen-addr", &listen_addr]);
        start.args(["--advertise-addr", &relay.addr.to_string(), "--etcd-addr", &free_address()]);
        start.args(["--join", &one.addr]).env(TOKEN, one.token());
        let last = Member::start_command(start, &temp_dir.path().join("last")).unwrap();
        one.wait_for_voters(3);
        let admin = ClientFiles::issue(&one, "admin", temp_dir.path(), &["--admin"]);
        last.wait_until_caught_up(&one);
        let sink = UdpSocket::bind("127.0.0.1:0").unwrap();
        Self { healthy: [one, two], last, last_addr, admin, relay, sink, capture, temp_dir }
    }

    fn cut_off(&self) {
        self.relay.set_target(self.sink.local_addr().unwrap());
    }

    async fn healthy_client(&self) -> Client {
        Client::connect(&[self.healthy[0].addr.clone()], self.admin.credentials()).await.unwrap()
    }

    /// A client that is connected to the last member, and knows a healthy one.
    async fn client_of_last(&self) -> Client {
        let endpoints = [self.last_addr.to_string(), self.healthy[0].addr.clone()];
        loop {
            let client = Client::connect(&endpoints, self.admin.credentials()).await.unwrap();
            if client.info().await.unwrap().body.name == "last" {
                return client;
            }
        }
    }
}

fn needing_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

/// The error that ends a stream.
async fn end_of<T>(mut responses: tonic::Streaming<T>) -> Status {
    loop {
        if let Err(status) = responses.next().await.expect("it ends with an error") {
            return status;
        }
    }
}

#[test]
#[ignore = "slow"]
fn grpc_clients_are_sent_elsewhere() {
    let cluster = Cluster::start();
    let worker = ClientFiles(cluster.temp_dir.path().join("worker"));
    worker
        .enroll(cluster.healthy[0].etcd_addr(), &cluster.healthy[0].token_for("worker"), "w")
        .assert_success();
    block_on(async {
        let (client, channel) =
            (cluster.healthy_client().await, cluster.admin.channel(&[&cluster.last]));
        let holder = client.grant_lease(LONG_TTL).await.unwrap();
        let waiter = client.grant_lease(LONG_TTL).await.unwrap();
        let renew = async || {
            let requests =
                stream::iter([LeaseKeepAliveRequest { id: waiter }]).chain(stream::pending());
            LeaseClient::new(channel.clone()).lease_keep_alive(needing_leader(requests)).await
        };
        let mut renewals = renew().await.unwrap().into_inner();
        renewals.message().await.unwrap();
        let lock = |lease| {
            let mut locks = LockClient::new(channel.clone());
            tokio::spawn(async move {
                locks.lock(needing_leader(LockRequest { name: "q/l".into(), lease })).await
            })
        };
        let campaign = |lease| {
            let mut elections = ElectionClient::new(channel.clone());
            let request = CampaignRequest { name: "q/e".into(), lease, value: Bytes::new() };
            tokio::spawn(async move { elections.campaign(needing_leader(request)).await })
        };
        lock(holder).await.unwrap().unwrap();
        campaign(holder).await.unwrap().unwrap();
        let (locking, campaigning) = (lock(waiter), campaign(waiter));
        let queued =
            async || client.lease_time_to_live(waiter, true).await.unwrap().body.keys.len();
        while queued().await < 2 {}
        let leader = needing_leader(LeaderRequest { name: "q/e".into() });
        let observed =
            ElectionClient::new(channel.clone()).observe(leader).await.unwrap().into_inner();
        let tasks = TaskServiceClient::new(channel.clone())
            .watch_tasks(WatchTasksRequest::default())
            .await
            .unwrap();
        let (last, healthy) = (cluster.last.etcd_addr(), cluster.healthy[0].etcd_addr());
        let mut worker =
            WorkerClient::new(vec![last.into()], &worker.credentials(), Bytes::new()).unwrap();
        worker.next().await.unwrap();
        worker.set_endpoints(vec![last.into(), healthy.into()]);

        cluster.cut_off();
        let error = end_of(renewals).await;
        assert_eq!(error.code(), Code::Unavailable);
        assert_ne!(
            error.message(),
            "etcdserver: no leader",
            "etcd's Go client would give up its leases"
        );
        // It gets that text only when the member lags.
        while renew().await.unwrap_err().message() != "etcdserver: no leader" {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let errors = [
            locking.await.unwrap().unwrap_err(),
            campaigning.await.unwrap().unwrap_err(),
            end_of(observed).await,
            end_of(tasks.into_inner()).await,
        ];
        assert!(errors.iter().all(|status| status.code() == Code::Unavailable), "{errors:?}");
        while worker.endpoint() != Some(healthy) {
            let _ = tokio::time::timeout(Duration::from_secs(1), worker.next()).await;
        }
        // The member must not remove the waiters when it is back.
        cluster.relay.set_target(cluster.last_addr);
        while LockClient::new(channel.clone())
            .lock(LockRequest { name: "other".into(), lease: holder })
            .await
            .is_err()
        {}
        assert_eq!(queued().await, 2);
    });
}

#[test]
#[ignore = "slow"]
fn clients_of_the_crate_continue_elsewhere() {
    let cluster = Cluster::start();
    block_on(async {
        let client = cluster.healthy_client().await;
        let lease = client.grant_lease(LONG_TTL).await.unwrap();
        let renewer = cluster.client_of_last().await;
        let mut watch = cluster.client_of_last().await.watch_key("k").await.unwrap();

        let (archiver, (status, mut statuses)) =
            (cluster.client_of_last().await, watch::channel(None));
        let plan = ArchivePlan::default().every(Duration::from_millis(200));
        let archive = cluster.temp_dir.path().join("archive");
        let longest_lag = std::cell::Cell::new(Duration::ZERO);
        let note = |event: &ArchiveEvent| {
            if let ArchiveEvent::Status(now) = event {
                longest_lag.set(longest_lag.get().max(now.lag));
                status.send_replace(Some(now.archived));
            }
        };

        let test = async {
            statuses.wait_for(Option::is_some).await.unwrap();
            cluster.cut_off();
            let revision = client.put("k", "after the cut").await.unwrap();
            renewer.keep_lease_alive(lease).await.unwrap();
            let event = watch.next().await.unwrap().unwrap();
            assert_eq!(event.kv.mod_revision, revision);
            statuses.wait_for(|archived| *archived >= Some(revision)).await.unwrap();
        };

        tokio::select! {
            ended = archiver.archive(archive.as_path(), &plan, std::future::pending(), note) => panic!("{ended:?}"),
            () = test => {}
        }
        assert!(longest_lag.get() > Duration::from_secs(2), "the archiver has reported its lag");
    });
}
