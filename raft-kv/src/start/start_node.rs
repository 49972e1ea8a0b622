//! Starts a member: creates a cluster, joins one, or opens an existing data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use futures_util::FutureExt;
use parking_lot::Mutex;
use raft_kv_formats::ext::NodeConfigExt;
use raft_kv_formats::messages::Joined;
use raft_kv_formats::node_config::{AddrSource, NodeConfig};
use raft_kv_net::{Endpoint, LiveTrust, MemoryPool, PeerNet, PeerProver};
use raft_kv_pki::ext::{ClusterTokenExt, MemberTokenExt};
use raft_kv_pki::{self as pki, ClusterToken, Credentials, MemberToken, NodeKey};
use raft_kv_remote::find_cluster::connect_with_token;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::StateStore;
use raft_kv_types::advice::Advice;
use raft_kv_types::{NodeStanding, TrustState};
use tokio::sync::{mpsc, watch};

use super::create_member::{NewMember, open_parts, store_joined_member};
use super::form_cluster::{UnresolvedNames, find_own_endpoint, form_cluster, join_cluster};
use super::gate::{Gate, MemberList, voters_of_new_cluster};
use super::replay::wait_for_replay;
use super::restored_member;
use crate::backup::state_copy::StateCopies;
use crate::ca::external_signer::Signer;
use crate::ca::issue::Ca;
use crate::ca::join_rate_limit::JoinRateLimiter;
use crate::ca::readmit::{ReadmissionSettings, ReadmissionTask};
use crate::ca::renewer::{MemberRenewer, renew_invalid, replaced_roots};
use crate::ca::unknown_peer::UnknownPeers;
use crate::error::StartError;
use crate::internal_limits;
use crate::member::client_endpoint::ClientEndpoint;
use crate::member::config::{Config, Overrides, Peers, Readmission, Tuning, UnlockMode};
use crate::member::context::{MemberContext, StartAddresses};
use crate::member::disk::data_dir::{DataDir, holds_member};
use crate::member::disk::disk_monitor::DiskMonitor;
use crate::member::disk::keystore::Keystore;
use crate::member::disk::metadata_copies;
use crate::member::disk::reclaim::ReclaimTask;
use crate::member::disk::unlock::open_keystore;
use crate::member::health::alert_list::AlertList;
use crate::member::health::background_tasks::{
    BackgroundTasks, NextRound, RoundResult, TaskRegistry,
};
use crate::member::health::freshness::Freshness;
use crate::member::health::job_log::JobLogger;
use crate::member::health::leader_log::LeaderLogger;
use crate::member::health::orchestration_status::OrchestrationStatus;
use crate::member::health::task_health::TaskError;
use crate::member::network::addresses::{
    check_advertised, check_listen_port, detect_addr, is_still_own,
};
use crate::member::network::compare_data::{CompareTask, HASH_TIMEOUT};
use crate::member::network::find_members::find_members;
use crate::member::network::membership::AddressUpdater;
use crate::member::network::other_members::OtherMembers;
use crate::member::network::receive_frames::forward_frames;
use crate::member::network::receive_snapshot::remove_partial_snapshot_later;
use crate::member::network::transport::MemberTransport;
use crate::member::network::{membership, transport};
use crate::member::requests_in_progress::RequestsInProgress;
use crate::node::exit_guard::ExitGuard;
use crate::node::{Node, check_stored_name};
use crate::recovery::no_room::NoRoomTask;
use crate::recovery::{damage, scrub};
use crate::requests::access::audit::AuditLog;
use crate::requests::access::auth::AccessControl;
use crate::requests::access::blocked_writes::BlockedWrites;
use crate::requests::access::costly_writes::CostlyWrites;
use crate::requests::access::request_queue::RequestQueue;
use crate::requests::access::response_memory::ResponseMemory;
use crate::requests::context::Service;
use crate::requests::direct_gets::DirectGets;
use crate::requests::handlers::point_space::PointSpaceTask;
use crate::requests::handlers::retention::RetentionTask;
use crate::requests::handlers::{quota, renewals, rollback_points};
use crate::threads::{NodeRuntime, PeerRuntime};
use crate::{alerts, listener};

