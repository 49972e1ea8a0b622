//! Adds members to the cluster. A new member joins with a token or a peer certificate, and a
//! damaged or excluded member rejoins under a new ID.
//!
//! A new member starts as a learner, which does not count toward the quorum (Ongaro's thesis,
//! §4.2.1).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_kv_formats::messages::{JoinRequest, Joined, Response, ServiceResult};
use raft_kv_formats::node_config::{check_addr, check_client_url, check_name};
use raft_kv_net::RequestStream;
use raft_kv_pki::TlsSessionId;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{
    ConfChange, DataKeyId, Header, Member, MemberKind, MemberRecord, NodeId, NodeStanding,
    ReadmitRequest, Role, TrustChange,
};

use super::peers::place_of_peer;
use crate::ca::enroll::Port;
use crate::ca::issue::{CertificateSpec, IssuedCertificate};
use crate::ca::tokens::AcceptedToken;
use crate::member::clock::now_seconds;
use crate::member::context::{MemberContext, random};
use crate::member::network::addresses::hosts_of;
use crate::requests::context::Service;

/// How many times to retry adding a member after its old ID has been removed.
const REJOIN_TRIES: u32 = 20;
/// The pause between those attempts.
const REJOIN_PAUSE: Duration = Duration::from_millis(500);

/// Adds a member that has sent a token.
pub(crate) async fn join(
    service: &Arc<Service>,
    from: IpAddr,
    session: &TlsSessionId,
    request: JoinRequest,
) -> ServiceResult {
    let why_unsuitable = |_: &str, role: Role| {
        (!role.is_member()).then(|| {
            format!("it is for the role {role}; a member needs a token for the role manager")
        })
    };

    let token = service.ca.check_token(from, &request.secret, why_unsuitable).await?;
    service.ca.check_unlock_proof(from, session, request.unlock_proof.as_deref())?;
    admit_new(service, request, Admission::Token(token)).await
}

/// Adds a member that has authenticated with a peer certificate on this connection.
pub(crate) async fn join_as_peer(
    service: &Arc<Service>,
    from: IpAddr,
    session: &TlsSessionId,
    request: JoinRequest,
) -> ServiceResult {
    let place = place_of_peer(&service.ca, service.peers.as_ref(), &request).await?;
    service.ca.check_unlock_proof(from, session, request.unlock_proof.as_deref())?;
    admit_new(service, request, Admission::Peer(place)).await
}

/// Why a member may join.
enum Admission {
    /// It presented a valid token.
    Token(AcceptedToken),
    /// It is taking the place of this announced member, in a cluster that has never been purged.
    Peer(NodeId),
    /// It is an existing member that needs a new ID.
    Rejoin(OldMember),
}

impl Admission {
    fn token(&self) -> Option<&AcceptedToken> {
        match self {
            Self::Token(token) => Some(token),
            Self::Rejoin(old) => old.token.as_ref(),
            Self::Peer(_) => None,
        }
    }

    /// Whether a purge (`ca rotate --stolen`) has happened since this admission was checked. Every
    /// purge increases `stolen`.
    fn is_older_than_purge(&self, stolen: DataKeyId) -> bool {
        match self {
            // A purge revokes the token, which is checked again.
            Self::Token(_) => false,
            Self::Peer(_) => stolen != 0,
            Self::Rejoin(old) => stolen != old.stolen,
        }
    }
}

async fn admit_new(
    service: &Arc<Service>,
    request: JoinRequest,
    admission: Admission,
) -> ServiceResult {
    let requested =
        RequestedMember { name: request.name, addr: request.addr, client_url: request.client_url };
    let admitted =
        admit_member(service, &request.request, requested.clone(), request.kind, admission).await;

    if let Err(Error::Rejected(Rejection::MemberConflict { owner, .. })) = admitted
        && is_earlier_attempt(service, owner, &requested).await?
    {
        // The next attempt will replace the member that the earlier attempt left behind.
        return Err(Error::NotDone(NotDone::ChangeInProgress));
    }
    admitted
}

