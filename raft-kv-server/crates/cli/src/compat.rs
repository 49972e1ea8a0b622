//! How a member behaves differently when it replaces etcd: its sockets, its clients' rights, its
//! peers and its limits. The settings are in `args/compat.rs`. Without them, nothing in this module
//! may have any effect.

use std::path::PathBuf;

use raft_kv::certificates::UnlockKey;
use raft_kv::config::{KeyPairFiles, PeerCertificates, Peers};
use raft_kv::history::{HistoryBytes, Retention};
use raft_kv::repair::{RecoverOptions, RecoverStatus, recover_from_quorum_loss};
use raft_kv::serving::limits::MIN_HISTORY_BYTES;
use raft_kv::serving::{ClientPolicy, ExternalRights, TlsVersion, bind_error};
use raft_kv_server::api::ApiOptions;
use raft_kv_server::listener::socket::{ListenUrl, Socket};

use crate::args::Settings;
use crate::args::compat::CompatArgs;
use crate::failure::Failure;
use crate::secret::JOIN_TOKEN;
use crate::self_restart;
use crate::settings::check;

/// The default of etcd's `--quota-backend-bytes`.
const ETCD_DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// Listens on the URLs of one of etcd's options.
pub fn bind(option: &str, urls: &[ListenUrl]) -> Result<Vec<Socket>, Failure> {
    let failed = |url, error| Failure::from(bind_error(format!("--{option} {url}"), &error));
    urls.iter().map(|url| url.bind().map_err(|error| failed(url, error))).collect()
}

/// Listens on the URLs for clients.
pub fn client_sockets(compat: &CompatArgs) -> Result<Vec<Socket>, Failure> {
    let mut sockets = bind("listen-client-urls", &compat.client_urls)?;
    let for_http = bind("listen-client-http-urls", &compat.client_http_urls)?;
    sockets.extend(for_http.into_iter().map(Socket::without_grpc));
    Ok(sockets)
}

/// Returns etcd's rules for clients. Warns about each URL at which other machines need no
/// certificate.
pub fn client_policy(settings: &Settings) -> Result<Option<ClientPolicy>, Failure> {
    let compat = &settings.compat;
    if !compat.is_on() {
        return Ok(None);
    }

    let oldest = compat.tls_min_version.unwrap_or(TlsVersion::V12);
    let newest = compat.tls_max_version.unwrap_or(TlsVersion::V13);
    let mut policy = ClientPolicy::with_tls(oldest..=newest, &compat.cipher_suites)
        .map_err(|rejection| Failure::usage(rejection.to_string()))?;

    let name_is_user = compat.client_cert_auth == Some(true);
    policy.requires_certificate = name_is_user || settings.client_ca.is_some();
    policy.rights = ExternalRights::Etcd { name_is_user };

    for url in
        compat.client_urls.iter().chain(&compat.client_http_urls).filter(|url| !url.is_local())
    {
        let lacking = match url.is_tls {
            true if policy.requires_certificate => continue,
            true => "client certificates",
            false => "TLS",
        };
        tracing::warn!(
            %url,
            "serving clients without {lacking}: while authentication is disabled, every machine \
             that reaches this address can read and change everything. Use https:// and \
             --trusted-ca-file"
        );
    }
    Ok(Some(policy))
}

pub fn api_options(compat: &CompatArgs) -> ApiOptions {
    let usual = ApiOptions::default();
    ApiOptions {
        max_txn_ops: compat.max_txn_ops.unwrap_or(usual.max_txn_ops),
        max_request_bytes: compat.max_request_bytes,
        max_streams: compat.max_streams.unwrap_or(usual.max_streams),
        has_gateway: compat.has_gateway.unwrap_or(usual.has_gateway),
        max_learners: compat.max_learners.unwrap_or(usual.max_learners),
        has_https_peers: compat.has_https_peers.unwrap_or(usual.has_https_peers),
    }
}

/// How the member admits others if it has no token.
pub fn peers(settings: &Settings) -> Option<Peers> {
    if !settings.compat.is_on() || settings.token_file.is_some() || JOIN_TOKEN.is_in_environment() {
        return None;
    }

    let certificates = peer_certificates(&settings.compat);
    if certificates.is_none()
        && !(settings.join.is_empty() && settings.listen.listen_addr().ip().is_loopback())
    {
        tracing::warn!(
            "new members are admitted by their address alone, and get all data and secrets. Use \
             https:// peer URLs with --peer-trusted-ca-file, or give all members a token in \
             RAFT_KV_TOKEN"
        );
    }
    Some(Peers { members: settings.join.clone(), certificates })
}

fn peer_certificates(compat: &CompatArgs) -> Option<PeerCertificates> {
    let pair = |cert: &Option<PathBuf>, key: &Option<PathBuf>| {
        Some(KeyPairFiles { cert: cert.clone()?, key: key.clone()? })
    };
    let server = pair(&compat.peer_cert_file, &compat.peer_key_file)?;
    Some(PeerCertificates {
        ca: compat.peer_trusted_ca_file.clone()?,
        client: pair(&compat.peer_client_cert_file, &compat.peer_client_key_file)
            .unwrap_or(server.clone()),
        server,
        allowed_names: compat.peer_cert_allowed_cn.clone(),
        allowed_hosts: compat.peer_cert_allowed_hostname.clone(),
        allows_any_source: compat.peer_skip_client_san_verification == Some(true),
    })
}

/// With `--force-new-cluster`, makes an existing member the only one of its cluster.
pub async fn force_new_cluster(
    settings: &Settings,
    unlock_key: Option<UnlockKey>,
) -> Result<(), Failure> {
    // Do this only on the first start. The operator asked for it once, and members may have joined
    // since then.
    if settings.compat.force_new_cluster != Some(true) || self_restart::restarts() > 0 {
        return Ok(());
    }

    let options = RecoverOptions::default()
        .unlock(unlock_key)
        .remove_learners(true)
        .external_signer(check::signer(&settings.signer)?);
    if let RecoverStatus::Done(recovery) =
        recover_from_quorum_loss(&settings.data_dir, &options).await?
    {
        tracing::warn!(
            removed = recovery.others.len(),
            revision = recovery.new_revision,
            "--force-new-cluster has removed all other members; remove the option before you add \
             new members"
        );
    }
    Ok(())
}

/// Returns the limits on the history that the options ask for.
///
/// etcd's quota also counts old versions, so etcd never holds more history than that. Our quota
/// counts only live data, and the history would otherwise grow until the disk is full.
pub fn retention(settings: &Settings) -> Option<Retention> {
    let retention = settings.auto_compaction_retention?;
    if !settings.compat.is_on() {
        return Some(retention);
    }

    let bytes = match u64::try_from(settings.compat.quota.unwrap_or(0)) {
        Ok(0) => HistoryBytes::AtMost(ETCD_DEFAULT_QUOTA_BYTES),
        Ok(quota) => HistoryBytes::AtMost(quota.max(MIN_HISTORY_BYTES)),
        // A negative number disables the quota.
        Err(_) => HistoryBytes::Unlimited,
    };
    Some(retention.bytes(bytes))
}