/// The number of frames and other connection events that can be queued for the Raft loop.
const MAX_QUEUED_PEER_EVENTS: usize = 1024;

/// The parameters with which a member was started.
struct Startup {
    dir: DataDir,
    tuning: Tuning,
    client_endpoint: ClientEndpoint,
    signer: Option<Signer>,
    /// The addresses of other members, in addition to the addresses that this member remembers.
    list: MemberList,
    /// The addresses through which this member has just joined.
    joined_through: Vec<String>,
    readmission: Option<Readmission>,
    peers: Option<Peers>,
    hide_addresses: bool,
}

impl Startup {
    fn of_new_member(new: NewMember, readmission: Option<Readmission>) -> Self {
        let NewMember { config, client_endpoint, signer, dir, .. } = new;
        let readmission = config.readmission.or(readmission);
        let Config { tuning, peers, hide_addresses, .. } = config;
        let list = MemberList::default();
        let joined_through = Vec::new();
        Self {
            dir,
            tuning,
            client_endpoint,
            signer,
            list,
            joined_through,
            readmission,
            peers,
            hide_addresses,
        }
    }
}

impl Node {
    /// Starts a member. If the data directory already contains a member, it is reopened with the
    /// addresses in `config`. Otherwise, a new member joins the cluster given by [`Config::join`],
    /// or creates a cluster. A process can therefore make the same call at every start.
    ///
    /// Members can be started in any order: this call waits, without a time limit, for as long as
    /// the cluster to join does not respond. To give up, drop the future; it is safe to try again
    /// afterwards.
    ///
    /// Must be called within a tokio runtime.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use raft_kv::{Config, Node, Role};
    ///
    /// let config = Config::new("data/manager-1", "manager-1", "192.0.2.1:2380".parse()?);
    /// let node = Node::start(config).await?;
    /// let token = node.client().join_token(Role::Manager).await?;
    ///
    /// // In the process of another manager:
    /// let config = Config::new("data/manager-2", "manager-2", "192.0.2.2:2380".parse()?);
    /// let second = Node::start(config.join(token, ["192.0.2.1:2380"])).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The same as for [`open`](Self::open), [`join`](Self::join) and [`create`](Self::create), and
    /// [`StartError::DataDir`] if the directory contains a member with a different name. Unlike
    /// `join`, this function does not fail if no endpoint responds.
    pub async fn start(mut config: Config) -> Result<Self, StartError> {
        if holds_member(&config.data_dir) {
            return Self::restart(config).await;
        }

        match config.join.take() {
            Some(join) => Self::join_or_create(config, &join.token.0, &join.endpoints).await,
            None => match config.peers.clone() {
                Some(peers) => Self::start_with_peers(config, peers).await,
                None => Self::create(config).await,
            },
        }
    }

    /// Opens the member in the data directory, with the addresses of `config`.
    async fn restart(config: Config) -> Result<Self, StartError> {
        check_stored_name(&config.data_dir, &config.name)?;

        let (token, endpoints) = config.join.map(|join| (join.token, join.endpoints)).unzip();
        let overrides = Overrides {
            name: Some(config.name),
            listen_addr: Some(config.listen_addr),
            advertise_addr: config.advertise_addr,
            client_addr: Some(config.client_addr),
            advertise_client_addr: config.advertise_client_addr,
            client_url: config.client_url,
            hide_addresses: config.hide_addresses,
            endpoints: endpoints.unwrap_or_default(),
            readmission: config.readmission.or(token.map(|token| Readmission::new(&*token.0))),
            external_signer: config.external_signer,
            peers: config.peers,
            unlocking: config.unlock_key.map_or(UnlockMode::Fail, UnlockMode::Key),
            ..Overrides::default()
        };
        Self::open(&config.data_dir, overrides, config.tuning).await
    }

