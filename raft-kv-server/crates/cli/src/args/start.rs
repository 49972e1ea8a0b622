//! The options of `start` and `config`: the settings of a member.
//!
//! Each field of [`Settings`] is one setting: an option, an environment variable and a key of the
//! configuration file, for example `--listen-addr`, `RAFT_KV_LISTEN_ADDR` and `listen-addr`. To add
//! a setting, add a field here and use it in `serve.rs`.
//! `UPDATE_EXPECTED=1 cargo xtask test --only workspace` then adds it to the documents and to the
//! file in the package.
//!
//! * A setting that is on or off has the type `bool` and `#[arg(long, action = ArgAction::Set,
//!   num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value =
//!   "true")]`, so that an option can also turn it off.
//! * No setting may require or exclude another setting here, because the other setting can come
//!   from a different source. `settings/check.rs` checks that settings fit together.
//! * No setting contains a secret. It names a file that contains the secret instead.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};
use raft_kv::Rejection;
use raft_kv::config::check_name;
use raft_kv::history::Retention;
use raft_kv::serving::limits::{
    ELECTION_TIMEOUT, MAX_ELECTION_TIMEOUT, MIN_AUTH_TOKEN_TTL, MIN_MAX_LAG, MIN_MEMORY_BYTES,
    MIN_SNAPSHOT_RATE,
};
use tracing_subscriber::EnvFilter;

use super::compat::CompatArgs;
use super::{
    MonitoringArgs, TraceArgs, parse_duration, parse_endpoint, parse_period, parse_retention,
    parse_size,
};
use crate::installed::DEFAULT_DATA_DIR;

/// Shortest and longest interval between two heartbeats of a worker.
const WORKER_HEARTBEAT_INTERVALS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(300));
/// Shortest and longest time after which an unreachable worker is down, and after which the tasks
/// of a worker that is down are given up.
const WORKER_TIMEOUTS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(365 * 24 * 3600));

#[derive(Args, Debug)]
#[command(after_help = SETTINGS_HELP)]
pub struct StartArgs {
    /// Configuration file (TOML) [env: RAFT_KV_CONFIG] [default: /etc/raft-kv/raft-kv.toml, unless
    /// --data-dir differs from that file's data-dir]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub settings: Settings,
}

const SETTINGS_HELP: &str = "\
You can also set each option in the environment or in the configuration file. For example,
--listen-addr corresponds to the variable RAFT_KV_LISTEN_ADDR and to the key listen-addr. The command
line overrides the environment, which overrides the file. If there is no configuration file, a member
reuses the addresses with which it was last started.";

#[derive(Args, Debug)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    /// Check the settings of a member without starting it, and print all errors
    Check(Box<StartArgs>),
    /// Show every setting of a member with its value, and where the value comes from
    Show(Box<StartArgs>),
}

