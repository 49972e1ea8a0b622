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
use raft_kv::Config;
use raft_kv::backups::RestoreError;
use raft_kv::config::holds_member;
use raft_kv::serving::migration::{
    ConversionPeers, ETCD_DIR, KEPT_ETCD_DIR, PeerState, WaitLog, listed_members, settle_address,
    voters_of_new_cluster,
};
use raft_kv_types::advice::Advice;
use raft_kv_types::codec::Wire;

use crate::choose_directory::{EtcdDirectory, choose_directory, is_restored_majority};
use crate::errors::unusable;
use crate::etcd_dir::{DATABASE, EtcdDataDir};
use crate::restore::stage_database;
use crate::snapshot::{EtcdMember, EtcdProcess, EtcdSnapshot, log_end, members_of, v2_warning};

/// The pause between two rounds of questions to the other members.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member keeps responding after it has refused the conversion, so that the other
/// members can report the reason too.
const LINGER_AFTER_REFUSAL: Duration = Duration::from_secs(10);
/// How long a majority of restored members waits for the remaining members. A member that arrives
/// later must join with an empty directory.
const WAIT_FOR_RESTORED: Duration = Duration::from_secs(10);

/// Which members take part in a conversion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConversionScope {
    /// All members of the etcd cluster compare their directories.
    AllMembers,
    /// The other members are ignored, as with etcd's `--force-new-cluster`.
    ThisMemberOnly,
}

/// Converts a directory that [holds etcd's data](crate::holds_etcd), in cooperation with
/// the other members.
///
/// It waits without a time limit for all members, or for a majority if their directories were
/// restored from a snapshot.
///
/// Afterwards, the directory either [holds a member](raft_kv::config::holds_member) or is ready to
/// join the converted cluster. In both cases, start it with the member list from
/// [`converted_member_addresses`](crate::converted_member_addresses). If the future is dropped,
/// another call resumes the conversion.
///
/// # Errors
/// Returns [`RestoreError::DataDir`] if the directories differ or may lack an acknowledged write.
/// The errors of [`restore_etcd_snapshot`](crate::restore_etcd_snapshot) also apply.
pub async fn convert_etcd_directory(
    mut config: Config,
    scope: ConversionScope,
) -> Result<(), RestoreError> {
    let data_dir = EtcdDataDir::lock(&config.data_dir)?;
    if data_dir.is_committed() {
        data_dir.complete()?;
        if holds_member(&config.data_dir) {
            return Ok(());
        }
    }

    tracing::info!(
        "found the data of etcd in {}; checking and converting it",
        config.data_dir.display()
    );

    // Validate the settings now, so that the member does not fail to start after the conversion.
    let addr = settle_address(&mut config).await?;
    let conversion = Arc::new(Conversion { config, addr, data_dir });

    let reader = conversion.clone();
    let read = tokio::task::spawn_blocking(move || reader.read(scope)).await;
    let (database, own) = read.expect("reading a data directory does not panic")?;

    let has_other_members = own.members.len() > 1;
    let can_authenticate = conversion.config.join.is_some() || conversion.config.peers.is_some();
    if has_other_members && !can_authenticate {
        let why = "it has several members, which need `raft-kv etcd` or a cluster token";
        return Err(conversion.refusal(why));
    }

    let peers = ConversionPeers::open(&conversion.config, own.members.clone(), own.to_bytes())?;
    let converted = conversion.run(&peers, own, database).await;

    if let Err(error) = &converted
        && has_other_members
    {
        tracing::error!("{}", error.to_string().lines().next().unwrap_or_default());
        tokio::time::sleep(LINGER_AFTER_REFUSAL).await;
    }
    peers.close().await;
    converted
}

struct Conversion {
    config: Config,
    addr: String,
    data_dir: EtcdDataDir,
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
    fn read(&self, scope: ConversionScope) -> Result<(EtcdSnapshot, EtcdDirectory), RestoreError> {
        let original = self.data_dir.etcd_data_path();
        let mut database = EtcdSnapshot::open(&original.join(DATABASE), None)?;
        let end = log_end(&original, EtcdProcess::Stopped).map_err(|why| {
            self.refusal(&format!(
                "its log can't be read: {why}; after a crash, start etcd once, and stop it with \
                 SIGTERM"
            ))
        })?;
        if let Some(warning) = v2_warning(&original, &end) {
            tracing::warn!("{warning}. They stay in `{KEPT_ETCD_DIR}`");
        }

        let etcd_members = members_of(&original.join(DATABASE), &end)?;
        let own = etcd_members.iter().find(|member| member.id == end.member);
        let Some((known_as, is_learner)) = own.and_then(|own| Some((own.addr()?, own.is_learner)))
        else {
            return Err(self.refusal(
                "its database does not list its member, which was removed or not stopped cleanly; \
                 after a crash, start etcd once, and stop it with SIGTERM",
            ));
        };

        let is_alone = scope == ConversionScope::ThisMemberOnly;
        let is_shared = etcd_members.len() > 1 && !is_alone;
        let mut members = BTreeSet::from([self.addr.clone()]);
        if !is_shared {
            if !is_alone {
                members.extend(listed_members(&self.config).iter().cloned());
            }
        } else if known_as != self.addr {
            return Err(self.refusal(&format!(
                "the others know this member at {known_as}, but it advertises {}",
                self.addr
            )));
        } else {
            members.extend(etcd_members.iter().filter_map(EtcdMember::addr));
        }

        let own = database.describe(&end, members.into_iter().collect(), is_shared)?;
        Ok((
            database,
            EtcdDirectory { is_learner, is_put_aside: self.data_dir.is_committed(), ..own },
        ))
    }