    /// Forms a cluster without a token, as etcd's members do.
    async fn start_with_peers(
        config: Config,
        Peers { members, certificates }: Peers,
    ) -> Result<Self, StartError> {
        let prover = PeerProver::read(certificates.as_ref())?;
        if members.is_empty() {
            // Give an existing cluster time to contact this address. Such connections are
            // unauthenticated, so only the gate handles them.
            let listening = config.tuning.listen_before_create;
            let node = Self::create(config).await?;
            return match tokio::time::timeout(listening, node.stopped()).await {
                Ok(error) => Err(error.into()),
                Err(_) => Ok(node),
            };
        }

        let mut new = NewMember::prepare(config)?;
        // Close the client port while this member waits, so that clients move on to another member.
        new.client_endpoint.close();
        let joined = form_cluster(&new, Box::new(prover), &members).await?;
        new.client_endpoint.reopen()?;

        match joined {
            Some((key, joined)) => Self::run_joined(new, &key, joined, &members, None).await,
            None => Self::run_first(new, None, voters_of_new_cluster(members.len())).await,
        }
    }

    /// Joins the cluster that `token` belongs to, which may not be responding yet. With a cluster
    /// token, the cluster may not even exist yet.
    async fn join_or_create(
        config: Config,
        token: &str,
        endpoints: &[String],
    ) -> Result<Self, StartError> {
        let readmission = Readmission::new(token);
        let token: MemberToken = token.parse()?;

        // With a cluster token, the member's position in the list matters.
        let unresolved = match token {
            MemberToken::Cluster(_) => UnresolvedNames::Retry,
            _ => UnresolvedNames::GiveUp,
        };
        let own_endpoint = match config.advertise_addr {
            Some(_) => None,
            None => find_own_endpoint(config.listen_addr, endpoints, unresolved).await?,
        };

        let mut new = NewMember::prepare_with_detected_addr(config, own_endpoint)?;
        new.client_endpoint.close();
        let (joined, cluster_token) = match token {
            MemberToken::Join(token) => (Some(join_cluster(&new, &token, endpoints).await?), None),
            MemberToken::Cluster(token) => {
                (form_cluster(&new, Box::new(token.secret()), endpoints).await?, Some(token))
            }
        };
        new.client_endpoint.reopen()?;

        match joined {
            Some((key, joined)) => {
                Self::run_joined(new, &key, joined, endpoints, Some(readmission)).await
            }
            None => {
                let voters = voters_of_new_cluster(endpoints.len());
                Self::run_first(new, cluster_token.as_ref(), voters).await
            }
        }
    }

    /// Creates a new cluster with this member alone, and runs it. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left behind that would prevent a second attempt.
    pub async fn create(config: Config) -> Result<Self, StartError> {
        Self::run_first(NewMember::prepare(config)?, None, 1).await
    }

    async fn run_first(
        new: NewMember,
        token: Option<&ClusterToken>,
        voters: usize,
    ) -> Result<Self, StartError> {
        let (node_config, keystore) = new.create_cluster(token, voters).await?;
        let readmission = token.map(|token| Readmission::new(token.to_string()));
        Self::run(Startup::of_new_member(new, readmission), node_config, keystore).await
    }

    /// Joins the cluster that `token` belongs to, through any of `endpoints` (`host:port`), and
    /// runs the new member. It votes as soon as it has caught up.
    ///
    /// A new member with the same name and address as an existing member replaces that member,
    /// provided that it does not respond.
    ///
    /// # Errors
    /// Returns [`StartError::Rejected`] if the token is invalid, belongs to another cluster or is
    /// older than the last CA rotation, or if another member has the same name or address. Returns
    /// [`StartError::Cluster`] if no endpoint responds.
    pub async fn join(
        config: Config,
        token: &str,
        endpoints: &[String],
    ) -> Result<Self, StartError> {
        let readmission = Readmission::new(token);
        let token: MemberToken = token.parse()?;
        let new = NewMember::prepare(config)?;

        let endpoints = new.other_endpoints(endpoints);
        let connecting = connect_with_token(&token, &endpoints);
        let (key, joined) = new.ask_to_join(&token.secret(), connecting).await?;
        Self::run_joined(new, &key, joined, &endpoints, Some(readmission)).await
    }