/// The settings of a member.
#[derive(Args, Debug)]
pub struct Settings {
    /// Data directory of the member. If it is empty, a new member is created
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,
    #[command(flatten)]
    pub listen: ListenArgs,
    /// File with additional CAs whose client certificates the etcd API accepts (PEM). The common
    /// name of such a certificate is used as the user name. The file is reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub client_ca: Option<PathBuf>,
    /// File with a server certificate and its chain (PEM), for etcd clients that trust a CA other
    /// than the cluster's. The file is reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub etcd_cert: Option<PathBuf>,
    /// File with the private key for --etcd-cert (PEM). The file is reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub etcd_key: Option<PathBuf>,
    /// Omit this member's IP addresses from the certificates that it presents, so that workers
    /// behind a proxy cannot learn them. etcd clients must then connect by host name
    #[arg(long)]
    pub hide_addresses: bool,
    #[command(flatten)]
    pub monitoring: MonitoringArgs,
    #[command(flatten)]
    pub traces: TraceArgs,
    /// Addresses of existing members to join. To bootstrap a cluster with a cluster token, list all
    /// initial members, in the same order on each of them
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse_member)]
    pub join: Vec<String>,
    /// File with the join token or cluster token of a new member, or `-` for standard input. It
    /// also readmits a member whose certificate is no longer trusted [env: RAFT_KV_TOKEN, the token
    /// itself]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Never bootstrap a new cluster: if the data directory is empty, wait to join the existing
    /// cluster. Set this once the cluster is running
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub no_create: bool,
    /// Let a new member join as a read replica, which serves clients but never votes
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true")]
    pub replica: bool,
    /// How long a member waits without hearing from a leader before it starts an election, from 1s
    /// to 1m. Choose more than twice the latency of a slow disk sync. Should be the same on all
    /// members
    #[arg(long, value_name = "TIME", value_parser = parse_election_timeout, default_value = "1s")]
    pub election_timeout: Duration,
    /// Reject serializable reads whenever this member's replication lag may exceed this duration;
    /// at least 100ms [default: serve them at any lag]
    #[arg(long, value_name = "TIME", value_parser = parse_max_lag)]
    pub max_lag: Option<Duration>,
    /// File with the unlock key, or `-` for standard input [env: RAFT_KV_UNLOCK_KEY, the key
    /// itself]
    #[arg(long, value_name = "FILE")]
    pub unlock_key_file: Option<PathBuf>,
    /// File with the certificate chain of a custom CA for a new cluster (PEM): signing certificate
    /// first, root last [default: generate a root]
    #[arg(long, value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
    /// File with the private key of the signing certificate (PEM, PKCS #8); not needed with
    /// --external-signer
    #[arg(long, value_name = "FILE")]
    pub ca_key: Option<PathBuf>,
    #[command(flatten)]
    pub signer: SignerArgs,
    /// Memory limit of the member, at least 256MiB [default: 4GiB, or the memory of the machine or
    /// cgroup if that is less]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    pub memory: Option<u64>,
    /// Bandwidth limit for sending snapshots to other members, in bytes per second across all
    /// transfers; 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = parse_snapshot_rate, default_value = "0")]
    pub snapshot_rate: u64,
    /// Rate at which data on disk is checked for corruption, in bytes per second; 0 disables the
    /// check
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "2MiB")]
    pub scrub_rate: u64,
    /// Interval between two checks of all data on disk
    #[arg(long, value_name = "TIME", value_parser = parse_period, default_value = "24h")]
    pub scrub_interval: Duration,
    /// Interval between worker heartbeats, from 1s to 5m; a worker is unreachable after three
    /// missed heartbeats. Must be the same on all members
    #[arg(long, value_name = "TIME", value_parser = parse_heartbeat, default_value = "5s")]
    pub worker_heartbeat: Duration,
    /// Time after which an unreachable worker is considered down and its tasks are replaced, from
    /// five heartbeats to 365d. Must be the same on all members [default: five heartbeats]
    #[arg(long, value_name = "TIME", value_parser = parse_worker_timeout)]
    pub worker_down_after: Option<Duration>,
    /// How long a worker may be down before its tasks are marked as orphaned, from 1s to 365d. Must
    /// be the same on all members
    #[arg(long, value_name = "TIME", value_parser = parse_worker_timeout, default_value = "24h")]
    pub worker_orphan_after: Duration,
    /// Interval of progress notifications to idle watches of etcd clients, at least 100ms
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10m")]
    pub watch_progress_notify_interval: Duration,
    /// Prefix under which Kubernetes stores its objects, or `off`. After a rollback, the cluster
    /// forces Kubernetes to list these objects again. Must be the same on all members
    #[arg(long, value_name = "PREFIX", default_value = "/registry/")]
    pub kubernetes_prefix: KubernetesPrefix,
    /// Time after which an unused authentication token expires, at least 1s
    #[arg(long, value_name = "TIME", value_parser = parse_auth_token_ttl, default_value = "12h")]
    pub auth_token_ttl: Duration,
    /// Filter for log messages, such as `debug` or `warn,raft_kv=debug` [env: RUST_LOG] [default:
    /// info for raft-kv, and error for its libraries]
    #[arg(long, value_name = "FILTER", value_parser = parse_log_filter)]
    pub log: Option<String>,
    /// Lifetime of the certificates that this member issues
    #[arg(long, value_name = "TIME", value_parser = parse_period, hide = true)]
    pub cert_validity: Option<Duration>,
    /// The limits on the history that the options of `raft-kv etcd` ask for
    #[arg(long, value_name = "TIME", value_parser = parse_retention, hide = true)]
    pub auto_compaction_retention: Option<Retention>,
    #[command(flatten)]
    pub compat: CompatArgs,
}

/// The name and the addresses of a member. Its data directory remembers them.
#[derive(Args, Debug)]
pub struct ListenArgs {
    /// Name of the member, unique in the cluster [default: the hostname]
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// Address to listen on for other members and raft-kv clients (UDP) [default: 0.0.0.0:2380]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_socket_addr)]
    pub listen_addr: Option<SocketAddr>,
    /// Address at which other members and clients reach this member; required if the machine has
    /// several addresses
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_member)]
    pub advertise_addr: Option<String>,
    /// Address to listen on for etcd clients and workers (TCP), or `off` [default: 0.0.0.0:2379]
    #[arg(long, value_name = "IP:PORT")]
    pub etcd_addr: Option<EtcdAddr>,
    /// Address at which etcd clients and workers reach this member [default: the host of
    /// --advertise-addr]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_member)]
    pub advertise_etcd_addr: Option<String>,
}

