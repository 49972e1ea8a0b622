//! The configuration of a member.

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
use super::memory_shares::MemoryShare;
use super::network::addresses::advertised;
use crate::error::StartError;
use crate::internal_limits;

/// The default for how long the token of a login stays valid without being used.
const AUTH_TOKEN_TTL: Duration = Duration::from_secs(12 * 3600);
/// How often the leader compares the keys of all members.
const COMPARE_INTERVAL: Duration = Duration::from_secs(3600);
/// How often a member reads all of its data to detect corruption.
const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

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
    /// A human-readable name of at most 128 bytes, which must be unique in the cluster.
    pub name: String,
    /// The UDP address to listen on, for members, joining nodes and clients. Port 0 is rejected,
    /// because the cluster records the address.
    pub listen_addr: SocketAddr,
    /// The address (`host:port`) that other nodes connect to. It is required if the listen address
    /// is unspecified, such as `0.0.0.0`, and the machine has several addresses.
    pub advertise_addr: Option<String>,
    /// The TCP address of the etcd API, or `None` if this member does not serve that API. The
    /// socket is bound when the member starts, and `ClientListener` from the crate `raft-kv-server`
    /// serves it. Port 0 selects a free port.
    pub client_addr: Option<SocketAddr>,
    /// The address (`host:port`) that clients of the etcd API connect to. The default is the host
    /// of the advertised address.
    pub advertise_client_addr: Option<String>,
    /// The URL that the cluster lists for this member's etcd API, if your program binds the sockets
    /// for that API itself. This setting is not stored, so set it at every start.
    pub client_url: Option<String>,
    /// Whether to leave this member's IP addresses out of the certificate that clients see, so that
    /// workers behind a proxy cannot learn them. etcd clients must then connect by host name. This
    /// setting is not stored, so set it at every start.
    pub hide_addresses: bool,
    /// The root CA for a new cluster, as returned by
    /// [`read_custom_root`](crate::certificates::read_custom_root). By default, the cluster
    /// generates its own root. A member that joins an existing cluster ignores this setting.
    pub custom_root: Option<CustomRoot>,
    /// The command that signs certificates, if the signing key is kept outside the cluster. This
    /// setting is not stored, so set it at every start.
    pub external_signer: Option<ExternalSigner>,
    /// The token and the endpoints of the cluster to join; see [`join`](Self::join). When an
    /// existing member restarts, they serve as [`Overrides::readmission`] and
    /// [`Overrides::endpoints`].
    pub join: Option<ClusterToJoin>,
    /// The token with which the member gets a new certificate if the cluster stops trusting its
    /// current one. The default is the token in [`join`](Self::join).
    pub readmission: Option<Readmission>,
    /// Lets members join without a token, as in etcd. This setting is not stored, so set it at
    /// every start.
    pub peers: Option<Peers>,
    /// Prevents a new member from bootstrapping a cluster, either alone or with other members. Set
    /// this once the cluster exists. A member that has lost its disk then waits for the other
    /// members, however long they are unreachable.
    pub no_create: bool,
    /// The cluster's unlock key. While autolock is enabled, a member needs this key both to join
    /// and to restart.
    pub unlock_key: Option<UnlockKey>,
    /// Makes a new member join as a read replica, or as a learner that waits to be promoted. An
    /// existing member ignores this setting.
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
    /// Creates the configuration for a member that stores its data in `data_dir` and listens on
    /// `listen_addr`. All other settings have their defaults.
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

    /// Makes [`Node::start`](crate::Node::start) join an existing cluster instead of bootstrapping
    /// a new one. The member presents a [join token](crate::Client::join_token) to any one of
    /// `endpoints` (`host:port`).
    ///
    /// With a [`ClusterToken`](crate::certificates::ClusterToken), the cluster does not have to
    /// exist yet. Give all members the same token and the same list of their advertised addresses.
    /// Once all of them are running and none has any data, the first ordinary voter in the list
    /// bootstraps the cluster. The cluster accepts changes when most of the other members have
    /// joined. If [`advertise_addr`](Self::advertise_addr) is not set, the member advertises the
    /// list entry that refers to its own machine.
    ///
    /// Before it bootstraps a cluster, the member listens for members of an existing cluster that
    /// are trying to reach it, even if they are not in the list. It cannot detect members that are
    /// down, so set [`no_create`](Self::no_create) once the cluster exists.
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