    async fn run_joined(
        new: NewMember,
        key: &NodeKey,
        joined: Joined,
        endpoints: &[String],
        readmission: Option<Readmission>,
    ) -> Result<Self, StartError> {
        let settings = new.node_config(joined.cluster, joined.node);
        let (node_config, keystore) =
            store_joined_member(&new.staging, &new.config.tuning, key, joined, settings)?;

        let joined_through = endpoints.to_vec();
        let startup = Startup { joined_through, ..Startup::of_new_member(new, readmission) };
        Self::run(startup, node_config, keystore).await
    }

    /// Restarts a member from its data directory.
    ///
    /// Returns once the member has replayed its log and has caught up with a quorum. It waits at
    /// most five [election timeouts](Tuning::election_timeout) for the quorum. Without a quorum,
    /// serializable reads and watches may miss the last writes before a crash.
    ///
    /// # Errors
    /// [`StartError`] if the directory contains no member, or is in use, unreadable, damaged or
    /// written by a newer version; if the certificate has expired; or if the address is in use.
    pub async fn open(
        data_dir: &Path,
        mut overrides: Overrides,
        tuning: Tuning,
    ) -> Result<Self, StartError> {
        tuning.check()?;
        let signer = overrides.external_signer.as_ref().map(Signer::new).transpose()?;

        let dir = DataDir::open(data_dir)?;
        metadata_copies::restore_damaged(dir.path());
        let mut node_config = dir.read_config()?;
        dir.repair_modes()?;
        metadata_copies::refresh(dir.path())?;

        let keystore = open_keystore(dir.path(), &overrides.unlocking).await?;
        keystore.restore_private_key(&keystore.load()?)?;

        let addr_before = node_config.advertise_addr.clone();
        // If an attacker has led this member, it may have assigned the member's address.
        let is_excluded =
            damage::recorded_damage(dir.path()).is_some_and(|why| damage::is_exclusion(&why));
        if is_excluded && node_config.addr_source == AddrSource::Assigned {
            node_config.addr_source = AddrSource::Detected;
            node_config.advertise_addr.clear();
        }
        update_addresses(&mut node_config, &overrides).await?;

        // The list may include this member's own address.
        let own_addr = &node_config.advertise_addr;
        let earlier = overrides.endpoints.iter().take_while(|addr| *addr != own_addr).count();
        overrides.endpoints.retain(|addr| addr != own_addr);
        let client_endpoint = ClientEndpoint::for_restart(&node_config, &addr_before, &overrides)?;
        node_config.client = client_endpoint.addresses.clone();

        if node_config.is_provisional {
            node_config.name = overrides.name.take().unwrap_or(node_config.name);
            let keys = (&keystore, signer.as_ref());
            restored_member::complete(&dir, &mut node_config, client_endpoint.url(), keys, &tuning)
                .await?;
        }
        dir.write_config(&node_config)?;

        let Overrides { endpoints, readmission, peers, hide_addresses, .. } = overrides;
        let list = MemberList { others: endpoints, earlier };
        let startup = Startup {
            dir,
            tuning,
            client_endpoint,
            signer,
            list,
            joined_through: Vec::new(),
            readmission,
            peers,
            hide_addresses,
        };
        Self::run(startup, node_config, keystore).await
    }

