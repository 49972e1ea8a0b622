//! The checks that the first member of a cluster must pass, whether the cluster was created,
//! restored, converted or recovered.
//!
//! **Property:** if the same members start several clusters, at most one of them keeps accepting
//! changes.
//!
//! 1. If there is a member list, the cluster accepts no changes until a majority of the listed
//!    members have joined. Each member belongs to only one cluster, so only one cluster can reach
//!    a majority. A recovery is exempt, because its purpose is to continue without the others.
//! 2. A member that is waiting for this majority stops if a member earlier in the list belongs to a
//!    different cluster.
//! 3. A member that serves alone stops, and stays stopped, if a member of a different cluster
//!    connects to its address, because that cluster still regards it as a member. This rule applies
//!    only during the first minute, and not after a key compromise, because `rivals.rs` cannot
//!    verify every caller.
//!
//! Rule 3 cannot detect members that are down or partitioned. Only `Config::no_create` protects
//! against that case.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft_kv_formats::node_config::NodeConfig;
use raft_kv_net::Endpoint;
use raft_kv_pki::{Keyring, MemberToken, write_private};
use raft_kv_store::{StateStore, StateView, read};
use raft_kv_types::CLUSTER_TOKEN_ID;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection, StorageFailure};

use super::form_cluster::PAUSE;
use super::rivals::Rivals;
use super::wait_log::WaitLog;
use crate::ca::tokens::{belongs_to_cluster, cluster_token_record};
use crate::error::StartError;
use crate::member::config::Peers;
use crate::member::context::MemberContext;
use crate::member::disk::data_dir::{FIRST_MINUTE_FILE, SECOND_CLUSTER_FILE};
use crate::member::disk::etcd_guard::MEMBERS_FILE;
use crate::member::disk::files::remove_file;
use crate::node::Node;
use crate::threads::RuntimeParts;

/// How long rule 3 applies.
const FIRST_MINUTE: Duration = Duration::from_secs(60);

/// The list of members that a member was started with.
#[derive(Clone, Default)]
pub(crate) struct MemberList {
    /// The listed addresses, without this member's own address.
    pub(crate) others: Vec<String>,
    /// How many of `others` precede this member in the list.
    pub(crate) earlier: usize,
}

/// The rules for one start of a member.
pub(crate) struct Gate {
    list: MemberList,
    rivals: Arc<Rivals>,
    /// Whether rule 3 applies.
    heeds_callers: bool,
}

impl Gate {
    /// Performs the checks that must happen before the member's threads start.
    pub(crate) fn enter(
        RuntimeParts { state, log, dir, .. }: &RuntimeParts,
        node: &NodeConfig,
        keyring: &Keyring,
        token: Option<&str>,
        peers: Option<&Peers>,
        list: MemberList,
    ) -> Result<Self, StartError> {
        if let Ok(why) = fs::read_to_string(dir.join(SECOND_CLUSTER_FILE)) {
            return Err(StartError::data_dir(dir, why));
        }

        let mut gate = Self { list, rivals: Arc::default(), heeds_callers: false };
        let token = token.map(str::parse::<MemberToken>);
        let valid_token = token.clone().and_then(Result::ok);
        let is_alone = state.view(is_alone)?;
        let is_forming = state.view(read::holds_state)? && state.view(read::forming)?.is_some();

        // A member of an established cluster no longer needs a peer certificate, so do not read
        // one.
        if is_forming || log.is_first_incarnation() || dir.join(FIRST_MINUTE_FILE).exists() {
            gate.rivals = Arc::new(Rivals::new(valid_token.as_ref(), peers)?);
        }

        if !is_alone {
            remove_file(&dir.join(FIRST_MINUTE_FILE))?;
            return Ok(gate);
        }

        let others = gate.list.others.len();
        if is_forming && state.view(read::epoch)? > 1 {
            // The restore did not know the token or the member list, so apply them now.
            match token.transpose()? {
                Some(MemberToken::Cluster(token)) if !node.distrusts_token => {
                    raft_kv_store::add_token(state, cluster_token_record(&token, keyring))?;
                }
                Some(token)
                    if others > 0
                        && !state.view(|view| belongs_to_cluster(&token, view, keyring))? =>
                {
                    return Err(old_token(node).into());
                }
                _ => {}
            }

            raft_kv_store::await_members(state, voters_of_restored_cluster(others) as u64)?;
        }

        if others > 0
            && state.view(|view| is_started_too_early(view, keyring, valid_token.as_ref()))?
        {
            let error = started_too_early(dir);
            // Without a token, nothing proves that the others belong to another cluster.
            if valid_token.is_some() {
                return Err(error);
            }
            tracing::warn!("{error}");
        }

        let follows_compromise = node.distrusts_token || state.view(read::sealing)?.stolen > 0;
        if !follows_compromise && state.view(read::forming)?.is_none() {
            if log.is_first_incarnation() {
                write_private(&dir.join(FIRST_MINUTE_FILE), b"")?;
            }
            gate.heeds_callers = dir.join(FIRST_MINUTE_FILE).exists();
        }

        Ok(gate)
    }