impl ListenArgs {
    pub fn listen_addr(&self) -> SocketAddr {
        self.listen_addr.unwrap_or(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 2380))
    }

    /// The address of the etcd API; `None` if it is off.
    pub fn etcd_addr(&self) -> Option<SocketAddr> {
        let usual = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 2379);
        self.etcd_addr.map_or(Some(usual), |given| given.0)
    }

    /// Fills in the defaults for addresses that were not given, so that they replace the addresses
    /// that an existing member remembers.
    pub fn forget_last_start(&mut self) {
        self.listen_addr = Some(self.listen_addr());
        self.etcd_addr = Some(EtcdAddr(self.etcd_addr()));
    }
}

/// The external signer of a cluster whose signing key is kept outside it.
#[derive(Args, Debug)]
pub struct SignerArgs {
    /// Program that signs certificates, if the signing key is kept outside the cluster. It must
    /// then be given at every start
    #[arg(long, value_name = "PROGRAM")]
    pub external_signer: Option<String>,
    /// Argument for the external signer; can be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub external_signer_arg: Vec<String>,
}

/// The prefix of Kubernetes' keys, or `None` if they get no special treatment.
#[derive(Debug, Clone)]
pub struct KubernetesPrefix(pub Option<String>);

impl std::str::FromStr for KubernetesPrefix {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "off" => Ok(Self(None)),
            // kube-apiserver adds the slash if its `--etcd-prefix` has none.
            _ if !text.starts_with('/') => Err("expected a prefix that starts with /, or `off`"),
            _ => Ok(Self(Some(text.to_owned()))),
        }
    }
}

/// The listen address of the etcd API, or `None` if it is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdAddr(pub Option<SocketAddr>);

impl std::str::FromStr for EtcdAddr {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Self(None)),
            _ => parse_socket_addr(text)
                .map(|addr| Self(Some(addr)))
                .map_err(|why| format!("{why} or `off`")),
        }
    }
}

pub(super) fn parse_socket_addr(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| "expected IP:PORT".into())
}

fn parse_name(text: &str) -> Result<String, String> {
    match check_name(text) {
        Ok(()) => Ok(text.to_owned()),
        Err(Rejection::Invalid { why, .. }) => Err(why),
        Err(other) => Err(other.to_string()),
    }
}

fn parse_member(text: &str) -> Result<String, String> {
    parse_endpoint(text.trim()).map_err(|failure| failure.message)
}

fn parse_snapshot_rate(text: &str) -> Result<u64, String> {
    let rate = parse_size(text)?;
    let is_valid = rate == 0 || rate >= MIN_SNAPSHOT_RATE;
    is_valid.then_some(rate).ok_or_else(|| "expected 0 for no limit, or at least 64KiB".to_owned())
}

fn parse_memory(text: &str) -> Result<u64, String> {
    let size = parse_size(text).ok().filter(|size| *size >= MIN_MEMORY_BYTES);
    size.ok_or_else(|| {
        format!("expected a size of at least {}MiB, such as 2GiB", MIN_MEMORY_BYTES >> 20)
    })
}

fn parse_heartbeat(text: &str) -> Result<Duration, String> {
    within(text, WORKER_HEARTBEAT_INTERVALS, "1s to 5m")
}

fn parse_worker_timeout(text: &str) -> Result<Duration, String> {
    within(text, WORKER_TIMEOUTS, "1s to 365d")
}

fn parse_election_timeout(text: &str) -> Result<Duration, String> {
    within(text, (ELECTION_TIMEOUT, MAX_ELECTION_TIMEOUT), "1s to 1m")
}

fn parse_max_lag(text: &str) -> Result<Duration, String> {
    at_least(text, MIN_MAX_LAG)
}

fn parse_auth_token_ttl(text: &str) -> Result<Duration, String> {
    at_least(text, MIN_AUTH_TOKEN_TTL)
}

fn at_least(text: &str, least: Duration) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|time| *time >= least)
        .ok_or(format!("expected at least {least:?}"))
}

fn within(
    text: &str,
    (least, most): (Duration, Duration),
    bounds: &str,
) -> Result<Duration, String> {
    let duration = parse_duration(text)?;
    let fits = (least..=most).contains(&duration);
    if fits { Ok(duration) } else { Err(format!("expected a duration from {bounds}")) }
}

fn parse_log_filter(text: &str) -> Result<String, String> {
    match EnvFilter::try_new(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => {
            Err(format!("{error}; expected a filter such as debug or warn,raft_kv=debug"))
        }
    }
}
