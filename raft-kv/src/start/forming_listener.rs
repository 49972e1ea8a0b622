//! Responds to the other listed members while none of them has data. `form_cluster.rs` explains the
//! protocol.
//!
//! Because there is no cluster yet, the listener has credentials that no node trusts. It accepts
//! only requests that prove knowledge of the cluster token or that come from a peer, and its
//! responses contain no secrets.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_formats::messages::{Request, Response, WaitingMember};
use raft_kv_net::{
    AcceptedConnection, Endpoint, JoinConn, LiveTrust, check_listen_addr, log_panic,
};
use raft_kv_pki::{Prover, TlsSessionId, TokenClaim};
use raft_kv_types::Header;
use raft_kv_types::advice::Advice;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::log_limit::LogLimit;
use tokio::task::JoinSet;

use crate::requests::connection::send_response;

/// How long an announcement stays valid. Members repeat their announcements several times within
/// this period, so a member that has stopped soon no longer counts.
const ANNOUNCEMENT_VALIDITY: Duration = Duration::from_secs(5);
/// How long to wait until the port is free after the listener was closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// For each position in the list: when that member last announced that it has no data, and whether
/// it can create a cluster.
struct Announcements(Vec<Option<(Instant, bool)>>);

impl Announcements {
    fn add(&mut self, position: u64, can_create: bool, now: Instant) {
        let member = usize::try_from(position).ok().and_then(|position| self.0.get_mut(position));
        if let Some(last) = member {
            *last = Some((now, can_create));
        }
    }

    /// The positions of the other members whose announcement is missing or too old.
    fn missing(&self, own: Option<usize>, now: Instant) -> Vec<usize> {
        let is_recent =
            |(at, _): &(Instant, bool)| now.saturating_duration_since(*at) < ANNOUNCEMENT_VALIDITY;
        let is_missing = |position: &usize| !self.0[*position].as_ref().is_some_and(is_recent);
        (0..self.0.len()).filter(|position| Some(*position) != own).filter(is_missing).collect()
    }

    /// Returns whether the member at position `own` should create the cluster: no earlier member
    /// can create it, and no announcement is missing.
    fn leave_creation_to(&self, own: usize, now: Instant) -> bool {
        let is_first = self
            .0
            .iter()
            .take(own)
            .all(|earlier| earlier.is_some_and(|(_, can_create)| !can_create));
        is_first && self.missing(Some(own), now).is_empty()
    }
}

/// The settings of a member that is waiting for its cluster.
pub(crate) struct Formation {
    pub(crate) prover: Box<dyn Prover>,
    pub(crate) endpoints: Vec<String>,
    /// This member's position in `endpoints`, if it takes part in creating a cluster.
    pub(crate) own: Option<usize>,
    /// Whether this member is an ordinary voter.
    pub(crate) can_create: bool,
    /// A description of the directory that this member is converting, if any. Such a member makes
    /// no announcements.
    pub(crate) converting: Mutex<Option<Bytes>>,
}

impl Formation {
    /// Returns whether the members authenticate with a token. Without one, only the listed
    /// addresses are trusted.
    pub(crate) fn has_token(&self) -> bool {
        !self.prover.secret().is_empty()
    }
}

/// The state that the listener's tasks share.
struct FormingMembers {
    formation: Arc<Formation>,
    announcements: Mutex<Announcements>,
}

/// The listener of a member that waits for its cluster.
pub(crate) struct FormingListener {
    endpoint: Endpoint,
    members: Arc<FormingMembers>,
    /// The listener's task, which is aborted when this value is dropped.
    task: JoinSet<()>,
}

impl FormingListener {
    pub(crate) fn open(listen: SocketAddr, formation: Arc<Formation>) -> Result<Self, Error> {
        let endpoint = Endpoint::bind(listen, LiveTrust::untrusted()?)?;
        let announcements = Mutex::new(Announcements(vec![None; formation.endpoints.len()]));
        let members = Arc::new(FormingMembers { formation, announcements });

        let mut task = JoinSet::new();
        #[expect(clippy::disallowed_methods, reason = "`log_panic` reports a panic")]
        task.spawn(log_panic("forming-listener", serve(endpoint.clone(), members.clone())));
        Ok(Self { endpoint, members, task })
    }

    /// The positions of the other members that have not announced recently that they have no data.
    pub(crate) fn missing(&self) -> Vec<usize> {
        self.members.announcements.lock().missing(self.members.formation.own, Instant::now())
    }

    /// Returns whether, judging by the announcements, this member should create the cluster.
    pub(crate) fn is_creator(&self) -> bool {
        let Formation { own, can_create, .. } = *self.members.formation;
        let announcements = self.members.announcements.lock();
        can_create && own.is_some_and(|own| announcements.leave_creation_to(own, Instant::now()))
    }

    /// Returns the addresses of members that may have lost this member and are trying to reconnect
    /// to it.
    pub(crate) fn callers(&self) -> Vec<SocketAddr> {
        if self.members.formation.has_token() { self.endpoint.peer_callers() } else { Vec::new() }
    }

    /// Lets the member at `addr` know that this member regards it as part of its own cluster.
    pub(crate) async fn call(&self, addr: &str) {
        self.endpoint.call_as_peer(addr).await;
    }

