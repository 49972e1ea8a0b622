//! Forms a cluster of members that are all started with the same cluster token and the same list of
//! addresses, in any order. Also lets new members wait for a cluster that does not respond yet.
//!
//! Each member asks all others whether they belong to a cluster that knows the token, and joins it.
//! Only the first ordinary voter of the list creates a cluster, once every other member has
//! announced that it has no data.
//!
//! **Property:** no cluster is created while a member of the list has data. A member that has some
//! never announces itself, and no other process can put data into the directory of one that has
//! none. The new cluster then passes `gate.rs`.
//!
//! A cluster may also live on in members that are not in the list, such as replacements. These keep
//! reconnecting to those listed addresses that still belong to members. So every member first waits
//! for incoming connections, and queries their source addresses. Only if it finds no cluster there
//! does its announcement count. This does not detect members that are down or partitioned; only
//! `Config::no_create` covers those.
//!
//! What happens after a fault:
//!
//! - **The first member returns with an empty disk:** it joins the others. While they don't
//!   respond, it waits. Only if all others have lost their data as well, they form a new cluster.
//! - **The first member loses its data before the others have got any:** those that have joined
//!   leave the cluster, and all of them form a new one.
//! - **A member stops after its announcement:** the announcement expires. If the cluster was
//!   created in the meantime, the member joins it later.
//! - **The first member stops while it creates the cluster:** after its restart, it does so again,
//!   or opens the cluster that it has created.
//! - **Two members have the same address:** the second one can't join. If it is the first address,
//!   and the others reach both in turn, each can create a cluster. One of them at most accepts
//!   changes.
//! - **The lists or the tokens differ:** the announcements don't count. The members say why they
//!   wait.
//! - **A cluster does not know the token:** the new member stops with an error.
//! - **A server responds that does not know the token:** it is not trusted. `crypto/token_proof.rs`
//!   says how the members notice.

use std::collections::BTreeSet;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_formats::messages::Joined;
use raft_kv_net::MemberConnection;
use raft_kv_pki::{JoinToken, NodeKey, Prover};
use raft_kv_remote::find_cluster::{Announcement, FoundServer, find_cluster};
use raft_kv_types::error::{Error, Rejection};
use tokio::task::JoinSet;

use super::create_member::NewMember;
use super::forming_listener::{Formation, FormingListener};
use super::wait_log::WaitLog;
use crate::member::network::addresses::own_endpoint;
use crate::member::start_error::StartError;

/// Pause before a server is asked again.
pub(crate) const PAUSE: Duration = Duration::from_millis(500);

/// The entry of `endpoints` that is the address of this machine, if there is one. With `wait`,
/// names that are not known yet are retried for as long as this process runs: one of them can be
/// its own.
pub(crate) async fn find_own_endpoint(
    listen: SocketAddr,
    endpoints: &[String],
    wait: bool,
) -> Result<Option<String>, StartError> {
    let mut log = WaitLog::new();
    loop {
        match own_endpoint(listen, endpoints).await {
            Err(Error::NotDone(why)) if wait => log.write(|| {
                format!(
                    "the addresses in --join, to determine which address is its own ({why}); or \
                     set --advertise-addr"
                )
            }),
            Err(Error::NotDone(_)) => return Ok(None),
            found => return Ok(found?),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Joins the cluster of a join token. Members that do not respond are retried for as long as this
/// process runs, because services start in any order.
pub(crate) async fn join_cluster(
    new: &NewMember,
    token: &JoinToken,
    endpoints: &[String],
) -> Result<(NodeKey, Joined), StartError> {
    let mut endpoints = new.other_endpoints(endpoints);
    let mut log = WaitLog::new();
    loop {
        match new.ask_to_join(&token.secret, MemberConnection::join(&endpoints, token)).await {
            Err(error) => {
                let why = temporary(error)?;
                log.write(|| format!("the cluster to join: {why}"));
            }
            Ok(joined) => return Ok(joined),
        }

        // The first member may be joining itself, or be cut off. An empty list was rejected above.
        endpoints.rotate_left(1);
        tokio::time::sleep(PAUSE).await;
    }
}

/// The reason for a failure, if the same attempt can succeed later.
fn temporary(error: StartError) -> Result<String, StartError> {
    match error {
        StartError::Cluster(Error::NotDone(why)) => Ok(why.to_string()),
        StartError::Cluster(Error::Unknown(why)) => Ok(why.to_string()),
        other => Err(other),
    }
}

/// Asks the server at `endpoint`, after a pause. Also returns its `position` among all that are
/// asked.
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

/// Why this member has not joined the cluster of a server of the list.
enum Obstacle {
    /// The server has no data either.
    NoData,
    /// It has another token.
    OtherToken(Rejection),
    /// Another reason, which can change.
    Temporary(String),
}

/// Joins the cluster of a cluster token, or that of the peers. Returns `None` if this member has to
/// create it.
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
        own: own_position.filter(|_| !new.config.no_create),
        can_create: new.config.kind.is_none(),
        list_option: new.config.tuning.list_option,
        converting: None.into(),
    });

    let listener = FormingListener::open(new.config.listen_addr, formation.clone())?;
    let joined = join_or_create(new, &formation, &listener).await;
    // This member will listen on the same port.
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

/// The servers that a new member asks for a cluster, and their last responses.
struct Search {
    formation: Arc<Formation>,
    /// The members of the list, and then those that have called.
    servers: Vec<String>,
    /// For each server; `None` until it was asked.
    obstacles: Vec<Option<Obstacle>>,
    requests: JoinSet<(usize, Result<FoundServer, Error>)>,
}

impl Search {
    /// Asks all members of the list, except the one at `own_addr`.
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

    /// Asks a server that has called this member, unless it is known.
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

    /// The response of a member of the list whose cluster has another token.
    fn other_token(&self) -> Option<Rejection> {
        self.obstacles[..self.listed()].iter().find_map(|obstacle| match obstacle {
            Some(Obstacle::OtherToken(rejection)) => Some(rejection.clone()),
            _ => None,
        })
    }
}

/// Asks the other servers again and again, until one lets this member join, or until this member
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

    // The servers whose last response was that of a member.
    let mut members = BTreeSet::new();
    // Once this is set, this member only joins, even if that is not possible yet.
    let mut found_cluster = false;
    let mut log = WaitLog::new();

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

/// The connection to a server whose cluster knows the token, or why the server is no such one.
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
            formation.list_option
        );
    }
}

/// What a member waits for that has neither joined nor created a cluster.
fn describe_wait<'a>(
    Formation { endpoints, own, can_create, list_option, .. }: &Formation,
    addr: &str,
    missing: &[usize],
    obstacles: impl Iterator<Item = (&'a String, &'a Option<Obstacle>)>,
) -> String {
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
                list_option: "--join",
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
        check(None, &[0, 1, 2], &["--join lacks x:1"]);
    }
}
