//! The hidden settings through which `raft-kv etcd` configures a member. Each is named after an
//! etcd option, with the prefix `compat-`. Without them, a member has the strict defaults of
//! `raft-kv start`.

use std::path::PathBuf;

use clap::Args;
use raft_kv::serving::TlsVersion;
use raft_kv_server::listener::socket::ListenUrl;

#[derive(Args, Debug)]
pub struct CompatArgs {
    #[arg(long = "compat-listen-client-urls", value_delimiter = ',', hide = true)]
    pub client_urls: Vec<ListenUrl>,
    #[arg(long = "compat-listen-client-http-urls", value_delimiter = ',', hide = true)]
    pub client_http_urls: Vec<ListenUrl>,
    #[arg(long = "compat-listen-metrics-urls", value_delimiter = ',', hide = true)]
    pub metrics_urls: Vec<ListenUrl>,
    #[arg(long = "compat-advertise-client-urls", hide = true)]
    pub advertise_client_url: Option<String>,
    #[arg(long = "compat-client-cert-auth", hide = true)]
    pub client_cert_auth: Option<bool>,
    #[arg(long = "compat-tls-min-version", value_parser = parse_tls_version, hide = true)]
    pub tls_min_version: Option<TlsVersion>,
    #[arg(long = "compat-tls-max-version", value_parser = parse_tls_version, hide = true)]
    pub tls_max_version: Option<TlsVersion>,
    #[arg(long = "compat-cipher-suites", value_delimiter = ',', hide = true)]
    pub cipher_suites: Vec<String>,
    #[arg(long = "compat-enable-grpc-gateway", hide = true)]
    pub has_gateway: Option<bool>,
    /// A negative number means no quota
    #[arg(long = "compat-quota-backend-bytes", hide = true)]
    pub quota: Option<i64>,
    #[arg(long = "compat-max-txn-ops", hide = true)]
    pub max_txn_ops: Option<usize>,
    #[arg(long = "compat-max-request-bytes", hide = true)]
    pub max_request_bytes: Option<usize>,
    #[arg(long = "compat-max-concurrent-streams", hide = true)]
    pub max_streams: Option<u32>,
    #[arg(long = "compat-force-new-cluster", hide = true)]
    pub force_new_cluster: Option<bool>,
    #[arg(long = "compat-max-learners", hide = true)]
    pub max_learners: Option<usize>,
    /// Whether the peer URLs begin with `https://`
    #[arg(long = "compat-peer-tls", hide = true)]
    pub has_https_peers: Option<bool>,
    #[arg(long = "compat-peer-trusted-ca-file", hide = true)]
    pub peer_trusted_ca_file: Option<PathBuf>,
    #[arg(long = "compat-peer-cert-file", hide = true)]
    pub peer_cert_file: Option<PathBuf>,
    #[arg(long = "compat-peer-key-file", hide = true)]
    pub peer_key_file: Option<PathBuf>,
    #[arg(long = "compat-peer-client-cert-file", hide = true)]
    pub peer_client_cert_file: Option<PathBuf>,
    #[arg(long = "compat-peer-client-key-file", hide = true)]
    pub peer_client_key_file: Option<PathBuf>,
    #[arg(long = "compat-peer-cert-allowed-cn", value_delimiter = ',', hide = true)]
    pub peer_cert_allowed_cn: Vec<String>,
    #[arg(long = "compat-peer-cert-allowed-hostname", value_delimiter = ',', hide = true)]
    pub peer_cert_allowed_hostname: Vec<String>,
    #[arg(long = "compat-peer-skip-client-san-verification", hide = true)]
    pub peer_skip_client_san_verification: Option<bool>,
}

impl CompatArgs {
    /// Whether the member is running as a replacement for etcd.
    pub fn is_on(&self) -> bool {
        !self.client_urls.is_empty()
    }
}

pub fn parse_tls_version(text: &str) -> Result<TlsVersion, String> {
    match text {
        "TLS1.2" => Ok(TlsVersion::V12),
        "TLS1.3" => Ok(TlsVersion::V13),
        _ => Err("expected TLS1.2 or TLS1.3".to_owned()),
    }
}
