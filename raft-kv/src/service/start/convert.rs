//! Converts the data directories of a stopped or restored etcd cluster into one raft-kv cluster.
//!
//! 1. Each member asks all others about their directories, and all of them
//!    [choose](choose_directory) the same directory. If the directories were restored from a
//!    snapshot, a majority of the members is enough.
//! 2. The owner of the chosen directory converts it, next to the original. After a failure up to
//!    this point, etcd can still start as before.
//! 3. The other members move their original data aside, so that etcd cannot continue with it.
//! 4. The chosen member does the same, and starts. The other members then join it.
//!
//! **Property:** a member moves its data aside only if the chosen directory contains all of that
//! member's acknowledged writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv_formats::etcd_directory::{EtcdDirectory, choose_directory, is_restored_majority};
use raft_kv_net::PeerProver;
use raft_kv_pki::{ClusterToken, Prover};
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};

use super::etcd_folders::{DATABASE, ETCD, EtcdFolders, KEPT};
use super::form_cluster::{PAUSE, find_own_endpoint};
use super::forming_listener::{Formation, FormingListener};
use super::from_etcd::continue_from_etcd;
use super::gate::voters_of_new_cluster;
use super::wait_log::WaitLog;
use crate::backup::etcd_snapshot::{EtcdMember, EtcdSnapshot, log_end, members_of, v2_warning};
use crate::backup::location::blocking;
use crate::error::StartError;
use crate::member::client_endpoint::ClientEndpoint;
use crate::member::config::{Config, validate_config};
use crate::member::disk::data_dir::holds_member;

/// How long a member keeps responding after it has refused the conversion, so that the other
/// members can report the reason too.
const LINGER: Duration = Duration::from_secs(10);
/// How long a majority of restored members waits for the remaining members. A member that arrives
/// later must join with an empty directory.
const WAIT_FOR_RESTORED: Duration = Duration::from_secs(10);

/// Converts a directory that [holds etcd's data](crate::backups::holds_etcd), in cooperation with
/// the other members.
///
/// It waits without a time limit for all members, or for a majority if their directories were
/// restored from a snapshot. If `is_alone` is true, the other members are ignored, as with etcd's
/// `--force-new-cluster`.
///
/// Afterwards, the directory either [holds a member](crate::config::holds_member) or is ready to
/// join the converted cluster. In both cases, start it with the member list from
/// [`members_of_converted`](crate::backups::members_of_converted). If the future is dropped,
/// another call resumes the conversion.
///
/// # Errors
/// [`StartError::DataDir`] if the directories differ or may lack an acknowledged write, and the
/// same errors as [`restore_etcd_snapshot`](crate::backups::restore_etcd_snapshot).
pub async fn convert_etcd_directory(mut config: Config, is_alone: bool) -> Result<(), StartError> {
    let folders = EtcdFolders::lock(&config.data_dir)?;
    if folders.is_decided() {
        folders.complete()?;
        if holds_member(&config.data_dir) {
            return Ok(());
        }
    }

    tracing::info!(
        "found the data of etcd in {}; checking and converting it",
        config.data_dir.display()
    );
    if config.advertise_addr.is_none() {
        config.advertise_addr =
            find_own_endpoint(config.listen_addr, listed(&config), false).await?;
    }

    // Validate the settings now, so that the member does not fail to start after the conversion.
    let addr = validate_config(&config)?;
    ClientEndpoint::for_new_member(&config, &addr)?;

    let conversion = Arc::new(Conversion { config, addr, folders });
    let reader = conversion.clone();
    let (database, own) = blocking(move || reader.read(is_alone)).await?;

    let formation = Arc::new(Formation {
        prover: conversion.prover(&own)?,
        endpoints: own.members.clone(),
        own: None,
        can_create: false,
        list_option: conversion.config.tuning.list_option,
        converting: Some(own).into(),
    });

    let listener = FormingListener::open(conversion.config.listen_addr, formation.clone())?;
    let converted = conversion.run(&formation, &listener, database).await;

    if let Some(error) = converted.as_ref().err().filter(|_| formation.endpoints.len() > 1) {
        tracing::error!("{}", error.to_string().lines().next().unwrap_or_default());
        tokio::time::sleep(LINGER).await;
    }
    listener.close().await;
    converted
}

/// Returns the member addresses that are listed in the settings.
fn listed(config: &Config) -> &[String] {
    match (&config.join, &config.peers) {
        (Some(join), _) => &join.endpoints,
        (None, Some(peers)) => &peers.members,
        (None, None) => &[],
    }
}

