//! Creates and opens a member's data: for a new cluster, after a join, or after damage.

use std::time::SystemTime;

use raft_kv_consensus::log;
use raft_kv_consensus::log::{OpenedLog, RaftLog};
use raft_kv_engine::engine::EngineIdentity;
use raft_kv_formats::ext::NodeConfigExt;
use raft_kv_formats::messages::{JoinRequest, Joined, call};
use raft_kv_formats::node_config::{AddrSource, NodeConfig};
use raft_kv_net::{ConnectionPurpose, MemberConnection, check_listen_addr};
use raft_kv_pki::ext::{CredentialsExt, UnlockProofExt};
use raft_kv_pki::limits::JOIN_TIMEOUT;
use raft_kv_pki::{ClusterToken, Credentials, Keyring, NodeKey, Prover};
use raft_kv_remote::outgoing::{send_request, send_with_proof};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{Genesis, StateMachine, StateStore};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{ClusterId, Member, MemberRecord, NodeId, SnapshotMeta};

use crate::ca::external_signer::Signer;
use crate::ca::initial::initial_authority;
use crate::ca::issue::LeafSigner;
use crate::ca::readmit::ReadmissionSettings;
use crate::ca::tokens::cluster_token_record;
use crate::error::StartError;
use crate::member::client_endpoint::ClientEndpoint;
use crate::member::config::{Config, Tuning, log_options, validate_config};
use crate::member::context::random;
use crate::member::disk::data_dir::{DataDir, log_files, stage_member};
use crate::member::disk::disk_monitor::DiskMonitor;
use crate::member::disk::keystore::Keystore;
use crate::member::disk::staging::{Staging, StagingPurpose};
use crate::member::network::addresses::client_url;
use crate::recovery::damage;
use crate::threads::RuntimeParts;

/// A new member that has no data yet. While this value exists, no other process can write to its
/// directory.
pub(crate) struct NewMember {
    pub(crate) config: Config,
    /// The member's advertised address.
    pub(crate) addr: String,
    pub(crate) addr_source: AddrSource,
    pub(crate) client_endpoint: ClientEndpoint,
    pub(crate) signer: Option<Signer>,
    pub(crate) dir: DataDir,
    pub(crate) staging: Staging,
}

/// A cluster whose state exists, but whose first member is not complete yet.
pub(crate) struct NewCluster {
    pub(crate) state: StateDb,
    pub(crate) keyring: Keyring,
    pub(crate) identity: log::LogIdentity,
    credentials: Credentials,
}

impl NewCluster {
    /// Creates the state, which the caller may then fill with data.
    pub(crate) async fn begin(
        config: &Config,
        staging: &Staging,
        member: MemberRecord,
        token: Option<&ClusterToken>,
        voters: usize,
    ) -> Result<Self, StartError> {
        let cluster = ClusterId(random());
        let identity = log::LogIdentity { cluster, node: member.id };

        let keyring = Keyring::generate();
        let authority = initial_authority(config, cluster, &keyring)?;

        let external = config.external_signer.as_ref().map(Signer::new).transpose()?;
        let roots = authority.published();
        let signer = LeafSigner {
            keyring: &keyring,
            external: external.as_ref(),
            validity: config.tuning.leaf_validity,
        };
        let key = NodeKey::generate();
        let (credentials, node) =
            signer.first_member(&authority, &roots, (cluster, &[]), &member, key).await?;

        let tokens = Vec::from_iter(token.map(|token| cluster_token_record(token, &keyring)));
        let genesis = Genesis { cluster, member, authority, node, tokens, voters: voters as u64 };

        let state =
            StateDb::open(&staging.path().join("state"), config.tuning.memory.state_options())?;
        StateMachine::create(&state, &genesis)?;
        Ok(Self { state, keyring, identity, credentials })
    }

    /// Writes the other files of the first member, which can then be installed.
    pub(crate) fn complete(
        self,
        tuning: &Tuning,
        staging: &Staging,
        node: &NodeConfig,
    ) -> Result<Keystore, StartError> {
        let Self { state, keyring, credentials, .. } = self;
        let applied = state.view(raft_kv_store::read::applied)?;
        drop(state);

        Ok(stage_member(staging, tuning, node, keyring.sealing_keys(), &credentials, applied)?)
    }
}

impl NewMember {
    /// Checks everything that can be checked before there is a cluster. Writes nothing that would
    /// prevent a second attempt.
    pub(crate) fn prepare(config: Config) -> Result<Self, StartError> {
        Self::prepare_with_detected_addr(config, None)
    }

    /// Like [`prepare`](Self::prepare), but advertises `detected` unless the settings name an
    /// address.
    pub(crate) fn prepare_with_detected_addr(
        mut config: Config,
        detected: Option<String>,
    ) -> Result<Self, StartError> {
        let addr_source = match config.advertise_addr {
            Some(_) => AddrSource::Setting,
            None => AddrSource::Detected,
        };
        config.advertise_addr = config.advertise_addr.or(detected);

        let signer = config.external_signer.as_ref().map(Signer::new).transpose()?;
        let addr = validate_config(&config)?;
        let client_endpoint = ClientEndpoint::for_new_member(&config, &addr)?;

        let dir = DataDir::open_vacant(&config.data_dir)?;
        check_listen_addr(config.listen_addr)?;
        let staging = Staging::begin(dir.path(), StagingPurpose::Create)?;

        Ok(Self { config, addr, addr_source, client_endpoint, signer, dir, staging })
    }