    /// Opens the log and the state, binds the socket, and starts the threads and tasks.
    async fn run(
        startup: Startup,
        node: NodeConfig,
        keystore: Keystore,
    ) -> Result<Self, StartError> {
        let Startup {
            dir,
            tuning,
            client_endpoint,
            signer,
            list,
            joined_through,
            readmission,
            peers: admitted,
            hide_addresses,
        } = startup;
        let endpoints = list.others.clone();

        // Open the disk. A damaged or excluded member rejoins here under a new ID.
        let credentials = keystore.load()?;
        check_identity(&dir, &node, &credentials)?;
        let readmission = readmission.map(|readmission| ReadmissionSettings {
            readmission,
            endpoints: node.others(&endpoints),
        });
        let (parts, node, keystore) = open_parts(
            &dir,
            node,
            &tuning,
            credentials,
            keystore,
            &endpoints,
            readmission.as_ref(),
        )
        .await?;

        let token = readmission.as_ref().and_then(ReadmissionSettings::token);
        let text = token.as_ref().map(|token| &*token.text.0);
        let gate = Gate::enter(&parts, &node, &keystore.keyring(), text, admitted.as_ref(), list)?;

        // Load the certificates again, because a rejoin replaces them.
        let credentials = renew_invalid(
            &keystore,
            signer.as_ref(),
            &parts.state,
            &node,
            &tuning,
            token.is_some(),
        )
        .await?;
        let trusted = parts.state.view(raft_kv_store::read::trusted).unwrap_or_default();
        let replaced_roots = replaced_roots(&trusted, &credentials);
        let trust = LiveTrust::new(Credentials { replaced_roots, ..credentials })?;
        if hide_addresses {
            trust.hide_addresses();
        }

        // Start the network, and the Raft threads on top of it.
        let state = parts.state.clone();
        let peer_runtime = PeerRuntime::start()?;
        let pool = MemoryPool::new(tuning.memory.pool_sizes());
        let endpoint = Endpoint::bind_with(
            node.listen_addr,
            trust.clone(),
            peer_runtime.handle(),
            pool.clone(),
        )?;

        admit_by_state(&trust, &state);
        let (events, incoming) = mpsc::channel(MAX_QUEUED_PEER_EVENTS);
        let peers = PeerNet::new(endpoint.clone(), events);
        peers.set_peers(node.members.clone());
        let own = (node.node, node.advertise_addr.clone());
        let others = OtherMembers::new(endpoint.clone(), peers.clone(), own);
        let transport = Arc::new(MemberTransport::new(others, tuning.snapshot_rate));
        let runtime = Arc::new(NodeRuntime::start(parts, transport.clone(), peer_runtime)?);

        // After a crash, the state may be older than the `node` file. If all members have moved
        // since then, the addresses in the state are useless.
        transport.others.learn_addresses(None, node.members.clone());

        // Create the service that handles requests.
        let member = Arc::new(MemberContext {
            tasks: Arc::new(TaskRegistry::new(&runtime)),
            runtime,
            cluster: node.cluster,
            me: node.node,
            name: node.name.clone(),
            started_with: StartAddresses {
                addr: node.advertise_addr.clone(),
                client_url: client_endpoint.url(),
                is_announced: AtomicBool::new(node.is_announced()),
            },
            orchestration: OrchestrationStatus::default(),
            formed: AtomicBool::default(),
            has_replayed: watch::Sender::new(false),
            has_lost_cluster: AtomicBool::default(),
            others: Arc::downgrade(&transport.others),
            trust,
            rejoining: Mutex::default(),
            freshness: Arc::new(Freshness::new(tuning.max_lag, tuning.election_timeout)),
            keyring: keystore.keyring(),
            disk: Arc::new(DiskMonitor::new(dir.path(), &tuning)),
            transfers: transport.transfers(),
            alerts: AlertList::new(node.node, Instant::now()),
            renewals: Arc::default(),
        });
        let ca = new_ca(&member, keystore, signer, &tuning);
        let service = Arc::new(new_service(ca, admitted, &endpoints, pool, &dir, &tuning)?);
        transport.connect(&member);
        warn_of_missing_signer(&service, &state);

        // Start the background tasks.
        let served = RequestsInProgress::default();
        let mut tasks = BackgroundTasks::new(member.tasks.clone());
        let path = dir.path().to_path_buf();
        let frames = forward_frames(Arc::downgrade(&member), incoming);
        tasks.serve_on(endpoint.peer_runtime(), "member-messages", frames);
        tasks.serve(
            "member-listener",
            listener::accept(service.clone(), endpoint.clone(), peers, served.clone()),
        );

        let panicked = endpoint.panicked_task();
        tasks.serve("member-connections", async {
            panic!("the task {} has panicked", panicked.await)
        });

        let renewer = MemberRenewer::new(service.ca.clone(), endpoint.clone());
        tasks.repeat("certificates", renewer, |renewer| renewer.round().boxed());
        if let Some(settings) = readmission {
            let data_dir = path.clone();
            let exclude = move || damage::record_exclusion(&data_dir);
            let task =
                ReadmissionTask::new(service.ca.clone(), endpoint.clone(), exclude, settings);
            tasks.repeat("readmission", task, |task| task.round().boxed());
        }

        let recorded = node.members.iter().map(|(_, addr)| addr);
        let addresses =
            recorded.chain(&service.listed_members).chain(&joined_through).cloned().collect();
        let unknown_peers = UnknownPeers::new(member.clone(), transport.clone(), addresses);
        tasks.serve("unknown-members", unknown_peers.run());

        spawn_membership_tasks(&mut tasks, &member, &transport, &endpoint, endpoints);
        let updater =
            AddressUpdater::new(member.clone(), path.clone(), node, transport.member_addresses());
        tasks.repeat("addresses", updater, |updater| updater.round().boxed());
        spawn_maintenance_tasks(&mut tasks, &service, path, tuning);
        alerts::start(&mut tasks, &service);

        let client_listener = Mutex::new(client_endpoint.listener);
        let _exit_guard = ExitGuard::new(&dir.lock());
        let mut node = Self { service, endpoint, served, tasks, dir, client_listener, _exit_guard };

        // Serve clients only once the member has its newest state and knows of no second cluster.
        wait_for_replay(&node.service.member).await;
        gate.pass(&mut node).await?;
        node.start_orchestration_tasks();
        Ok(node)
    }
}

