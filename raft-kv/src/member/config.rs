//! The configuration of a node.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_consensus::log;
use raft_kv_engine::flush_schedule::LogRetention;
use raft_kv_formats::node_config::check_name;
use raft_kv_net::PeerCertificates;
use raft_kv_pki::UnlockKey;
use raft_kv_types::error::Rejection;
use raft_kv_types::{CustomRoot, MemberKind, Retention, SecretString, setters};
use zeroize::Zeroizing;

use super::memory::Memory;
use crate::error::StartError;
use crate::limits;
use crate::member::memory_shares::MemoryShare;
use crate::member::network::addresses::advertised;

/// The configuration of a member.
///
/// ```
/// # fn main() -> Result<(), std::net::AddrParseError> {
/// use std::net::SocketAddr;
///
/// use raft_kv::{Config, Tuning};
///
/// let etcd_api: SocketAddr = "192.0.2.1:2379".parse()?;
/// let config = Config::new("data/manager-1", "manager-1", "192.0.2.1:2380".parse()?)
///     .client_addr(etcd_api)
///     .tuning(Tuning::default().snapshot_rate(50_000_000));
/// assert_eq!(config.client_addr, Some(etcd_api));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The data directory. It is created if it does not exist, and no other process may use it.
    pub data_dir: PathBuf,
    /// A readable name, unique in the cluster; at most [`limits::MAX_NAME_BYTES`].
    pub name: String,
    /// The UDP address to listen on, for members, joining nodes and clients.
    pub listen_addr: SocketAddr,
    /// The address (`host:port`) that others connect to. Required if the listen address is
    /// unspecified and the machine has several addresses.
    pub advertise_addr: Option<String>,
    /// The TCP address of the etcd API, which a server in this process serves over TLS. The socket
    /// is bound when the node starts; [`Node::client_listener`](crate::Node::client_listener)
    /// returns it. Port 0 selects a free port. `None` for no etcd API.
    pub client_addr: Option<SocketAddr>,
    /// The address (`host:port`) that clients of the etcd API connect to. The default is the host
    /// of the advertised address.
    pub advertise_client_addr: Option<String>,
    /// The URL that the cluster lists for an etcd API on sockets that the program binds itself. Not
    /// stored: set it at each start.
    pub client_url: Option<String>,
    /// Never presents a certificate with this member's IP addresses to a client, so that workers
    /// behind a proxy cannot learn them. etcd clients must then connect to a host name. Not stored:
    /// set it at each start.
    pub hide_addresses: bool,
    /// The root CA of a new cluster, as read by
    /// [`read_custom_root`](crate::certificates::read_custom_root). By default the cluster
    /// generates one. Ignored when joining.
    pub custom_root: Option<CustomRoot>,
    /// Signs certificates if the cluster's signing key is kept outside the cluster. Not stored: set
    /// it at each start.
    pub external_signer: Option<ExternalSigner>,
    /// The token and the endpoints of the cluster that the member joins; see [`join`](Self::join).
    /// When the member is started again, they are used like [`Overrides::readmission`] and
    /// [`Overrides::endpoints`].
    pub join: Option<ClusterToJoin>,
    /// The token with which the member gets a new certificate if the cluster stops trusting its
    /// current one. The default is the token in [`join`](Self::join).
    pub readmission: Option<Readmission>,
    /// Lets members join without a token, as in etcd. Not stored: set it at each start.
    pub peers: Option<Peers>,
    /// Forbids a new member to create a cluster, or to take part in creating one. Set it once the
    /// cluster exists: a member that has lost its disk then waits for the other members, however
    /// long they are away.
    pub no_create: bool,
    /// The cluster's unlock key. While autolock is on, a member needs it to join and to start
    /// again.
    pub unlock_key: Option<UnlockKey>,
    /// Lets a new member join as a read replica, or as a learner that waits to be promoted. It is
    /// ignored when the member is started again.
    pub kind: Option<MemberKind>,
    /// Sizes and rates. The defaults suit most clusters.
    pub tuning: Tuning,
}

setters!(Config {
    advertise_addr: impl Into<Option<String>>,
    client_addr: impl Into<Option<SocketAddr>>,
    advertise_client_addr: impl Into<Option<String>>,
    client_url: impl Into<Option<String>>,
    hide_addresses: bool,
    peers: impl Into<Option<Peers>>,
    readmission: impl Into<Option<Readmission>>,
    custom_root: impl Into<Option<CustomRoot>>,
    external_signer: impl Into<Option<ExternalSigner>>,
    no_create: bool,
    unlock_key: impl Into<Option<UnlockKey>>,
    kind: impl Into<Option<MemberKind>>,
    tuning: Tuning,
});