    /// Asks the cluster at the other end of `connecting` to add this member, authenticating with
    /// `prover`. Returns the member's new key and the cluster's response.
    pub(crate) async fn ask_to_join(
        &self,
        prover: &dyn Prover,
        connecting: impl Future<Output = Result<MemberConnection, Error>>,
    ) -> Result<(NodeKey, Joined), StartError> {
        let key = NodeKey::generate();
        let request = |session: &_| {
            call::Join(JoinRequest {
                secret: prover.secret().into(),
                request: key.request().into(),
                name: self.config.name.clone(),
                addr: self.addr.clone(),
                client_url: self.client_endpoint.url(),
                kind: self.config.kind,
                unlock_proof: self.config.unlock_key.as_ref().map(|key| key.prove(session)),
            })
        };

        let joined = send_with_proof(connecting, request, JOIN_TIMEOUT).await?;
        Ok((key, joined))
    }

    /// Returns the content of this member's `node` file, before it knows any other members.
    pub(crate) fn node_config(&self, cluster: ClusterId, node: NodeId) -> NodeConfig {
        NodeConfig {
            cluster,
            node,
            name: self.config.name.clone(),
            listen_addr: self.config.listen_addr,
            advertise_addr: self.addr.clone(),
            addr_source: self.addr_source,
            client: self.client_endpoint.addresses.clone(),
            members: vec![(node, self.addr.clone())],
            is_provisional: false,
            distrusts_token: false,
        }
    }

    /// Writes the data of a new cluster's first member. The cluster accepts `token`, and starts to
    /// accept changes once it has this number of `voters`.
    pub(crate) async fn create_cluster(
        &self,
        token: Option<&ClusterToken>,
        voters: usize,
    ) -> Result<(NodeConfig, Keystore), StartError> {
        let Self { config, dir, staging, .. } = self;
        if config.no_create {
            let why = format!(
                "it is empty, and {} forbids a new cluster; check the path and its volume, or \
                 add {} and a token to join the existing cluster",
                Advice::NoCreate,
                Advice::MemberList
            );
            return Err(StartError::data_dir(dir.path(), why));
        }
        if config.kind.is_some() {
            let why = "a read replica can't create a cluster; let it join an existing cluster";
            return Err(Rejection::invalid("kind of member", why).into());
        }

        let client_url = self.client_endpoint.url();
        let member = MemberRecord {
            id: NodeId(random()),
            name: config.name.clone(),
            addr: self.addr.clone(),
            client_url,
        };
        let begun = NewCluster::begin(config, staging, member, token, voters).await?;
        let node_config = self.node_config(begun.identity.cluster, begun.identity.node);
        let keystore = begun.complete(&config.tuning, staging, &node_config)?;

        staging.install()?;
        Ok((node_config, keystore))
    }

    /// Returns `endpoints` without this member's own address, because it cannot join through
    /// itself.
    pub(crate) fn other_endpoints(&self, endpoints: &[String]) -> Vec<String> {
        endpoints.iter().filter(|endpoint| **endpoint != self.addr).cloned().collect()
    }
}

/// Installs a member with the credentials from a join response, an empty log and no state. Its name
/// and addresses are taken from `settings`.
pub(crate) fn store_joined_member(
    staging: &Staging,
    tuning: &Tuning,
    key: &NodeKey,
    joined: Joined,
    settings: NodeConfig,
) -> Result<(NodeConfig, Keystore), StartError> {
    let credentials = Credentials::new(key, &joined.chain, &joined.roots);
    credentials.check()?;

    let addr_of = |member: &Member| (member.record.id, member.record.addr.clone());
    let members = joined.members.iter().map(addr_of).collect();
    let node_config =
        NodeConfig { cluster: joined.cluster, node: joined.node, members, ..settings };

    let applied = SnapshotMeta::default();
    let keystore = stage_member(staging, tuning, &node_config, joined.keys, &credentials, applied)?;
    staging.install()?;
    Ok((node_config, keystore))
}

/// Opens the state and the log.
///
/// They must not be used if they are damaged, if the log ends before the last entry that this
/// member acknowledged, or if the member was excluded. In that case, the member rejoins under a new
/// ID through the members that it knows or through `endpoints`. If those members no longer accept
/// its certificate, it needs the token of `readmission`.
pub(crate) async fn open_parts(
    dir: &DataDir,
    node: NodeConfig,
    tuning: &Tuning,
    credentials: Credentials,
    keystore: Keystore,
    endpoints: &[String],
    readmission: Option<&ReadmissionSettings>,
) -> Result<(RuntimeParts, NodeConfig, Keystore), StartError> {
    let damage = match open_disk(dir, &node, tuning) {
        Ok(parts) => return Ok((parts, node, keystore)),
        Err(StartError::Storage(damage)) if damage.is_damage => damage,
        Err(other) => return Err(other),
    };
    damage::log_damage(dir, &damage);
    Box::pin(rejoin(dir, node, tuning, credentials, damage, endpoints, readmission)).await
}

