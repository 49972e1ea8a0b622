//! Bootstraps a cluster from members that are all started with the same cluster token and the same
//! address list, in any order. It also lets new members wait for a cluster that is not responding
//! yet.
//!
//! Each member asks all others whether they belong to a cluster that accepts the token, and joins
//! that cluster if so. Only the first ordinary voter in the list creates a cluster, and only after
//! every other member has announced that it has no data.
//!
//! **Property:** no cluster is created while a listed member has data. This holds because a member
//! with data never announces itself, and no other process can put data into the locked directory of
//! a member without data. The new cluster must then pass the checks in `gate.rs`.
//!
//! A cluster may also survive in members that are not in the list, such as replacements. Those
//! members keep reconnecting to the listed addresses that they still regard as members. Every new
//! member therefore first waits for incoming connections and queries their source addresses, and
//! its announcement counts only if it finds no cluster there. This cannot detect members that are
//! down or partitioned; only `Config::no_create` protects against that case.
//!
//! What happens after a fault:
//!
//! - **The first member returns with an empty disk:** it joins the other members, and waits for as
//!   long as they do not respond. A new cluster is formed only if all of them have lost their data
//!   as well.
//! - **The first member loses its data before the others have received any:** the members that have
//!   already joined leave the cluster, and all members form a new cluster.
//! - **A member stops after its announcement:** the announcement expires. If the cluster was
//!   created in the meantime, the member joins it later.
//! - **The first member stops while it is creating the cluster:** after a restart, it either
//!   creates the cluster again or opens the cluster that it has already created.
//! - **Two members have the same address:** the second member cannot join. If the address is first
//!   in the list and the other members reach both in turn, each of the two can create a cluster.
//!   However, at most one of these clusters accepts changes.
//! - **The lists or the tokens differ:** the announcements do not count, and the members log why
//!   they are waiting.
//! - **A cluster does not accept the token:** the new member exits with an error.
//! - **A server that does not know the token responds:** it is not trusted. `crypto/token_proof.rs`
//!   explains how the members detect this.

use std::collections::BTreeSet;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_formats::messages::Joined;
use raft_kv_net::MemberConnection;
use raft_kv_pki::{JoinToken, NodeKey, Prover};
use raft_kv_remote::find_cluster::{Announcement, FoundServer, find_cluster};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection};
use tokio::task::JoinSet;

use super::create_member::NewMember;
use super::forming_listener::{Formation, FormingListener};
use super::wait_log::WaitLog;
use crate::error::StartError;
use crate::member::network::addresses::own_endpoint;

/// Pause before a server is asked again.
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// What [`find_own_endpoint`] does if a host name does not resolve yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UnresolvedNames {
    /// Retries indefinitely, because the name may be this machine's own.
    Retry,
    /// Reports that no endpoint was found.
    GiveUp,
}