/// Whether the member `id` was left behind by an interrupted attempt of the node that is now asking
/// to join.
async fn is_earlier_attempt(
    service: &Service,
    id: NodeId,
    requested: &RequestedMember,
) -> Result<bool, Error> {
    let (Some(record), _) = service.member.node_records(id)? else { return Ok(false) };
    if record.name != requested.name || record.addr != requested.addr {
        return Ok(false);
    }

    Ok(!service.member.responds(&record).await)
}

/// Keeps a rejoining member's connections open even after its old ID has been removed.
pub(crate) struct RejoinGuard {
    member: Arc<MemberContext>,
    node: NodeId,
}

impl RejoinGuard {
    fn new(member: &Arc<MemberContext>, node: NodeId) -> Self {
        *member.rejoining.lock().entry(node).or_default() += 1;
        Self { member: member.clone(), node }
    }
}

impl Drop for RejoinGuard {
    fn drop(&mut self) {
        let mut rejoining = self.member.rejoining.lock();
        if let Some(count) = rejoining.get_mut(&self.node) {
            *count -= 1;
        }
        rejoining.retain(|_, count| *count > 0);
    }
}

/// Gives the member on this connection a new ID.
pub(crate) async fn rejoin(
    service: &Arc<Service>,
    stream: &RequestStream,
    request: Bytes,
    requested: RequestedMember,
    rejoining: &mut Option<RejoinGuard>,
) -> ServiceResult {
    let identity = stream.identity.filter(|identity| identity.role.is_member());
    let Some(identity) = identity else {
        return Err(Rejection::NotAllowed { role: "client".into() }.into());
    };

    // Do not begin without a quorum, or after the node has disconnected. The next steps remove the
    // node's old ID, after which it could not ask again.
    tokio::select! {
        () = stream.stopped() => return Err(Error::NotDone(NotDone::Deadline)),
        confirmed = service.member.barrier(service.member.runtime.request_timeout()) => confirmed?,
    }
    let (standing, sealing) = service.member.read(|view| {
        let standing = raft_kv_store::read::standing(view, identity.node)?;
        Ok((standing, raft_kv_store::read::sealing(view)?))
    })?;
    if matches!(standing, NodeStanding::Removed | NodeStanding::Excluded) {
        return Err(purged());
    }

    // The connection must stay open until the node has its new ID.
    *rejoining = Some(RejoinGuard::new(&service.member, identity.node));
    let old = OldMember { id: identity.node, stolen: sealing.stolen, token: None };
    replace_member(service, old, &request, requested).await
}

/// Gives a new ID to a member whose certificate is no longer accepted. Its old key takes the place
/// of the unlock key, which has usually been replaced since the member last had contact.
pub(crate) async fn rejoin_with_token(
    service: &Arc<Service>,
    from: IpAddr,
    proof: ReadmitRequest,
    requested: RequestedMember,
) -> ServiceResult {
    let (token, record) = service.ca.identify_returning(Port::Member, from, &proof).await?;
    if !record.role.is_member() {
        return Err(Rejection::NotAllowed { role: record.role.to_string() }.into());
    }
    let trusted = service.member.read(raft_kv_store::read::trusted)?;
    raft_kv_store::read::check_readmission(&trusted, &record, now_seconds())?;

    // A purge before this read has deleted the token, and a later purge raises the number.
    let stolen = service.member.read(raft_kv_store::read::sealing)?.stolen;
    service.ca.still_valid(&token)?;

    let old = OldMember { id: record.id, stolen, token: Some(token) };
    replace_member(service, old, &proof.request, requested).await
}

/// Removes the member `old`, and adds a learner with the key in the signing `request` in its place.
async fn replace_member(
    service: &Arc<Service>,
    old: OldMember,
    request: &[u8],
    requested: RequestedMember,
) -> ServiceResult {
    // A read replica stays a read replica.
    let kind = service.member.read(raft_kv_store::read::kinds)?.remove(&old.id);

    let mut tries = 0;
    loop {
        let admission = Admission::Rejoin(old.clone());
        let answered = admit_member(service, request, requested.clone(), kind, admission).await;

        // Retry temporary failures here. An earlier attempt that is still in progress on another
        // member may hold the name.
        let is_name_taken =
            matches!(answered, Err(Error::Rejected(Rejection::MemberConflict { .. })));
        let is_temporary =
            is_name_taken || matches!(answered, Err(Error::NotDone(_) | Error::Unknown(_)));
        let members = service.member.runtime.read(raft_kv_store::read::members)?;
        // As long as its old ID exists, the node can retry on its own.
        let can_ask_again = members.iter().any(|member| member.record.id == old.id);
        if !is_temporary || can_ask_again || tries == REJOIN_TRIES {
            return answered;
        }

        tries += 1;
        tokio::time::sleep(REJOIN_PAUSE).await;
    }
}