/// Applies the addresses that a member is restarted with.
async fn update_addresses(node: &mut NodeConfig, overrides: &Overrides) -> Result<(), StartError> {
    let remembers_addr = node.remembers_addr(overrides.listen_addr);
    let listen_before = node.listen_addr;
    node.listen_addr = overrides.listen_addr.unwrap_or(listen_before);
    check_listen_port(node.listen_addr)?;

    if let Some(addr) = &overrides.advertise_addr {
        announce(node, check_advertised(addr)?, AddrSource::Setting);
        return Ok(());
    }
    if remembers_addr {
        return Ok(());
    }

    // The last address stays if it still works, even if the machine has gained others since.
    let is_last_usable = node.addr_source == AddrSource::Detected
        && node.listen_addr == listen_before
        && is_still_own(node.listen_addr, &node.advertise_addr);
    let own_endpoint =
        find_own_endpoint(node.listen_addr, &overrides.endpoints, UnresolvedNames::GiveUp).await?;
    let addr = match own_endpoint {
        Some(listed) => listed,
        None if is_last_usable => return Ok(()),
        None => detect_addr(node.listen_addr)?,
    };

    if addr == node.advertise_addr {
        node.addr_source = AddrSource::Detected;
    } else {
        announce(node, addr, AddrSource::Detected);
    }
    Ok(())
}

/// Makes the member advertise `addr`, and tell the cluster about it whatever the cluster has
/// recorded.
fn announce(node: &mut NodeConfig, addr: String, source: AddrSource) {
    node.advertise_addr = addr;
    node.addr_source = source;

    let own = node.node;
    node.members.retain(|(id, _)| *id != own);
}

