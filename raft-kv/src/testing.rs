//! Runs a real cluster inside a test's process, on the loopback interface and in a temporary
//! directory.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut cluster = raft_kv::testing::cluster(3).await?;
//! cluster.node(0).client().put("services/web", "replicas=3").await?;
//!
//! let leader = cluster.leader().await;
//! cluster.crash(leader);
//! let leader = cluster.leader().await;
//! assert!(cluster.node(leader).client().get("services/web").await?.is_some());
//! # Ok(())
//! # }
//! ```
//!
//! To test partitions or clock skew, or for runs that are exactly reproducible, use the crate
//! `raft-kv-sim` instead.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use raft_kv_types::{MemberRole, Role};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::client::Reply;
use crate::error::StartError;
use crate::member::config::{Config, Tuning};
use crate::node::Node;

/// How long a start or an election may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The members of a [`cluster`], numbered from 0. Dropping this value stops them and deletes their
/// data.
pub struct TestCluster {
    /// `None` for a member that has crashed.
    nodes: Vec<Option<Node>>,
    addrs: Vec<SocketAddr>,
    configure: Box<dyn Fn(usize, Config) -> Config + Send + Sync>,
    dir: TempDir,
}

impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestCluster").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// Starts a cluster with this number of `members`, and waits until all of them are voters. Each
/// member has a free port for a `ClientListener`.
///
/// # Errors
/// Fails if a member cannot start, or does not become a voter, within a minute.
pub async fn cluster(members: usize) -> std::io::Result<TestCluster> {
    cluster_with(members, |_, config| config).await
}

/// Like [`cluster`], but passes each member's number and configuration through `configure` whenever
/// that member starts. Do not change its name, directory or peer address.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use raft_kv::{Memory, Tuning, testing};
///
/// let tuning = Tuning::default().memory(Memory(256 * 1024 * 1024));
/// let cluster = testing::cluster_with(1, move |_, config| config.tuning(tuning.clone())).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The same as for [`cluster`].
pub async fn cluster_with(
    members: usize,
    configure: impl Fn(usize, Config) -> Config + Send + Sync + 'static,
) -> std::io::Result<TestCluster> {
    let mut cluster = TestCluster {
        nodes: Vec::new(),
        addrs: Vec::new(),
        configure: Box::new(configure),
        dir: tempfile::tempdir()?,
    };

    for number in 0..members {
        let deadline = Instant::now() + TIMEOUT;
        // Another process can take the free port first.
        while let Err(error) = cluster.add(number).await {
            pause_before(deadline).await.ok_or_else(|| std::io::Error::other(error))?;
        }
        while cluster.voters().await <= number {
            pause_before(deadline)
                .await
                .ok_or_else(|| std::io::Error::other("a new member does not vote"))?;
        }
    }
    Ok(cluster)
}

/// Pauses before another attempt. Returns `None` if there is no time for one.
async fn pause_before(deadline: Instant) -> Option<()> {
    sleep(POLL_INTERVAL).await;
    (Instant::now() < deadline).then_some(())
}

impl TestCluster {
    /// The member with this number.
    ///
    /// # Panics
    /// Panics if there is no such member, or if it has crashed.
    pub fn node(&self, number: usize) -> &Node {
        self.nodes[number].as_ref().expect("the member has crashed; restart it first")
    }

    /// The members that are running.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    /// Waits until a running member leads, and returns its number.
    ///
    /// # Panics
    /// Panics if there is still no leader after a minute.
    pub async fn leader(&self) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        let leads = |node: &Option<Node>| {
            node.as_ref().is_some_and(|node| node.leadership().borrow().ready)
        };
        loop {
            if let Some(number) = self.nodes.iter().position(leads) {
                return number;
            }
            pause_before(deadline)
                .await
                .expect("there is no leader; a majority of the members must run");
        }
    }

    /// Stops a member and its controllers without telling the other members.
    pub fn crash(&mut self, number: usize) {
        self.nodes[number] = None;
    }

    /// Restarts a member with its existing data. If the member is still running, it is crashed
    /// first.
    ///
    /// # Errors
    /// Returns the last error if the member cannot start within a minute.
    pub async fn restart(&mut self, number: usize) -> Result<&Node, StartError> {
        self.crash(number);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // The directory and the port are in use for a moment after a crash.
            match Node::start(self.config(number, self.addrs[number])).await {
                Ok(node) => return Ok(self.nodes[number].insert(node)),
                Err(error) => pause_before(deadline).await.ok_or(error)?,
            }
        }
    }

    async fn add(&mut self, number: usize) -> Result<(), Failure> {
        let addr = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let mut config = self.config(number, addr);
        if number > 0 {
            let first = self.node(0);
            config = config.join(first.client().join_token(Role::Manager).await?, [first.addr()]);
        }

        self.nodes.push(Some(Node::start(config).await?));
        self.addrs.push(addr);
        Ok(())
    }

    fn config(&self, number: usize, addr: SocketAddr) -> Config {
        let name = format!("member-{number}");
        let config = Config::new(self.dir.path().join(&name), name, addr)
            .client_addr(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
            .tuning(Tuning::default().log_segment_bytes(1024 * 1024));
        (self.configure)(number, config)
    }

    async fn voters(&self) -> usize {
        let members = self
            .node(0)
            .client()
            .members()
            .await
            .map(|Reply { body: members, .. }| members)
            .unwrap_or_default();
        members.iter().filter(|member| member.role == MemberRole::Voter).count()
    }
}
