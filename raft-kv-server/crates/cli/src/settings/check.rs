//! Finds problems that would keep a member from starting even though each setting is valid on its
//! own.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use raft_kv::DataDirError;
use raft_kv::certificates::{CustomRoot, MemberToken, is_locked, read_custom_root};
use raft_kv::cluster::MemberKind;
use raft_kv::config::{ExternalSigner, check_advertised, check_stored_name};
use raft_kv::serving::limits::MIN_DOWN_AFTER_HEARTBEATS;
use raft_kv_server::listener::client_tls::ClientTlsFiles;

use crate::args::{ListenArgs, Settings, SignerArgs};
use crate::failure::Failure;
use crate::secret::{JOIN_TOKEN, missing_join_token};
use crate::standard_stream::is_standard_stream;

/// The error for a new member that has a token but no list of members.
pub const MISSING_JOIN: &str = "a token is given, but no member to join: add `--join HOST:PORT,…` \
                                to join a cluster, or start without the token to create one";

/// Checks the files that the settings name, and the settings that depend on each other.
pub fn problems(settings: &Settings) -> Vec<String> {
    let mut problems: Vec<String> = listeners(settings).err().into_iter().collect();
    if settings.data_dir.exists() && !settings.data_dir.is_dir() {
        problems.push(format!("data-dir: {} is not a directory", settings.data_dir.display()));
    }
    if settings.listen.etcd_addr().is_none() && settings.listen.advertise_etcd_addr.is_some() {
        problems.push("advertise-etcd-addr is set, but etcd-addr is off".to_owned());
    }
    problems.extend(worker_times(settings).err());

    let ListenArgs { advertise_addr, advertise_etcd_addr, .. } = &settings.listen;
    problems.extend(unreachable("advertise-addr", advertise_addr.as_deref()));
    problems.extend(unreachable("advertise-etcd-addr", advertise_etcd_addr.as_deref()));
    problems.extend(client_tls(settings).err().map(|failure| failure.message));
    problems.extend(signer(&settings.signer).err().map(|failure| failure.message));

    // The remaining checks depend on whether the member already exists.
    if raft_kv::config::holds_member(&settings.data_dir) {
        problems.extend(member_name(settings).err().map(|error| error.to_string()));
        if is_locked(&settings.data_dir).unwrap_or(false) {
            problems.extend(unreadable("unlock-key-file", settings.unlock_key_file.as_deref()));
        }
        return problems;
    }

    problems.extend(kind(settings).err());
    if !raft_kv_migration::holds_etcd(&settings.data_dir) {
        problems.extend(new_cluster(settings).err());
    }

    problems.extend(unreadable("token-file", settings.token_file.as_deref()));
    let has_token = settings.token_file.is_some() || JOIN_TOKEN.is_in_environment();
    match (has_token, settings.join.is_empty()) {
        (true, true) => problems.push(MISSING_JOIN.to_owned()),
        (false, false) => problems.push(missing_join_token().message),
        (true, false) => problems.extend(unusable_token(settings)),
        (false, true) => {}
    }

    problems.extend(custom_root(settings).err().map(|failure| format!("ca-cert: {failure}")));
    problems
}

/// The variables that configure the data directory or the cluster of an etcd container.
const ETCD_VARIABLES: [&str; 6] = [
    "ETCD_DATA_DIR",
    "ETCD_CONFIG_FILE",
    "ETCD_NAME",
    "ETCD_INITIAL_CLUSTER",
    "ETCD_LISTEN_CLIENT_URLS",
    "ETCD_ADVERTISE_CLIENT_URLS",
];

/// Refuses to create a cluster in an environment that is set up for etcd, because etcd's clients
/// would find an empty store.
pub fn new_cluster(settings: &Settings) -> Result<(), String> {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let set = Vec::from_iter(ETCD_VARIABLES.into_iter().filter(is_set));
    if set.is_empty() || settings.compat.is_on() || !settings.join.is_empty() {
        return Ok(());
    }

    Err(format!(
        "`raft-kv start` would create an empty cluster, but etcd's variables are set ({}). To \
         replace etcd, run `raft-kv etcd` or the `-etcd` image; for a new cluster, unset them",
        set.join(", ")
    ))
}

/// Returns the kind of member that a new member joins as; `None` for an ordinary voter.
pub fn kind(settings: &Settings) -> Result<Option<MemberKind>, String> {
    if settings.replica && settings.join.is_empty() {
        return Err("a read replica can't create a cluster; add `--join HOST:PORT,…`".into());
    }
    Ok(settings.replica.then_some(MemberKind::Replica))
}