impl Config {
    /// A node with its data in `data_dir` that listens on `listen_addr`, with defaults for
    /// everything else.
    pub fn new(
        data_dir: impl Into<PathBuf>,
        name: impl Into<String>,
        listen_addr: SocketAddr,
    ) -> Self {
        Self {
            data_dir: data_dir.into(),
            name: name.into(),
            listen_addr,
            advertise_addr: None,
            client_addr: None,
            advertise_client_addr: None,
            client_url: None,
            hide_addresses: false,
            custom_root: None,
            external_signer: None,
            join: None,
            readmission: None,
            peers: None,
            no_create: false,
            unlock_key: None,
            kind: None,
            tuning: Tuning::default(),
        }
    }

    /// Lets [`Node::start`](crate::Node::start) join an existing cluster instead of creating one:
    /// with a [join token](crate::Client::join_token), through any of `endpoints` (`host:port`).
    ///
    /// With a [`ClusterToken`](crate::certificates::ClusterToken), the cluster need not exist yet.
    /// Give all its members the same token and the same list of their advertised addresses. The
    /// first ordinary voter of the list creates the cluster as soon as all others run and have no
    /// data either. The cluster accepts changes when most of the others have joined. If
    /// [`advertise_addr`](Self::advertise_addr) is not set, it is the entry of the list that leads
    /// to this machine.
    ///
    /// Before it creates a cluster, the member listens for members that are looking for it but are
    /// not in the list. To be safe even if those members are down, set
    /// [`no_create`](Self::no_create) once the cluster exists.
    #[must_use]
    pub fn join(
        mut self,
        token: impl Into<String>,
        endpoints: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        self.join = Some(ClusterToJoin { token: SecretString(token.into()), endpoints });
        self
    }
}

/// Checks the configuration of a new node. Returns its advertised address.
pub(crate) fn validate_config(config: &Config) -> Result<String, StartError> {
    check_name(&config.name)?;
    config.tuning.check()?;
    Ok(advertised(config.listen_addr, config.advertise_addr.as_deref())?)
}

/// Settings that rarely need to change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Tuning {
    /// Size of a segment of the Raft log in bytes.
    pub log_segment_bytes: u64,
    /// The memory for all caches and budgets. Not stored: set it at each start.
    pub memory: Memory,
    /// Validity of the certificates that this member issues; at least one second.
    pub leaf_validity: Duration,
    /// Bytes of disk space reserved for essential writes. The effective reserve is at most a tenth
    /// of the disk and at least two log segments. With less free space, the member rejects writes
    /// that need space.
    pub disk_reserve_bytes: u64,
    /// Source of the amount of free disk space.
    pub free_space: FreeSpace,
    /// Rate of the scrub in bytes per second. It is raised if a round would not complete within
    /// `scrub_every`. 0 disables the scrub.
    pub scrub_bytes_per_second: u64,
    /// How often the whole disk is read again.
    pub scrub_every: Duration,
    /// How often the leader compares the keys of all members.
    pub compare_every: Duration,
    /// Total rate of outgoing snapshots in bytes per second; 0 for no limit, otherwise at least
    /// [`limits::MIN_SNAPSHOT_RATE`]. Not stored: set it at each start.
    pub snapshot_rate: u64,
    /// When the state is flushed, and how much of the log is kept for other members.
    pub log_retention: LogRetention,
    /// Rejects serializable reads while the member may lack writes that were acknowledged longer
    /// ago than this; at least [`limits::MIN_MAX_LAG`]. It also replaces
    /// [`limits::MAX_STREAM_LAG`]. Not stored: set it at each start.
    pub max_lag: Option<Duration>,
    /// How long the member waits for its leader before it starts an election, from
    /// [`limits::ELECTION_TIMEOUT`] to [`limits::MAX_ELECTION_TIMEOUT`]. Choose more than twice the
    /// time of a slow sync, and the same on all members. Not stored: set it at each start.
    pub election_timeout: Duration,
    /// How long a member with a cluster token or peers listens for members of an existing cluster
    /// before it serves a new one.
    pub listen_before_create: Duration,
    /// How long the token of a login stays valid at this member without being used; at least
    /// [`limits::MIN_AUTH_TOKEN_TTL`]. Not stored: set it at each start.
    pub auth_token_ttl: Duration,
    /// Limits on the history, for a program that takes them from its options as etcd does. They
    /// become the cluster's if nobody has chosen any yet, or if they differ from those of its last
    /// start. Other programs use [`Client::set_retention`](crate::Client::set_retention).
    pub retention: Option<Retention>,
    /// The quota in bytes, or 0 for none, for a program that takes it from its options as etcd
    /// does. It becomes the cluster's at each start.
    pub quota: Option<u64>,
}