    /// Polls all members in rounds, and takes the steps listed in the module documentation.
    async fn run(
        &self,
        peers: &ConversionPeers,
        mut own: EtcdDirectory,
        database: EtcdSnapshot,
    ) -> Result<(), RestoreError> {
        let members = own.members.clone();
        let mut unconverted = Some(database);
        let mut log = WaitLog::default();
        let began = Instant::now();

        loop {
            let Round { directories, running, missing } = self.ask_all(peers, &members, &own).await;
            if let Some(addr) = running {
                if self.data_dir.is_committed() {
                    return Ok(());
                }
                // That member may have lost its disk and bootstrapped an empty cluster.
                peers.claim(addr).await;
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
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            let chosen = choose_directory(&all).map_err(|why| self.refusal(&why))?;

            if chosen != self.addr {
                // This member was chosen in an earlier round, but no longer is.
                if unconverted.is_none() {
                    own.is_converted = false;
                    peers.describe(own.to_bytes());
                    return Err(self.choice_changed(chosen));
                }

                let is_converted =
                    all.iter().all(|(addr, directory)| *addr != chosen || directory.is_converted);
                if is_converted && !self.data_dir.is_committed() {
                    self.data_dir.commit(&members)?;
                    own.is_put_aside = true;
                    peers.describe(own.to_bytes());
                }
                log.write(|| format!("{chosen}, which converts the data of etcd"));
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            if self.data_dir.is_committed() {
                return Err(self.refusal(
                    "it was put aside for a cluster of raft-kv, which may have had newer data",
                ));
            }
            if let Some(database) = unconverted.take() {
                let count = members.len();
                let voters = if is_restored { count / 2 + 1 } else { voters_of_new_cluster(count) };
                self.convert(database, voters).await?;
                own.is_converted = true;
                peers.describe(own.to_bytes());
                continue;
            }
            if all.iter().all(|(addr, directory)| *addr == chosen || directory.is_put_aside) {
                return self.data_dir.commit(&members);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Builds the first member next to etcd's data. The cluster accepts changes once it has this
    /// number of `voters`.
    async fn convert(&self, database: EtcdSnapshot, voters: usize) -> Result<(), RestoreError> {
        let staging = self.data_dir.begin_staging()?;
        let converted = stage_database(&self.config, &staging, database, voters).await?;

        tracing::info!("converted the data of etcd: {converted}");
        Ok(())
    }

    async fn ask_all<'a>(
        &self,
        peers: &ConversionPeers,
        members: &'a [String],
        own: &EtcdDirectory,
    ) -> Round<'a> {
        let ask = async |addr: &String| {
            if *addr == self.addr {
                return Ok(PeerState::Converting(own.to_bytes()));
            }
            peers.ask(addr).await
        };
        let responses = join_all(members.iter().map(ask)).await;

        let mut round = Round::default();
        for (addr, response) in members.iter().zip(responses) {
            match response {
                Ok(PeerState::Converting(encoded)) => match EtcdDirectory::from_bytes(encoded) {
                    Ok(directory) => round.directories.push((addr, directory)),
                    Err(error) => round.missing.push(format!("{addr}: {error}")),
                },
                Ok(PeerState::Running) => round.running = Some(addr),
                Ok(PeerState::Empty) => {}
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
            Advice::MemberList,
            missing.join("; ")
        )
    }

    fn choice_changed(&self, chosen: &str) -> RestoreError {
        let why = format!(
            "{chosen} has got other data during the conversion. Nothing was changed; start again"
        );
        unusable(&self.config.data_dir, why)
    }

    fn other_cluster(&self, addr: &str) -> RestoreError {
        let why = format!(
            "it contains the data of etcd, but {addr} already belongs to a raft-kv cluster. \
             Nothing was changed.\nIf that cluster is empty or outdated, stop it, move its data \
             away, and start every member with the full member list.\nIf it holds your current \
             data, move this directory away to join it"
        );
        unusable(&self.config.data_dir, why)
    }

    /// Returns the error for a directory that cannot be converted in place, with the steps for
    /// using a snapshot instead.
    fn refusal(&self, why: &str) -> RestoreError {
        let state = if self.data_dir.is_committed() {
            format!(
                "To use it again, delete the file `{ETCD_DIR}`, and give `{KEPT_ETCD_DIR}` that \
                 name."
            )
        } else {
            "Nothing was changed.".to_owned()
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
        unusable(&self.config.data_dir, why)
    }
}