/// Rejects settings that give both TCP listeners the same address.
pub fn listeners(settings: &Settings) -> Result<(), String> {
    match (settings.listen.etcd_addr(), settings.monitoring.metrics_addr) {
        (Some(etcd), Some(metrics)) if addresses_conflict(etcd, metrics) => {
            Err(format!("metrics-addr and etcd-addr have the same address, {metrics}"))
        }
        _ => Ok(()),
    }
}

/// Rejects a `worker-down-after` that would expire before a network outage can be recognized.
pub fn worker_times(settings: &Settings) -> Result<(), String> {
    let shortest = settings.worker_heartbeat * MIN_DOWN_AFTER_HEARTBEATS;
    if settings.worker_down_after.is_some_and(|time| time < shortest) {
        return Err(format!(
            "worker-down-after must be at least {shortest:?}, which is \
             {MIN_DOWN_AFTER_HEARTBEATS} times worker-heartbeat"
        ));
    }
    Ok(())
}

/// Explains why the token cannot be used to join the listed members. An unreadable token file is
/// reported separately.
fn unusable_token(settings: &Settings) -> Option<String> {
    let file = settings.token_file.as_deref();
    let members = &settings.join;
    // Standard input can only be read once.
    let token =
        if file.is_some_and(is_standard_stream) { None } else { JOIN_TOKEN.read(file).ok()? };

    match token?.parse::<MemberToken>() {
        Ok(MemberToken::Join(_)) => None,
        Ok(MemberToken::Cluster(_)) => {
            let twice = (1..members.len()).find(|at| members[..*at].contains(&members[*at]))?;
            Some(format!("join: {} is in the list twice", members[twice]))
        }
        Err(rejection) => Some(rejection.to_string()),
    }
}

/// Rejects a data directory whose member has a different name from the configured one, because
/// either the name or the directory must be wrong.
pub fn member_name(settings: &Settings) -> Result<(), DataDirError> {
    match &settings.listen.name {
        Some(name) => check_stored_name(&settings.data_dir, name),
        None => Ok(()),
    }
}

/// Reads the certificates for etcd clients that do not use the cluster's CA.
pub fn client_tls(settings: &Settings) -> Result<ClientTlsFiles, Failure> {
    let Settings { client_ca, etcd_cert, etcd_key, .. } = settings;
    ClientTlsFiles::read(client_ca.clone(), etcd_cert.clone(), etcd_key.clone())
        .map_err(|rejection| Failure::usage(rejection.to_string()))
}

/// Reads the custom root CA for a new cluster.
pub fn custom_root(settings: &Settings) -> Result<Option<CustomRoot>, Failure> {
    match (&settings.ca_cert, &settings.ca_key) {
        (Some(cert), key) => Ok(Some(read_custom_root(cert, key.as_deref(), None)?)),
        (None, None) => Ok(None),
        (None, Some(_)) => Err(Failure::usage("--ca-key requires --ca-cert")),
    }
}

fn unreachable(name: &str, advertised: Option<&str>) -> Option<String> {
    Some(format!("{name}: {}", check_advertised(advertised?).err()?))
}

fn unreadable(name: &str, file: Option<&Path>) -> Option<String> {
    // `-` is standard input.
    let file = file.filter(|file| !is_standard_stream(file))?;
    let error = File::open(file).err()?;
    Some(format!("{name}: {}: {error}", file.display()))
}

/// Returns whether two listeners with these addresses would conflict.
fn addresses_conflict(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && (is_any || one.ip() == other.ip())
}

/// The external signer, if the options specify one.
pub fn signer(args: &SignerArgs) -> Result<Option<ExternalSigner>, Failure> {
    match &args.external_signer {
        Some(program) => {
            Ok(Some(ExternalSigner::new([program].into_iter().chain(&args.external_signer_arg))))
        }
        None if args.external_signer_arg.is_empty() => Ok(None),
        None => Err(Failure::usage("--external-signer-arg requires --external-signer")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unspecified_addresses_cannot_be_advertised() {
        for (addr, is_rejected) in
            [("0.0.0.0:2380", true), ("[::]:2380", true), ("kv.example:2380", false)]
        {
            assert_eq!(unreachable("advertise-addr", Some(addr)).is_some(), is_rejected, "{addr}");
        }
    }

    #[test]
    fn listeners_need_different_addresses() {
        let check = |one: &str, other: &str, expect: bool| {
            assert_eq!(
                addresses_conflict(one.parse().unwrap(), other.parse().unwrap()),
                expect,
                "{one} {other}"
            );
        };
        check("127.0.0.1:1", "127.0.0.1:1", true);
        check("0.0.0.0:1", "127.0.0.1:1", true);
        check("127.0.0.1:1", "127.0.0.2:1", false);
        check("127.0.0.1:1", "127.0.0.1:2", false);
        check("127.0.0.1:0", "127.0.0.1:0", false);
    }
}