    /// Closes the listener and waits until its port is free.
    pub(crate) async fn close(mut self) {
        let listen = self.endpoint.local_addr();
        self.endpoint.close().await;
        self.task.shutdown().await;
        drop(self.endpoint);

        let freed = async {
            while check_listen_addr(listen).is_err() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        // If the port stays in use, the member reports that when it tries to bind it.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, freed).await;
    }
}

async fn serve(endpoint: Endpoint, members: Arc<FormingMembers>) {
    let mut connections = JoinSet::new();
    while let Some(accepted) = endpoint.accept().await {
        // The other protocols require a certificate from this listener's root, which no node has.
        if let AcceptedConnection::Join(connection) = accepted {
            #[expect(
                clippy::disallowed_methods,
                reason = "the task serves one connection, and a failure closes it"
            )]
            connections.spawn(serve_connection(members.clone(), connection));
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn serve_connection(members: Arc<FormingMembers>, connection: JoinConn) {
    let from = connection.remote_addr().ip();
    let session = connection.session_id();
    while let Some(mut stream) = connection.next_stream().await {
        let answered = match stream.recv().await {
            Ok(Some(frame)) => members.answer(from, &session, frame, Instant::now()).await,
            Ok(None) => continue,
            Err(error) => Err(error),
        };
        send_response(&mut stream, answered.map(|response| (Header::default(), response))).await;
    }
}

impl FormingMembers {
    async fn answer(
        &self,
        from: IpAddr,
        session: &TlsSessionId,
        frame: Bytes,
        now: Instant,
    ) -> Result<Response, Error> {
        let Formation { prover, endpoints: own_list, .. } = &*self.formation;
        let Ok(Request::FindCluster { proof, new_member }) = Request::from_bytes(frame) else {
            return Err(Error::NotDone(NotDone::NoState));
        };

        prover
            .verify_node(TokenClaim::Node, session, &proof)
            .map_err(|why| Error::NotDone(NotDone::Unreachable(why)))?;

        // Verifying the source may look up host names, which blocks.
        let formation = self.formation.clone();
        let verified =
            tokio::task::spawn_blocking(move || formation.prover.verify_source(from, &proof)).await;
        verified
            .map_err(|_| Error::NotDone(NotDone::ShuttingDown))?
            .map_err(|why| Error::NotDone(NotDone::Unreachable(why)))?;

        let proof = prover.prove(TokenClaim::Member, session);
        if let Some(directory) = self.formation.converting.lock().clone() {
            return Ok(Response::Converting { proof, directory });
        }

        let Some(WaitingMember { endpoints, position, can_create, is_searching }) = new_member
        else {
            return Ok(Response::NoCluster { proof, same_endpoints: true });
        };

        let same_endpoints =
            prover.verify_node(TokenClaim::Endpoints(own_list), session, &endpoints).is_ok();
        if !same_endpoints {
            self.report_other_list(from);
        } else if !is_searching {
            self.announcements.lock().add(position, can_create, now);
        }
        Ok(Response::NoCluster { proof, same_endpoints })
    }

    fn report_other_list(&self, from: IpAddr) {
        static OTHER_LIST: LogLimit = LogLimit::new();
        if let Some(omitted) = OTHER_LIST.admit() {
            tracing::warn!(
                %from, omitted, own = self.formation.endpoints.join(","),
                "a new member has a different list of addresses in {}, so no cluster is created; \
                 give all members the same list in the same order", Advice::MemberList
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_pki::ClusterToken;
    use raft_kv_pki::ext::ClusterTokenExt;

    use super::*;

    /// Whether a cluster may be created. Each announcement is a position in the list of three and
    /// its time in seconds. This member is the first.
    fn may_create(announced: &[(u64, u64)], now: u64) -> bool {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut announcements = Announcements(vec![None; 3]);
        announced
            .iter()
            .for_each(|(position, seconds)| announcements.add(*position, true, at(*seconds)));
        announcements.leave_creation_to(0, at(now))
    }

    #[test]
    fn every_other_member_must_have_announced_recently() {
        assert!(!may_create(&[], 0));
        assert!(!may_create(&[(1, 0)], 0));
        assert!(!may_create(&[(0, 0), (1, 0), (1, 1)], 1), "a member does not count for others");
        assert!(!may_create(&[(1, 0), (3, 0), (u64::MAX, 0)], 0), "they are not in the list");
        assert!(may_create(&[(1, 0), (2, 4)], 4));
        assert!(!may_create(&[(1, 0), (2, 4)], 5), "the first may have got data in the meantime");
        assert!(may_create(&[(1, 0), (2, 4), (1, 5)], 6));
    }

    /// The other member would stop, and have to be started again after the wrong token is
    /// corrected.
    #[tokio::test]
    async fn another_token_does_not_end_the_wait_of_others() {
        let prover = Box::new(ClusterToken::generate().secret());
        let members = FormingMembers {
            formation: Arc::new(Formation {
                prover,
                endpoints: Vec::new(),
                own: None,
                can_create: true,
                converting: Mutex::default(),
            }),
            announcements: Mutex::new(Announcements(Vec::new())),
        };
        let session = TlsSessionId([7; 32]);
        let proof = ClusterToken::generate().secret().prove(TokenClaim::Node, &session);
        let request = Request::FindCluster { proof, new_member: None }.to_bytes();
        let answered =
            members.answer([127, 0, 0, 1].into(), &session, request, Instant::now()).await;
        assert!(matches!(answered, Err(Error::NotDone(_))), "{answered:?}");
    }
}