/// Checks the configuration of a new member, and returns its advertised address.
pub(crate) fn validate_config(config: &Config) -> Result<String, StartError> {
    check_name(&config.name)?;
    config.tuning.check()?;
    Ok(advertised(config.listen_addr, config.advertise_addr.as_deref())?)
}

/// Settings that rarely need to be changed. None of them is stored in the data directory, so set
/// them at every start.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Tuning {
    /// The size of a segment file of the Raft log, in bytes. The default is 4 MiB.
    pub log_segment_bytes: u64,
    /// The member's memory limit, which is divided among all of its caches and buffers.
    pub memory: Memory,
    /// How long the certificates that this member issues are valid. The default is 90 days, and the
    /// minimum is one second.
    pub leaf_validity: Duration,
    /// The disk space that is reserved for deletes and essential writes, in bytes. The cluster
    /// rejects new data unless a quorum of the voters has this much free. The default is 1 GiB.
    /// With a smaller reserve, the cluster's own data may fill the disk. A larger reserve is
    /// limited to a quarter of the volume.
    pub disk_reserve_bytes: u64,
    /// How the member finds out how much disk space is free.
    pub free_space: FreeSpace,
    /// How fast the scrub rereads the disk to detect corruption, in bytes per second. The rate is
    /// raised if a round would otherwise take longer than `scrub_every`. 0 disables the scrub. The
    /// default is 2 MiB per second.
    pub scrub_bytes_per_second: u64,
    /// How often the scrub rereads all of the member's data. The default is once a day.
    pub scrub_every: Duration,
    /// How often the leader compares the keys of all members. The default is once an hour.
    pub compare_every: Duration,
    /// The limit on the total rate of outgoing snapshots, in bytes per second. It must be either 0,
    /// which means no limit, or at least 64 KiB per second.
    pub snapshot_rate: u64,
    /// When the state is flushed, and how much of the log is kept for other members.
    pub log_retention: LogRetention,
    /// The maximum replication lag. While the member may be further behind than this, it rejects
    /// serializable reads. It must be at least 100 ms, and also replaces the lag of 5 seconds
    /// after which the member closes its watches.
    pub max_lag: Option<Duration>,
    /// How long the member waits to hear from its leader before it starts an election. It must be
    /// between 1 second and 1 minute. Use the same value on all members, and choose more than twice
    /// the duration of a slow disk sync.
    pub election_timeout: Duration,
    /// How long a member with a cluster token or peers listens for members of an existing cluster
    /// before it starts to serve a new cluster.
    pub listen_before_create: Duration,
    /// How long an unused login token remains valid at this member. It must be at least 1 second.
    pub auth_token_ttl: Duration,
    /// Limits on the history, for a program that reads them from its options, as etcd does. They
    /// are applied to the cluster if no limits have been set yet, or if they have changed since
    /// this member last started. Other programs should call
    /// [`Client::set_retention`](crate::Client::set_retention) instead.
    pub retention: Option<Retention>,
    /// The quota in bytes, or 0 for no quota, for a program that reads it from its options, as etcd
    /// does. It is applied to the cluster at every start.
    pub quota: Option<u64>,
    /// The prefix under which Kubernetes stores its objects, or `None` if it does not use this
    /// cluster. The default is `/registry/`. It must be the same on all members.
    ///
    /// After a rollback or an undo has changed several keys with this prefix, the etcd API treats
    /// their history as compacted, so that Kubernetes lists them again. [`Client`](crate::Client) is
    /// not affected.
    pub kubernetes_prefix: Option<String>,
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
    kubernetes_prefix: impl Into<Option<String>>,
});