setters!(Tuning {
    log_segment_bytes: u64,
    memory: Memory,
    leaf_validity: Duration,
    disk_reserve_bytes: u64,
    free_space: FreeSpace,
    scrub_bytes_per_second: u64,
    scrub_every: Duration,
    compare_every: Duration,
    snapshot_rate: u64,
    log_retention: LogRetention,
    max_lag: impl Into<Option<Duration>>,
    election_timeout: Duration,
    listen_before_create: Duration,
    auth_token_ttl: Duration,
    retention: impl Into<Option<Retention>>,
    quota: impl Into<Option<u64>>,
});

impl Tuning {
    /// Rejects invalid settings.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        if self.memory.0 < limits::MIN_MEMORY_BYTES {
            let why = format!(
                "{} bytes is too little; use at least {}MiB",
                self.memory.0,
                limits::MIN_MEMORY_BYTES >> 20
            );
            return Err(Rejection::invalid("memory", why));
        }

        if (1..limits::MIN_SNAPSHOT_RATE).contains(&self.snapshot_rate) {
            let why = format!(
                "{} bytes per second is too low; use 0 for no limit, or at least {}",
                self.snapshot_rate,
                limits::MIN_SNAPSHOT_RATE
            );
            return Err(Rejection::invalid("snapshot rate", why));
        }

        for (name, time, least) in [
            ("maximum lag", self.max_lag.unwrap_or(Duration::MAX), limits::MIN_MAX_LAG),
            ("election timeout", self.election_timeout, limits::ELECTION_TIMEOUT),
            ("time to live of tokens", self.auth_token_ttl, limits::MIN_AUTH_TOKEN_TTL),
        ] {
            if time < least {
                return Err(Rejection::invalid(
                    name,
                    format!("{time:?} is too short; use at least {least:?}"),
                ));
            }
        }

        if self.election_timeout > limits::MAX_ELECTION_TIMEOUT {
            let why = format!(
                "{:?} is too long; use at most {:?}",
                self.election_timeout,
                limits::MAX_ELECTION_TIMEOUT
            );
            return Err(Rejection::invalid("election timeout", why));
        }

        self.retention.as_ref().map_or(Ok(()), Retention::validate)
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            log_segment_bytes: limits::LOG_SEGMENT_BYTES,
            memory: Memory::default(),
            leaf_validity: raft_kv_pki::LEAF_VALIDITY,
            disk_reserve_bytes: limits::DISK_RESERVE_BYTES,
            free_space: FreeSpace::FileSystem,
            scrub_bytes_per_second: limits::SCRUB_BYTES_PER_SECOND,
            scrub_every: limits::SCRUB_INTERVAL,
            compare_every: limits::COMPARE_INTERVAL,
            snapshot_rate: 0,
            log_retention: LogRetention::default(),
            max_lag: None,
            election_timeout: limits::ELECTION_TIMEOUT,
            listen_before_create: limits::LISTEN_BEFORE_CREATE,
            auth_token_ttl: limits::AUTH_TOKEN_TTL,
            retention: None,
            quota: None,
        }
    }
}

pub(crate) fn log_options(tuning: &Tuning) -> log::LogOptions {
    log::LogOptions {
        segment_bytes: tuning.log_segment_bytes,
        cache_bytes: tuning.memory.share(MemoryShare::LogCache),
        ..log::LogOptions::default()
    }
}

/// The source of a member's free disk space.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum FreeSpace {
    /// The file system of its data directory.
    #[default]
    FileSystem,
    /// A function of the embedding program, for a limit that the file system does not know.
    Custom(Arc<dyn Fn() -> u64 + Send + Sync>),
}

impl fmt::Debug for FreeSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FileSystem => "FileSystem",
            Self::Custom(_) => "Custom",
        })
    }
}