    /// Waits until the running member may serve.
    pub(crate) async fn pass(self, node: &mut Node) -> Result<(), StartError> {
        if self.heeds_callers {
            let watch = watch_callers(
                self.rivals.clone(),
                node.service.member.clone(),
                node.endpoint.clone(),
                node.data_dir().into(),
            );
            let file = node.data_dir().join(FIRST_MINUTE_FILE);
            node.tasks.once("second-cluster", async move {
                _ = tokio::time::timeout(FIRST_MINUTE, watch).await;
                if let Err(error) = remove_file(&file) {
                    tracing::warn!(%error, "the next start will take this cluster for a new one");
                }
            });
        }

        tokio::select! {
            biased;
            formed = wait_until_formed(node) => formed?,
            rival = self.find_rival(node) => return Err(rival),
        }

        Ok(remove_file(&node.data_dir().join(MEMBERS_FILE))?)
    }

    /// Applies rule 2. This future completes only if the member must stop.
    async fn find_rival(&self, node: &Node) -> StartError {
        let mut unknown: Vec<_> = self.list.others.iter().enumerate().collect();
        loop {
            let queries =
                unknown.iter().map(|(_, addr)| self.rivals.has_begun_at(&node.endpoint, addr));
            let responses = join_all(queries).await;
            for ((position, addr), is_other) in
                std::mem::take(&mut unknown).into_iter().zip(responses)
            {
                let why = |advice: &str| {
                    format!(
                        "this member has bootstrapped a cluster, but {addr} belongs to a \
                         different cluster. Restore on one member only: {advice}. If {addr} is a \
                         member of the old cluster or of an empty cluster, stop it, empty its \
                         directory, and give it the complete list of members"
                    )
                };
                let join = "check that the other cluster has your data, and move the data \
                            directory of this member away; it then joins";
                match is_other {
                    true if position < self.list.earlier => {
                        return StartError::data_dir(node.data_dir(), why(join));
                    }
                    true => tracing::error!(
                        "{}",
                        why(&format!(
                            "if {addr} accepts writes, {join}; otherwise, empty that one"
                        ))
                    ),
                    false => unknown.push((position, addr)),
                }
            }
            tokio::time::sleep(2 * PAUSE).await;
        }
    }
}

fn is_alone(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(read::holds_state(view)? && read::joined_members(view)? == 1)
}

fn old_token(node: &NodeConfig) -> Rejection {
    let list_option = Advice::MemberList;
    let what = if node.distrusts_token {
        "an attacker may know it"
    } else {
        "it belongs to the old cluster"
    };
    let why = format!(
        "this member was restored, and does not accept it, because {what}. Start the member \
         without {list_option}, run `raft-kv token rotate cluster --out FILE`, and give that file \
         to all members"
    );
    Rejection::invalid("token", why)
}

fn started_too_early(data_dir: &Path) -> StartError {
    let list_option = Advice::MemberList;
    let dir = data_dir.display();
    let why = format!(
        "this member has a cluster of its own, because it was started before {list_option} listed \
         others. To join them, move its data away and start it again: `mv {dir} {dir}.old`. To \
         keep its data instead, start it without {list_option}"
    );
    StartError::data_dir(data_dir, why)
}