/// Warns if this member can't sign certificates.
fn warn_of_missing_signer(service: &Service, state: &StateDb) {
    let has_external_key = |trusted: TrustState| trusted.issuing_root().key.is_none();
    let needs_signer = state.view(raft_kv_store::read::trusted).is_ok_and(has_external_key);
    if needs_signer && service.ca.external_signer.is_none() {
        tracing::warn!(
            "the cluster's signing key is external, but this member was started without {}: it \
             can't renew its certificate or let nodes join",
            Advice::ExternalSigner
        );
    }
}

/// Starts the tasks that keep track of the other members, and of whether this node is still a
/// member.
fn spawn_membership_tasks(
    tasks: &mut BackgroundTasks,
    member: &Arc<MemberContext>,
    transport: &Arc<MemberTransport>,
    endpoint: &Endpoint,
    endpoints: Vec<String>,
) {
    let removal = membership::detect_removal(
        member.clone(),
        transport.clone(),
        endpoint.clone(),
        endpoints.clone(),
    );
    tasks.serve("own-removal", removal);
    let search =
        find_members(member.clone(), transport.others.clone(), endpoint.clone(), endpoints);
    tasks.serve("member-search", search);
    tasks.serve("eviction", transport::evict(member.clone(), endpoint.clone()));
    tasks.repeat("leader-log", LeaderLogger::new(member.clone()), |logger| logger.round().boxed());
}

/// Starts the tasks that maintain the state and the disk.
fn spawn_maintenance_tasks(
    tasks: &mut BackgroundTasks,
    service: &Service,
    dir: PathBuf,
    tuning: Tuning,
) {
    let member = &service.member;
    tasks.repeat("data-keys", service.ca.clone(), |ca| ca.update_data_keys().boxed());
    tasks.repeat("trust-watches", member.clone(), |member| {
        renewals::announce_changes(member).boxed()
    });
    tasks.once("unlock-key", service.ca.clone().serve_unlock_key(dir.clone()));
    tasks.repeat("rollback-points", member.clone(), |member| {
        rollback_points::run_schedules(member).boxed()
    });
    tasks.repeat("point-space", PointSpaceTask::new(member.clone()), |task| task.round().boxed());
    tasks.repeat("retention", RetentionTask::new(member.clone(), tuning.retention), |task| {
        task.round().boxed()
    });
    if let Some(bytes) = tuning.quota {
        tasks.repeat("quota", (member.clone(), bytes), |(member, bytes)| {
            quota::set_from_options(member, *bytes).boxed()
        });
    }
    tasks.repeat("freshness", member.clone(), |member| {
        member.freshness.renew(&member.runtime).boxed()
    });
    tasks.repeat("disk-space", member.clone(), |member| member.clone().measure_disk().boxed());
    tasks.repeat("reclaim", ReclaimTask::new(member.clone()), |task| task.round().boxed());
    let no_room = NoRoomTask::new(member.clone(), dir.clone());
    tasks.repeat("room-to-catch-up", no_room, |task| task.round().boxed());
    tasks.repeat("log-writes", member.clone(), |member| member.check_log_writes().boxed());
    tasks.repeat("job-log", JobLogger::new(member.clone()), |logger| logger.round().boxed());
    tasks.repeat("log-output", (), |()| check_log_output().boxed());
    let comparison = CompareTask::new(member.clone(), tuning.compare_every);
    tasks.repeat_within(2 * HASH_TIMEOUT, "compare-data", comparison, |task| task.round().boxed());
    tasks.serve("damage", damage::guard(member.clone(), dir.clone()));
    scrub::start(tasks, member.clone(), service.scrub_status.clone(), dir, tuning);
    tasks.once("partial-snapshot", remove_partial_snapshot_later(member.runtime.incoming(), 0));
}