/// A member that asks for a new ID.
#[derive(Clone)]
struct OldMember {
    id: NodeId,
    /// [`SealingState::stolen`](raft_kv_types::SealingState::stolen) when it asked.
    stolen: DataKeyId,
    /// The token that it has presented instead of a certificate.
    token: Option<AcceptedToken>,
}

fn purged() -> Error {
    let why =
        "this node was removed from the cluster in the meantime; let it join again with a token"
            .into();
    Rejection::CertificateRejected { why }.into()
}

/// The name and the addresses that a new member requests.
#[derive(Clone)]
pub(crate) struct RequestedMember {
    pub(crate) name: String,
    pub(crate) addr: String,
    pub(crate) client_url: String,
}

/// Removes an old member that has the same name and address as a new member. Either the old member
/// lost its data, or it is a learner that never started because its join was interrupted.
///
/// Returns `false` and changes nothing if the old member still responds.
async fn remove_replaced(service: &Service, old: &MemberRecord) -> Result<bool, Error> {
    if service.member.responds(old).await {
        return Ok(false);
    }

    tracing::info!(id = %old.id, name = old.name, "a new member is replacing an unresponsive \
                                                   member");
    let removal = ConfChange::Remove(old.id);
    let timeout = service.member.runtime.request_timeout();
    match service.member.change_membership(removal, timeout).await {
        // The unreachable members may come back, so let the new member try again.
        Err(Error::Rejected(Rejection::MemberRequired { why, .. })) => {
            let why =
                format!("the old member with this name and address can't be replaced now: {why}");
            Err(Error::NotDone(NotDone::Unreachable(why)))
        }
        removed => removed.map(|_| true),
    }
}

/// Adds a member, waiting for other membership changes to finish if necessary. Failing immediately
/// would waste the certificate that has already been issued.
async fn add_in_turn(
    service: &Service,
    change: ConfChange,
) -> Result<(Header, Vec<Member>), Error> {
    let timeout = service.member.runtime.request_timeout();
    let began = Instant::now();
    loop {
        match service.member.change_membership(change.clone(), timeout).await {
            Err(Error::NotDone(NotDone::ChangeInProgress)) if began.elapsed() < timeout => {}
            added => return added,
        }
        tokio::time::sleep(REJOIN_PAUSE / 10).await;
    }
}

/// The place that a new member gets in the cluster.
struct Place {
    id: NodeId,
    kind: Option<MemberKind>,
    /// A lost member with the same name and address, which must be removed first.
    replaces: Option<MemberRecord>,
}

impl Place {
    /// Finds the place for a new member. It gets a new ID, unless `member add` has already
    /// announced an ID for its address.
    fn find(
        service: &Service,
        members: &[Member],
        requested: &RequestedMember,
        kind: Option<MemberKind>,
        admission: &Admission,
    ) -> Result<Self, Error> {
        let is_own = |record: &&MemberRecord| {
            let is_announced = record.is_announced() && kind.is_none();
            record.addr == requested.addr && (record.name == requested.name || is_announced)
        };
        let previous = members.iter().map(|member| &member.record).find(is_own);
        if let Admission::Peer(id) = admission
            && previous.is_none_or(|record| record.id != *id)
        {
            // The announced member was removed after the peer was checked.
            return Err(Error::NotDone(NotDone::ChangeInProgress));
        }

        // A replacement has the same kind as the lost member, unless it requests another kind.
        let kinds = service.member.read(raft_kv_store::read::kinds)?;
        let previous_kind = previous.and_then(|record| kinds.get(&record.id).copied());
        let kind = kind.or(previous_kind);
        Ok(match previous {
            Some(record) if record.is_announced() => Self { id: record.id, kind, replaces: None },
            _ => Self { id: NodeId(random()), kind, replaces: previous.cloned() },
        })
    }
}