/// Applies rule 3, until another member has joined.
async fn watch_callers(
    rivals: Arc<Rivals>,
    member: Arc<MemberContext>,
    endpoint: Endpoint,
    data_dir: PathBuf,
) {
    // A restore or a recovery replaces a cluster of which a minority may still be running, and that
    // minority must not stop this member.
    let needs_quorum = member.read(read::epoch) != Ok(1);
    let is_rival = async |addr: String| match needs_quorum {
        true => rivals.has_quorum_at(&endpoint, &addr).await.then_some(addr),
        false => rivals.is_at(&endpoint, &addr).await.then_some(addr),
    };

    loop {
        let callers = endpoint.peer_callers();
        let rival = join_all(callers.into_iter().map(|addr| is_rival(addr.to_string())))
            .await
            .into_iter()
            .flatten()
            .next();

        if member.read(is_alone) == Ok(false) {
            return;
        }
        if let Some(addr) = rival {
            let file = data_dir.join(SECOND_CLUSTER_FILE);
            let why = format!(
                "{}. To keep this cluster instead, stop the other one and delete {}",
                called_by(&addr),
                file.display()
            );
            if let Err(error) = write_private(&file, why.as_bytes()) {
                tracing::error!(%error, "failed to record why this member must not start again");
            }
            return member.runtime.fail(Error::Stopped(why.into()));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn called_by(addr: &str) -> String {
    format!(
        "this member has bootstrapped a second cluster: {addr} belongs to a cluster that already \
         has a member at this address. Remove and re-add this member there, then start it with an \
         empty data directory and the full member list"
    )
}

/// Returns the size of a majority of a list that has this many `others` besides this member.
fn voters_of_restored_cluster(others: usize) -> usize {
    let list_option = Advice::MemberList;
    if others == 0 {
        return 1;
    }
    tracing::info!(
        "the restored cluster waits for a majority of the members in {list_option}; start them \
         with empty data directories. To serve alone instead, restart this member without that \
         option before any of them joins"
    );
    others.div_ceil(2) + 1
}

/// Returns whether the state belongs to a cluster that has never had another member, and that no
/// other member can join with the token.
fn is_started_too_early(
    view: &dyn StateView,
    keyring: &Keyring,
    token: Option<&MemberToken>,
) -> Result<bool, StorageFailure> {
    if read::had_other_members(view)? {
        return Ok(false);
    }
    Ok(match token {
        Some(token) => !belongs_to_cluster(token, view, keyring)?,
        // This is the cluster that the other members are meant to join.
        None if read::epoch(view)? > 1 || read::forming(view)?.is_some() => false,
        None => read::token(view, CLUSTER_TOKEN_ID)?.is_none(),
    })
}

/// Returns the number of voters and replicas that a new cluster needs before it accepts changes:
/// the first member and a majority of the others. `members` is the length of the list.
pub fn voters_of_new_cluster(members: usize) -> usize {
    if members < 2 { 1 } else { (members - 1) / 2 + 2 }
}

/// If this member knows that its cluster is new, waits until the cluster accepts changes. This way,
/// an operator notices a cluster that never forms before it holds any data.
async fn wait_until_formed(node: &Node) -> Result<(), StartError> {
    let member = &node.service.member;
    let formed = async {
        let mut log = WaitLog::default();
        while let Ok(Some(voters)) = member.read(read::forming) {
            log.write(|| {
                format!("more members: the new cluster accepts changes when it has {voters}")
            });
            tokio::time::sleep(PAUSE / 10).await;
        }
    };
    tokio::select! {
        biased;
        () = formed => Ok(()),
        error = node.stopped() => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_clusters_of_the_same_members_never_have_enough_voters() {
        for members in 2..=15 {
            let others = voters_of_new_cluster(members) - 1;
            assert!(2 * others > members - 1 && others < members, "{members}");
        }
        assert_eq!(voters_of_new_cluster(1), 1);
    }
}