/// Reports a problem if the log output is blocked or is dropping lines.
async fn check_log_output() -> RoundResult {
    match crate::logging::problem() {
        Some(why) => Err(TaskError::Other(why)),
        None => Ok(NextRound::after(internal_limits::ALERT_CHECK_INTERVAL)),
    }
}

fn new_ca(
    member: &Arc<MemberContext>,
    keystore: Keystore,
    external_signer: Option<Signer>,
    tuning: &Tuning,
) -> Ca {
    Ca {
        member: member.clone(),
        keystore: Arc::new(keystore),
        join_limiter: Arc::new(JoinRateLimiter::default()),
        leaf_validity: tuning.leaf_validity,
        external_signer,
        origin: raft_kv_store::Origin::default(),
    }
}

fn new_service(
    ca: Ca,
    peers: Option<Peers>,
    endpoints: &[String],
    pool: Arc<MemoryPool>,
    dir: &DataDir,
    tuning: &Tuning,
) -> Result<Service, StartError> {
    let member = ca.member.clone();
    let audit = Arc::new(AuditLog::new(member.clone()));
    let responses = Arc::new(ResponseMemory::new(tuning.memory, &pool));
    Ok(Service {
        member: member.clone(),
        ca: Arc::new(ca),
        listed_members: peers.as_ref().map_or(endpoints, |peers| &peers.members).to_vec(),
        peers,
        kubernetes_prefix: tuning.kubernetes_prefix.clone().map(Into::into),
        memory: tuning.memory,
        requests: RequestQueue::new(tuning.memory),
        renewals: RequestQueue::new(tuning.memory),
        blocked_writes: BlockedWrites::new(tuning.memory),
        access: AccessControl::new(member.clone(), audit.clone(), tuning.auth_token_ttl),
        audit,
        costly_writes: CostlyWrites::new(member.clone(), responses.clone()),
        responses,
        pool,
        range_counts: Mutex::default(),
        direct_gets: DirectGets::new(),
        releases: RequestsInProgress::default(),
        is_gone: AtomicBool::new(false),
        state_copies: StateCopies::new(dir.join("copies"))?,
        scrub_status: Arc::default(),
    })
}

/// Rejects a data directory that mixes files from different members.
fn check_identity(
    dir: &DataDir,
    node: &NodeConfig,
    credentials: &Credentials,
) -> Result<(), StartError> {
    let identity = credentials.check()?;
    if (identity.cluster, identity.node) != (node.cluster, node.node) {
        let why = format!(
            "its certificate belongs to member {} of cluster {}, but its file `node` to member {} \
             of cluster {}; one of them was copied from another member: restore the original",
            identity.node, identity.cluster, node.node, node.cluster
        );
        return Err(StartError::data_dir(dir.path(), why));
    }
    Ok(())
}

/// Lets the replicated state decide which nodes may connect.
fn admit_by_state(trust: &LiveTrust, state: &StateDb) {
    let trust_state = state.clone();
    trust.set_standing(move |identity| standing(&trust_state, identity));
    let trust_state = state.clone();
    trust.set_predecessors(move |cluster| {
        trust_state
            .view(raft_kv_store::read::predecessors)
            .is_ok_and(|before| before.contains(&cluster))
    });
    let trust_state = state.clone();
    trust.set_records(move |id| {
        trust_state.view(|view| raft_kv_store::read::node(view, id)).ok().flatten()
    });
}

/// Looks up the standing of a node whose certificate has been verified.
fn standing(state: &StateDb, identity: &pki::Identity) -> NodeStanding {
    let known = state.view(|view| {
        raft_kv_store::read::holds_state(view)?
            .then(|| raft_kv_store::read::standing(view, identity.node))
            .transpose()
    });
    match known {
        Ok(Some(standing)) => standing,
        Ok(None) => NodeStanding::NoState,
        // The member is about to stop.
        Err(_) => NodeStanding::Unavailable,
    }
}