/// Sets [`EtcdDirectory::is_converted`] in the responses to the other members.
fn set_converted(formation: &Formation, is_converted: bool) {
    if let Some(own) = formation.converting.lock().as_mut() {
        own.is_converted = is_converted;
    }
}

/// Sets [`EtcdDirectory::is_put_aside`] in the responses to the other members.
fn set_put_aside(formation: &Formation) {
    if let Some(own) = formation.converting.lock().as_mut() {
        own.is_put_aside = true;
    }
}

struct Conversion {
    config: Config,
    addr: String,
    folders: EtcdFolders,
}

/// The members' responses in one round.
#[derive(Default)]
struct Round<'a> {
    directories: Vec<(&'a str, EtcdDirectory)>,
    /// The address of a member that already belongs to a raft-kv cluster.
    running: Option<&'a str>,
    /// Why each of the remaining members did not respond.
    missing: Vec<String>,
}

impl Conversion {
    /// Verifies and describes this member's directory. This function blocks.
    fn read(&self, is_alone: bool) -> Result<(EtcdSnapshot, EtcdDirectory), StartError> {
        let original = self.folders.original();
        let mut database = EtcdSnapshot::open(&original.join(DATABASE), None)?;
        let end = log_end(&original, false).map_err(|why| {
            self.refusal(&format!(
                "its log can't be read: {why}; after a crash, start etcd once, and stop it with \
                 SIGTERM"
            ))
        })?;
        if let Some(warning) = v2_warning(&original, &end) {
            tracing::warn!("{warning}. They stay in `{KEPT}`");
        }

        let known = members_of(&original.join(DATABASE), &end)?;
        let own = known.iter().find(|member| member.id == end.member);
        let Some((known_as, is_learner)) = own.and_then(|own| Some((own.addr()?, own.is_learner)))
        else {
            return Err(self.refusal(
                "its database does not list its member, which was removed or not stopped cleanly; \
                 after a crash, start etcd once, and stop it with SIGTERM",
            ));
        };

        let is_shared = known.len() > 1 && !is_alone;
        let mut members = BTreeSet::from([self.addr.clone()]);
        if !is_shared {
            members.extend(listed(&self.config).iter().filter(|_| !is_alone).cloned());
        } else if known_as != self.addr {
            return Err(self.refusal(&format!(
                "the others know this member at {known_as}, but it advertises {}",
                self.addr
            )));
        } else {
            members.extend(known.iter().filter_map(EtcdMember::addr));
        }

        let own = database.describe(&end, members.into_iter().collect(), is_shared)?;
        Ok((database, EtcdDirectory { is_learner, is_put_aside: self.folders.is_decided(), ..own }))
    }

    fn prover(&self, own: &EtcdDirectory) -> Result<Box<dyn Prover>, StartError> {
        Ok(match (&self.config.join, &self.config.peers) {
            (Some(join), _) => Box::new(join.token.0.parse::<ClusterToken>()?.secret()),
            (None, Some(peers)) => Box::new(PeerProver::read(peers.certificates.as_ref())?),
            (None, None) if own.members.len() == 1 => Box::new(ClusterToken::generate().secret()),
            (None, None) => {
                return Err(self.refusal(
                    "it has several members, which need `raft-kv etcd` or a cluster token",
                ));
            }
        })
    }