/// Adds a member: frees its name and address, issues its certificate, and changes the membership.
async fn admit_member(
    service: &Arc<Service>,
    request: &[u8],
    requested: RequestedMember,
    kind: Option<MemberKind>,
    admission: Admission,
) -> ServiceResult {
    let member = &service.member;
    let timeout = member.runtime.request_timeout();

    // Reject an invalid request before anything is changed for it.
    check_name(&requested.name)?;
    check_addr(&requested.addr)?;
    check_client_url(&requested.client_url)?;
    raft_kv_pki::request_public_key(request)?;

    let members = member.read(raft_kv_store::read::members)?;
    let Place { id, kind, replaces } =
        Place::find(service, &members, &requested, kind, &admission)?;
    let RequestedMember { name, addr, client_url } = requested;
    let hosts = hosts_of(&addr, &client_url);
    let record = MemberRecord { id, name: name.clone(), addr, client_url };
    let change = ConfChange::add(record.clone(), kind);

    // A replacement takes over the removed member's name and address. If they are in use again
    // afterwards, another peer's request has announced this place, and a new attempt will find it.
    let is_replacement = replaces.is_some();
    let retry_if_announced = |error| match error {
        Error::Rejected(Rejection::MemberConflict { .. }) if is_replacement => {
            Error::NotDone(NotDone::ChangeInProgress)
        }
        error => error,
    };

    if let Admission::Rejoin(old) = &admission
        && members.iter().any(|known| known.record.id == old.id)
    {
        // Check for conflicts first, because the node cannot ask again once its old ID is gone.
        let in_old_place = MemberRecord { id: old.id, ..record };
        member.read(|view| raft_kv_store::read::admit_update(view, &in_old_place))??;
        member.change_membership(ConfChange::Remove(old.id), timeout).await?;
    } else if let Some(lost) = replaces {
        member.read(|view| raft_kv_store::read::admit_replacement(view, &change, lost.id))??;
        if !remove_replaced(service, &lost).await? {
            // The old member responded, so this conflict is permanent.
            member.read(|view| raft_kv_store::read::admit_change(view, &change))??;
        }
    }

    // Wait until this member has applied the removal, so that the name and address are free.
    member.barrier(timeout).await?;
    let admitted = member.read(|view| raft_kv_store::read::admit_change(view, &change))?;
    admitted.map_err(|why| retry_if_announced(why.into()))?;

    // Record the certificate before adding the member, because other members may connect to the new
    // member immediately, and must trust it.
    let token = admission.token();
    let token_id = token.map_or(String::new(), |token| token.id.clone());
    let wanted =
        CertificateSpec { hosts, token: token_id, ..CertificateSpec::new(id, Role::Manager, name) };
    let IssuedCertificate { chain, roots } = service.ca.issue_request(&wanted, request).await?;
    if let Some(token) = token {
        service.ca.confirm_token(id, token).await?;
    }

    // A purge cannot see a member that is between its old ID and its new ID, so the purge would not
    // have removed this member.
    let stolen = member.read(raft_kv_store::read::sealing)?.stolen;
    let result = if admission.is_older_than_purge(stolen) {
        Err(purged())
    } else {
        add_in_turn(service, change).await.map_err(retry_if_announced)
    };

    if result.is_err() {
        // Forget the certificate, which nobody has received. If the member was added after all,
        // this proposal is rejected.
        let forget = TrustChange::NodeRemove { id, now: now_seconds() };
        let _ = service.ca.propose_trust(forget).await;
    }
    let (_, members) = result?;

    let keys = service.ca.keys_for_new_member()?;
    // After a purge, these may already be the new keys, so check that the member has not been
    // removed.
    if member.read(|view| raft_kv_store::read::removed(view, id))? {
        return Err(purged());
    }

    let joined = Joined { cluster: member.cluster, node: id, chain, roots, members, keys };
    Ok((member.current_header()?, Response::Joined(joined)))
}