/// Changes to the stored configuration when a node is restarted.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Overrides {
    /// The name of a restored member, at its first start. Other members ignore it.
    pub name: Option<String>,
    /// A new listen address. If the last start had an advertised address and this start has none,
    /// the member returns to the default advertised address.
    pub listen_addr: Option<SocketAddr>,
    /// A new advertised address.
    pub advertise_addr: Option<String>,
    /// A new address of the etcd API, or `Some(None)` to disable it. The old advertised address is
    /// no longer used then.
    pub client_addr: Option<Option<SocketAddr>>,
    /// A new advertised address of the etcd API.
    pub advertise_client_addr: Option<String>,
    /// See [`Config::client_url`].
    pub client_url: Option<String>,
    /// See [`Config::hide_addresses`].
    pub hide_addresses: bool,
    /// Addresses (`host:port`) of other members. They are needed only if none of the members is at
    /// the address that this one last knew; a single new address is enough.
    pub endpoints: Vec<String>,
    /// See [`Config::peers`].
    pub peers: Option<Peers>,
    /// How to unlock the disk if it is locked.
    pub unlocking: UnlockMode,
    /// Requests a new certificate if the other members do not accept the present one.
    pub readmission: Option<Readmission>,
    /// See [`Config::external_signer`].
    pub external_signer: Option<ExternalSigner>,
}

setters!(Overrides {
    name: impl Into<Option<String>>,
    listen_addr: impl Into<Option<SocketAddr>>,
    advertise_addr: impl Into<Option<String>>,
    client_addr: Option<SocketAddr>,
    advertise_client_addr: impl Into<Option<String>>,
    client_url: impl Into<Option<String>>,
    hide_addresses: bool,
    peers: impl Into<Option<Peers>>,
    endpoints: Vec<String>,
    unlocking: UnlockMode,
    readmission: impl Into<Option<Readmission>>,
    external_signer: impl Into<Option<ExternalSigner>>,
});

/// Admits members the way etcd does: the members in the initial list, and members that
/// [`add_member`](crate::Client::add_member) has announced. A peer certificate that names hosts is
/// accepted only from those hosts.
///
/// This is weaker than a token. Without certificates, any process can join in the place of such a
/// member, and then receives all secrets.
#[derive(Clone, Debug)]
pub struct Peers {
    /// The addresses (`host:port`) of the members that form the cluster, as for [`Config::join`]. A
    /// new member that is not among them only joins. If there are none, it creates a cluster.
    pub members: Vec<String>,
    /// The certificates that members also need. The files are read again for each new member.
    pub certificates: Option<PeerCertificates>,
}

/// The arguments of [`Config::join`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterToJoin {
    /// A join token for managers, or the cluster token.
    pub token: SecretString,
    /// The addresses (`host:port`) of members.
    pub endpoints: Vec<String>,
}

/// How a member whose certificate is no longer trusted gets a new one.
#[derive(Clone, Debug)]
pub struct Readmission(TokenSource);

#[derive(Clone, Debug)]
enum TokenSource {
    Text(SecretString),
    File(PathBuf),
}

impl Readmission {
    /// Requests a certificate with a join token for managers or the cluster token, from
    /// [`Overrides::endpoints`] or else from the last known members.
    pub fn new(token: impl Into<String>) -> Self {
        Self(TokenSource::Text(SecretString(token.into())))
    }

    /// Like [`new`](Self::new), with the token in the first line of a regular file. The file is
    /// read whenever the token is needed, so it can be created or replaced while the member runs.
    pub fn from_file(file: impl Into<PathBuf>) -> Self {
        Self(TokenSource::File(file.into()))
    }

    /// The current token, or `None` if its file cannot be read. Operators often delete the file
    /// once the member has joined.
    pub(crate) fn token(&self) -> Option<SecretString> {
        match &self.0 {
            TokenSource::Text(token) => Some(token.clone()),
            TokenSource::File(file) => {
                let text = Zeroizing::new(std::fs::read_to_string(file).ok()?);
                Some(SecretString(text.lines().next()?.to_owned()))
            }
        }
    }
}

/// What a locked member does when it starts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum UnlockMode {
    /// It fails with [`DataDirError::Locked`](crate::DataDirError::Locked).
    #[default]
    Fail,
    /// It uses this key.
    Key(UnlockKey),
    /// It waits until [`unlock`](crate::certificates::unlock) provides the key.
    Wait,
}

/// A command that signs certificates with a key that is kept outside the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExternalSigner {
    /// The program and its arguments. No shell interprets them. A program name without `/` is
    /// looked up in `PATH`.
    pub command: Vec<String>,
}

impl ExternalSigner {
    /// Runs `command`: a program and its arguments.
    pub fn new(command: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { command: command.into_iter().map(Into::into).collect() }
    }
}