impl Tuning {
    /// Rejects invalid settings.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        if self.memory.0 < internal_limits::MIN_MEMORY_BYTES {
            let why = format!(
                "{} bytes is too little; use at least {}MiB",
                self.memory.0,
                internal_limits::MIN_MEMORY_BYTES >> 20
            );
            return Err(Rejection::invalid("memory", why));
        }

        if (1..internal_limits::MIN_SNAPSHOT_RATE).contains(&self.snapshot_rate) {
            let why = format!(
                "{} bytes per second is too low; use 0 for no limit, or at least {}",
                self.snapshot_rate,
                internal_limits::MIN_SNAPSHOT_RATE
            );
            return Err(Rejection::invalid("snapshot rate", why));
        }

        for (name, time, least) in [
            ("maximum lag", self.max_lag.unwrap_or(Duration::MAX), internal_limits::MIN_MAX_LAG),
            ("election timeout", self.election_timeout, internal_limits::ELECTION_TIMEOUT),
            ("time to live of tokens", self.auth_token_ttl, internal_limits::MIN_AUTH_TOKEN_TTL),
        ] {
            if time < least {
                return Err(Rejection::invalid(
                    name,
                    format!("{time:?} is too short; use at least {least:?}"),
                ));
            }
        }

        if self.election_timeout > internal_limits::MAX_ELECTION_TIMEOUT {
            let why = format!(
                "{:?} is too long; use at most {:?}",
                self.election_timeout,
                internal_limits::MAX_ELECTION_TIMEOUT
            );
            return Err(Rejection::invalid("election timeout", why));
        }

        self.retention.as_ref().map_or(Ok(()), Retention::validate)
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            log_segment_bytes: internal_limits::LOG_SEGMENT_BYTES,
            memory: Memory::default(),
            leaf_validity: raft_kv_pki::LEAF_VALIDITY,
            disk_reserve_bytes: internal_limits::DISK_RESERVE_BYTES,
            free_space: FreeSpace::FileSystem,
            scrub_bytes_per_second: internal_limits::SCRUB_BYTES_PER_SECOND,
            scrub_every: SCRUB_INTERVAL,
            compare_every: COMPARE_INTERVAL,
            snapshot_rate: 0,
            log_retention: LogRetention::default(),
            max_lag: None,
            election_timeout: internal_limits::ELECTION_TIMEOUT,
            listen_before_create: internal_limits::LISTEN_BEFORE_CREATE,
            auth_token_ttl: AUTH_TOKEN_TTL,
            retention: None,
            quota: None,
            kubernetes_prefix: Some("/registry/".to_owned()),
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

/// How a member finds out how much disk space is free.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum FreeSpace {
    /// Ask the file system that contains the data directory.
    #[default]
    FileSystem,
    /// Call this function, which returns the free space in bytes. Use it for a limit that the file
    /// system does not know about.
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

/// The changes that [`Node::open`](crate::Node::open) makes to a member's stored configuration.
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
    /// A new address for the etcd API, or `Some(None)` to disable that API. In both cases, its
    /// previously advertised address is no longer used.
    pub client_addr: Option<Option<SocketAddr>>,
    /// A new advertised address of the etcd API.
    pub advertise_client_addr: Option<String>,
    /// See [`Config::client_url`].
    pub client_url: Option<String>,
    /// See [`Config::hide_addresses`].
    pub hide_addresses: bool,
    /// The addresses (`host:port`) of other members. They are needed only if all members have moved
    /// since this member last ran, and one current address is then enough.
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

/// Admits members in the way that etcd does. A member may join if it is in the initial list, or if
/// [`add_member`](crate::Client::add_member) has announced it. A peer certificate that names hosts
/// is accepted only from those hosts.
///
/// This is less secure than a token. Without certificates, any process can join in place of an
/// expected member, and then receives all of the cluster's secrets.
#[derive(Clone, Debug)]
pub struct Peers {
    /// The addresses (`host:port`) of the members that bootstrap the cluster, as for
    /// [`Config::join`]. A new member that is not in this list can only join. If the list is empty,
    /// the member bootstraps a cluster on its own.
    pub members: Vec<String>,
    /// The peer certificates that members must present. The files are read again for each new
    /// member.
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

/// The token with which a member returns if the other members no longer accept its certificate.
///
/// If the certificate has merely expired, the member receives a new one and keeps its data. If a CA
/// rotation has excluded the member, an operator must first call
/// [`readmit_node`](crate::Client::readmit_node). The member then [stops](crate::Node::stopped),
/// and [`is_damaged`](crate::Node::is_damaged) returns `true`. At its next start, it rejoins under a
/// new ID and sets its old data aside.
#[derive(Clone, Debug)]
pub struct Readmission(TokenSource);

#[derive(Clone, Debug)]
enum TokenSource {
    Text(SecretString),
    File(PathBuf),
}

impl Readmission {
    /// Uses a join token for managers, or the cluster token. The request is sent to
    /// [`Overrides::endpoints`] or, if there are none, to the last known members.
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

/// How a locked member behaves when it starts.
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