/// Returns the entry of `endpoints` that is an address of this machine, if there is one.
pub(crate) async fn find_own_endpoint(
    listen: SocketAddr,
    endpoints: &[String],
    unresolved: UnresolvedNames,
) -> Result<Option<String>, StartError> {
    let mut log = WaitLog::default();
    loop {
        match own_endpoint(listen, endpoints).await {
            Err(Error::NotDone(why)) if unresolved == UnresolvedNames::Retry => log.write(|| {
                format!(
                    "the addresses in {}, to determine which address is its own ({why}); or set {}",
                    Advice::MemberList,
                    Advice::AdvertiseAddr
                )
            }),
            Err(Error::NotDone(_)) => return Ok(None),
            found => return Ok(found?),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Joins the cluster that a join token belongs to. Members that do not respond are retried
/// indefinitely, because services may start in any order.
pub(crate) async fn join_cluster(
    new: &NewMember,
    token: &JoinToken,
    endpoints: &[String],
) -> Result<(NodeKey, Joined), StartError> {
    let mut endpoints = new.other_endpoints(endpoints);
    let mut log = WaitLog::default();
    loop {
        match new.ask_to_join(&token.secret, MemberConnection::join(&endpoints, token)).await {
            Err(error) => {
                let why = temporary(error)?;
                log.write(|| format!("the cluster to join: {why}"));
            }
            Ok(joined) => return Ok(joined),
        }

        // Try another member first, because this one may itself be joining, or be partitioned. The
        // list is not empty, because `MemberConnection::join` rejects an empty list.
        endpoints.rotate_left(1);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the reason for a failure if a later attempt may succeed, and the error itself otherwise.
fn temporary(error: StartError) -> Result<String, StartError> {
    match error {
        StartError::Cluster(Error::NotDone(why)) => Ok(why.to_string()),
        StartError::Cluster(Error::Unknown(why)) => Ok(why.to_string()),
        other => Err(other),
    }
}

/// Queries the server at `endpoint` after `pause`. The result includes `position`, the server's
/// index in the search.
async fn ask(
    formation: Arc<Formation>,
    (position, endpoint): (usize, String),
    pause: Duration,
    is_searching: bool,
) -> (usize, Result<FoundServer, Error>) {
    tokio::time::sleep(pause).await;
    let Formation { prover, endpoints, own, can_create, .. } = &*formation;
    let announcement = own.map(|position| Announcement {
        endpoints,
        position,
        can_create: *can_create,
        is_searching,
    });
    (position, find_cluster(&**prover, &endpoint, announcement).await)
}

/// Why this member has not joined a cluster through a particular server.
enum Obstacle {
    /// The server has no data either.
    NoData,
    /// The server's cluster has a different token.
    OtherToken(Rejection),
    /// Any other reason, which may be temporary.
    Temporary(String),
}

/// Joins the cluster that accepts `prover`, which is a cluster token or a peer certificate. Returns
/// `None` if this member must create the cluster.
pub(crate) async fn form_cluster(
    new: &NewMember,
    prover: Box<dyn Prover>,
    endpoints: &[String],
) -> Result<Option<(NodeKey, Joined)>, StartError> {
    check_list(endpoints)?;

    let own_position = endpoints.iter().position(|endpoint| *endpoint == new.addr);
    let formation = Arc::new(Formation {
        prover,
        endpoints: endpoints.to_vec(),
        // A member that only joins does not announce itself.
        own: if new.config.no_create { None } else { own_position },
        can_create: new.config.kind.is_none(),
        converting: None.into(),
    });

    let listener = FormingListener::open(new.config.listen_addr, formation.clone())?;
    let joined = join_or_create(new, &formation, &listener).await;
    // Free the port, because the running member will listen on it.
    listener.close().await;
    joined
}

fn check_list(endpoints: &[String]) -> Result<(), Rejection> {
    if endpoints.is_empty() {
        let why = "none is given; list the members of the cluster";
        return Err(Rejection::invalid("endpoints", why));
    }
    for (position, endpoint) in endpoints.iter().enumerate() {
        if endpoints[..position].contains(endpoint) {
            let why = format!("{endpoint} is in the list twice");
            return Err(Rejection::invalid("endpoints", why));
        }
    }
    Ok(())
}

/// The servers that a new member queries for a cluster, and their latest responses.
struct Search {
    formation: Arc<Formation>,
    /// The listed members, followed by the servers that have connected to this member.
    servers: Vec<String>,
    /// The latest obstacle for each server; `None` until it has responded.
    obstacles: Vec<Option<Obstacle>>,
    requests: JoinSet<(usize, Result<FoundServer, Error>)>,
}

impl Search {
    /// Starts querying all listed members except this member, which is at `own_addr`.
    fn begin(formation: &Arc<Formation>, own_addr: &str, is_searching: bool) -> Self {
        let servers = formation.endpoints.clone();
        let obstacles = servers.iter().map(|_| None).collect();
        let mut search =
            Self { formation: formation.clone(), servers, obstacles, requests: JoinSet::new() };

        for (position, server) in formation.endpoints.iter().enumerate() {
            if server != own_addr {
                search.ask(position, Duration::ZERO, is_searching);
            }
        }
        search
    }

    fn ask(&mut self, position: usize, pause: Duration, is_searching: bool) {
        let server = (position, self.servers[position].clone());
        #[expect(clippy::disallowed_methods, reason = "the search waits for the results")]
        self.requests.spawn(ask(self.formation.clone(), server, pause, is_searching));
    }

    /// Starts querying a server that has connected to this member, unless it is already known.
    fn add_caller(&mut self, caller: String) {
        if !self.servers.contains(&caller) {
            self.servers.push(caller);
            self.obstacles.push(None);
            self.ask(self.servers.len() - 1, Duration::ZERO, true);
        }
    }

    fn listed(&self) -> usize {
        self.formation.endpoints.len()
    }

    fn has_asked_callers(&self) -> bool {
        self.obstacles[self.listed()..].iter().all(Option::is_some)
    }

    fn has_asked_list(&self, own_addr: &str) -> bool {
        let mut listed = self.servers.iter().zip(&self.obstacles).take(self.listed());
        listed.all(|(server, obstacle)| server == own_addr || obstacle.is_some())
    }

    /// Returns the rejection from a listed member whose cluster has a different token, if any.
    fn other_token(&self) -> Option<Rejection> {
        self.obstacles[..self.listed()].iter().find_map(|obstacle| match obstacle {
            Some(Obstacle::OtherToken(rejection)) => Some(rejection.clone()),
            _ => None,
        })
    }
}

/// Queries the other servers repeatedly, until one of them lets this member join or this member
/// must create the cluster.
async fn join_or_create(
    new: &NewMember,
    formation: &Arc<Formation>,
    listener: &FormingListener,
) -> Result<Option<(NodeKey, Joined)>, StartError> {
    let listen_time = new.config.tuning.listen_before_create;
    let heeds_callers = formation.has_token() && !listen_time.is_zero();
    let mut search = Search::begin(formation, &new.addr, heeds_callers);
    let listens_until = Instant::now() + listen_time;

    // The positions of the servers that last responded as members of a cluster.
    let mut members = BTreeSet::new();
    // Once this is set, this member never creates a cluster, even if it cannot join yet.
    let mut found_cluster = false;
    let mut log = WaitLog::default();

    loop {
        for caller in listener.callers() {
            search.add_caller(caller.to_string());
        }
        let has_listened = Instant::now() >= listens_until && search.has_asked_callers();
        if has_listened && !found_cluster && listener.is_creator() {
            warn_if_alone(formation);
            return Ok(None);
        }

        let (position, found) = tokio::select! {
            Some(answered) = search.requests.join_next() => answered.expect("no task panics"),
            () = tokio::time::sleep(PAUSE / 10) => {
                if search.requests.is_empty() {
                    log.write(|| describe_wait(formation, &new.addr, &[], std::iter::empty()));
                }
                continue;
            }
        };

        members.remove(&position);
        let obstacle = match member_or_obstacle(found) {
            Ok(connection) => {
                found_cluster = true;
                members.insert(position);
                match new.ask_to_join(&*formation.prover, ready(Ok(connection))).await {
                    Ok(joined) => return Ok(Some(joined)),
                    Err(error) => Obstacle::Temporary(temporary(error)?),
                }
            }
            Err(obstacle) => obstacle,
        };
        search.obstacles[position] = Some(obstacle);

        // While this member may still find a cluster, its announcement must not count.
        let is_searching = (heeds_callers && !has_listened) || !members.is_empty();
        search.ask(position, PAUSE, is_searching);

        if !search.has_asked_list(&new.addr) {
            continue;
        }
        if !found_cluster && let Some(rejection) = search.other_token() {
            return Err(rejection.into());
        }
        let obstacles = search.servers.iter().zip(&search.obstacles);
        log.write(|| describe_wait(formation, &new.addr, &listener.missing(), obstacles));
    }
}

/// Returns the connection to a server whose cluster accepts the token, or the reason why the server
/// is not usable.
fn member_or_obstacle(found: Result<FoundServer, Error>) -> Result<MemberConnection, Obstacle> {
    let why = match found {
        Ok(FoundServer::Member(connection)) => return Ok(connection),
        Ok(FoundServer::Waiting { same_endpoints: true }) => return Err(Obstacle::NoData),
        Err(Error::Rejected(rejection @ Rejection::InvalidJoinToken { .. })) => {
            return Err(Obstacle::OtherToken(rejection));
        }
        Ok(FoundServer::Converting(_)) => "it converts the data of etcd".into(),
        Ok(FoundServer::Waiting { same_endpoints: false }) => {
            "it was started with a different list of addresses".into()
        }
        Err(Error::NotDone(why)) => why.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Obstacle::Temporary(why))
}

fn warn_if_alone(formation: &Formation) {
    if formation.endpoints.len() == 1 {
        tracing::warn!(
            "creating a new cluster, because {0} lists no other member and no member has \
             contacted this one. If this member belongs to an existing cluster, stop it now, \
             empty its data directory, and add the other members to {0}",
            Advice::MemberList
        );
    }
}

/// Describes what a member is waiting for while it has neither joined nor created a cluster.
fn describe_wait<'a>(
    Formation { endpoints, own, can_create, .. }: &Formation,
    addr: &str,
    missing: &[usize],
    obstacles: impl Iterator<Item = (&'a String, &'a Option<Obstacle>)>,
) -> String {
    let list_option = Advice::MemberList;
    let reason = |(position, (server, obstacle)): (usize, (&String, &Option<Obstacle>))| {
        let why = match obstacle.as_ref()? {
            Obstacle::NoData if own.is_some() && missing.contains(&position) => format!(
                "it has no data, but it either can't reach this member at {addr}, is still \
                 looking for an existing cluster, is only allowed to join existing clusters, or \
                 is missing from its own {list_option}"
            ),
            Obstacle::NoData => "it has no data yet".to_owned(),
            Obstacle::OtherToken(rejection) => rejection.to_string(),
            Obstacle::Temporary(why) => why.clone(),
        };
        Some(format!("{server}: {why}"))
    };
    let reasons: Vec<String> = obstacles.enumerate().filter_map(reason).collect();

    let what = match own {
        Some(0) if *can_create => {
            "all members of the list, to join their cluster or to create one".to_owned()
        }
        Some(_) => {
            "a cluster, which the first ordinary voter of the list creates when all members run"
                .to_owned()
        }
        None if endpoints.iter().any(|endpoint| endpoint == addr) => {
            "a cluster to join; its settings forbid this member to create one".to_owned()
        }
        None => format!(
            "a cluster; this member can't take part in creating it, because it only joins, or \
             {list_option} lacks {addr}"
        ),
    };
    if reasons.is_empty() { what } else { format!("{what} ({})", reasons.join("; ")) }
}

#[cfg(test)]
mod tests {
    use raft_kv_pki::ext::ClusterTokenExt;

    use super::*;

    #[test]
    fn waiting_members_say_what_is_missing() {
        let check = |own: Option<usize>, missing: &[usize], expect: &[&str]| {
            let endpoints = ["a:1", "b:1", "c:1"].map(String::from).to_vec();
            let formation = Formation {
                prover: Box::new(raft_kv_pki::ClusterToken::generate().secret()),
                endpoints,
                own,
                can_create: true,
                converting: None.into(),
            };
            let obstacles = [
                None,
                Some(Obstacle::NoData),
                Some(Obstacle::Temporary("there is no response".into())),
            ];

            let text = describe_wait(
                &formation,
                "x:1",
                missing,
                formation.endpoints.iter().zip(&obstacles),
            );
            assert!(expect.iter().all(|part| text.contains(part)), "{text}");
        };

        check(
            Some(0),
            &[1, 2],
            &["b:1: it has no data, but it either can't reach", "c:1: there is no response"],
        );
        check(Some(0), &[2], &["b:1: it has no data yet; c:1: there"]);
        check(Some(1), &[0, 2], &["which the first ordinary voter", "b:1: it has no data yet"]);
        check(None, &[0, 1, 2], &["`Config::join` lacks x:1"]);
    }
}