fn open_disk(
    dir: &DataDir,
    node: &NodeConfig,
    tuning: &Tuning,
) -> Result<RuntimeParts, StartError> {
    if let Some(damage) = damage::recorded_damage(dir.path()) {
        return Err(damage.into());
    }

    let monitor = DiskMonitor::new(dir.path(), tuning);
    monitor.warn_of_small_volume();

    // Clients and threads may still use the files briefly after the node has stopped, so they share
    // ownership of the directory's lock.
    let state =
        StateDb::open(&dir.join("state"), tuning.memory.state_options())?.with_lock(dir.lock());
    let files = log_files(dir.path())?.with_lock(dir.lock());
    let applied = StateMachine::open(state.clone())?.map(|machine| machine.applied());

    let identity = log::LogIdentity { cluster: node.cluster, node: node.node };
    let (log, writer) = match RaftLog::open(files, log_options(tuning), identity, applied)? {
        OpenedLog::Ready { log, writer, .. } => (log, writer),
        // The disk has lost entries that this member has acknowledged.
        OpenedLog::Incomplete { marker, end } => {
            let dir_path = dir.join("log").display().to_string();
            return Err(StorageFailure::damaged(dir_path, log::describe_loss(marker, end)).into());
        }
    };

    let identity = EngineIdentity {
        me: node.node,
        boot: random(),
        incarnation: log.incarnation(),
        seed: random(),
        election_timeout: tuning.election_timeout,
    };
    let dir_path = dir.path().to_path_buf();
    let watches = tuning.memory.watch_capacity();
    let max_leases = tuning.memory.max_leases();
    let log_retention = tuning.memory.limit_log(tuning.log_retention);
    // If the disk cannot be measured, a background task reports that later.
    let disk = monitor.measure_for(&state).ok();
    Ok(RuntimeParts {
        identity,
        log,
        writer,
        state,
        dir: dir_path,
        disk,
        log_retention,
        watches,
        max_leases,
    })
}

/// Asks the cluster to replace this member with a new member, and starts over with an empty
/// directory.
async fn rejoin(
    dir: &DataDir,
    node: NodeConfig,
    tuning: &Tuning,
    credentials: Credentials,
    damage: StorageFailure,
    endpoints: &[String],
    readmission: Option<&ReadmissionSettings>,
) -> Result<(RuntimeParts, NodeConfig, Keystore), StartError> {
    let endpoints = node.others(endpoints);
    if endpoints.is_empty() {
        return Err(damage::no_other_member(damage));
    }

    let key = NodeKey::generate();
    let send = || async {
        let advice = format!("readmit it with a token: {}", Advice::Readmission);
        let outcome = if damage::is_exclusion(&damage) {
            // Only the attacker would still accept this member's certificate.
            let why = format!("a CA rotation has excluded this member; {advice}");
            Err(Rejection::CertificateRejected { why }.into())
        } else {
            rejoin_with_certificate(&node, &credentials, &key, &endpoints, &advice).await
        };

        match (outcome, readmission.and_then(ReadmissionSettings::token)) {
            (Err(Error::Rejected(why)), Some(token)) if why.needs_new_credentials() => {
                Ok(token.rejoin(&node, &credentials, &key).await?)
            }
            (outcome, _) => Ok(outcome?),
        }
    };
    let joined = damage::retry(send).await?;

    // The old files are touched only now that the cluster has accepted the new ID.
    damage::keep_damaged_files(dir, &damage)?;
    dir.clear()?;
    let old = node.node;
    let staging = Staging::begin(dir.path(), StagingPurpose::Create)?;
    let (node_config, keystore) = store_joined_member(&staging, tuning, &key, joined, node)?;
    tracing::warn!(
        %old, new = %node_config.node,
        "rejoined with a new id; the other members will send the state"
    );

    let credentials = keystore.load()?;
    open_parts(dir, node_config, tuning, credentials, keystore, &endpoints, None).await
}

/// Asks the cluster for a new ID, on a connection that is authenticated with the old certificate.
/// `advice` says what to do if that certificate has expired.
async fn rejoin_with_certificate(
    node: &NodeConfig,
    credentials: &Credentials,
    key: &NodeKey,
    endpoints: &[String],
    advice: &str,
) -> Result<Joined, Error> {
    credentials.check_date(SystemTime::now(), advice)?;

    let request = call::Rejoin {
        request: key.request().into(),
        name: node.name.clone(),
        addr: node.advertise_addr.clone(),
        client_url: client_url(node.client.as_ref()),
    };
    let connecting = MemberConnection::connect(endpoints, credentials, ConnectionPurpose::Client);
    send_request(connecting, request, damage::REJOIN_TIMEOUT).await
}