    /// Polls all members in rounds, and takes the steps listed in the module documentation.
    async fn run(
        &self,
        formation: &Formation,
        listener: &FormingListener,
        database: EtcdSnapshot,
    ) -> Result<(), StartError> {
        let mut unconverted = Some(database);
        let mut log = WaitLog::new();
        let began = Instant::now();

        loop {
            let Round { directories, running, missing } = self.ask_all(formation).await;
            if let Some(addr) = running {
                if self.folders.is_decided() {
                    return Ok(());
                }
                // That member may have lost its disk and bootstrapped an empty cluster.
                listener.call(addr).await;
                return Err(self.other_cluster(addr));
            }

            let all =
                Vec::from_iter(directories.iter().map(|(addr, directory)| (*addr, directory)));
            let is_restored = is_restored_majority(&all);
            let has_waited = began.elapsed() >= WAIT_FOR_RESTORED
                || all.iter().any(|(_, directory)| directory.is_converted);
            let is_enough = missing.is_empty() || (is_restored && has_waited);
            if !is_enough {
                log.write(|| self.describe_wait(&missing));
                tokio::time::sleep(PAUSE).await;
                continue;
            }

            let chosen = choose_directory(&all).map_err(|why| self.refusal(&why))?;

            if chosen != self.addr {
                // This member was chosen in an earlier round, but no longer is.
                if unconverted.is_none() {
                    set_converted(formation, false);
                    return Err(self.choice_changed(chosen));
                }

                let is_converted =
                    all.iter().all(|(addr, directory)| *addr != chosen || directory.is_converted);
                if is_converted && !self.folders.is_decided() {
                    self.folders.decide(&formation.endpoints)?;
                    set_put_aside(formation);
                }
                log.write(|| format!("{chosen}, which converts the data of etcd"));
                tokio::time::sleep(PAUSE).await;
                continue;
            }

            if self.folders.is_decided() {
                return Err(self.refusal(
                    "it was put aside for a cluster of raft-kv, which may have had newer data",
                ));
            }
            if let Some(database) = unconverted.take() {
                let members = formation.endpoints.len();
                let voters =
                    if is_restored { members / 2 + 1 } else { voters_of_new_cluster(members) };
                self.convert(database, voters).await?;
                set_converted(formation, true);
                continue;
            }
            if all.iter().all(|(addr, directory)| *addr == chosen || directory.is_put_aside) {
                return self.folders.decide(&formation.endpoints);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Builds the first member next to etcd's data. The cluster accepts changes once it has this
    /// number of `voters`.
    async fn convert(&self, database: EtcdSnapshot, voters: usize) -> Result<(), StartError> {
        let config = Config { data_dir: self.folders.building(), ..self.config.clone() };
        let converted = continue_from_etcd(&config, database, voters).await?;

        // If a new file would replace other data, fail before any member puts its data aside.
        self.folders.new_files()?;
        tracing::info!("converted the data of etcd: {converted}");
        Ok(())
    }

    async fn ask_all<'a>(&self, formation: &'a Formation) -> Round<'a> {
        let ask = async |addr: &String| {
            let own = formation.converting.lock().clone();
            match own.filter(|_| *addr == self.addr) {
                Some(own) => Ok(FoundServer::Converting(own.into())),
                None => find_cluster(&*formation.prover, addr, None).await,
            }
        };

        let mut round = Round::default();
        for (addr, found) in
            formation.endpoints.iter().zip(join_all(formation.endpoints.iter().map(ask)).await)
        {
            match found {
                Ok(FoundServer::Converting(directory)) => {
                    round.directories.push((addr, *directory))
                }
                Ok(FoundServer::Member(_)) => round.running = Some(addr),
                Ok(FoundServer::Waiting { .. }) => {}
                Err(error) => round.missing.push(format!("{addr}: {error}")),
            }
        }
        round
    }

    fn describe_wait(&self, missing: &[String]) -> String {
        format!(
            "all members of etcd to run raft-kv, so that their data can be compared. If a member \
             has lost its data, start it with an empty directory and all members in {0}. If a \
             member no longer exists, remove it from etcd and from {0} ({1})",
            self.config.tuning.list_option,
            missing.join("; ")
        )
    }

    fn choice_changed(&self, chosen: &str) -> StartError {
        let why = format!(
            "{chosen} has got other data during the conversion. Nothing was changed; start again"
        );
        StartError::data_dir(&self.config.data_dir, why)
    }

    fn other_cluster(&self, addr: &str) -> StartError {
        let why = format!(
            "it contains the data of etcd, but {addr} already belongs to a raft-kv cluster. \
             Nothing was changed.\nIf that cluster is empty or outdated, stop it, move its data \
             away, and start every member with the full member list.\nIf it holds your current \
             data, move this directory away to join it"
        );
        StartError::data_dir(&self.config.data_dir, why)
    }

    /// Returns the error for a directory that cannot be converted in place, with the steps for
    /// using a snapshot instead.
    fn refusal(&self, why: &str) -> StartError {
        let state = match self.folders.is_decided() {
            true => {
                format!("To use it again, delete the file `{ETCD}`, and give `{KEPT}` that name.")
            }
            false => "Nothing was changed.".to_owned(),
        };
        let why = format!(
            "it contains the data of etcd, which can't be converted in place: {why}.\n\
             {state} If that does not help, use a snapshot:\n  \
             1. While etcd runs and no client writes: etcdctl snapshot save etcd.db\n  \
             2. Stop all members, and move their data directories away.\n  \
             3. On each, with the same file: etcdutl snapshot restore etcd.db --data-dir DIR \
             --name NAME --initial-advertise-peer-urls URL --initial-cluster ALL_MEMBERS\n  \
             4. Start raft-kv on all of them."
        );
        StartError::data_dir(&self.config.data_dir, why)
    }
}
