//! Announces and removes members, keeps this member's own and known addresses up to date, and
//! detects its own removal.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_kv_formats::ext::NodeConfigExt;
use raft_kv_formats::info::Info;
use raft_kv_formats::messages::call;
use raft_kv_formats::node_config::{NodeConfig, check_addr};
use raft_kv_net::Endpoint;
use raft_kv_store::Command;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{ConfChange, Header, Member, MemberKind, MemberRecord, NodeId};
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::transport::{MemberTransport, removed_message};
use crate::member::context::{CATCH_UP_PAUSE, MemberContext};
use crate::member::disk::data_dir::write_config_in;
use crate::member::health::background_tasks::{NextRound, RoundResult};
use crate::member::health::task_health::TaskError;
use raft_kv_remote::outgoing::send_request;

/// A member that takes longer than this to respond counts as down, and can be removed without
/// force.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member is without a leader before it logs that, and asks whether it was removed. An
/// election takes less, even if a first attempt fails.
pub(crate) const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Detects that this member was removed while it was away. The other members reject its connections
/// and say so.
///
/// After a recovery the surviving member has another ID, so any member at a known address or at
/// `endpoints` is asked as well.
pub(crate) async fn detect_removal(
    member: Arc<MemberContext>,
    transport: Arc<MemberTransport>,
    endpoint: Endpoint,
    endpoints: Vec<String>,
) {
    let mut leadership = member.runtime.leadership();
    loop {
        let led = leadership.wait_for(|leadership| leadership.leader.is_some());
        let led = tokio::time::timeout(LEADERLESS_TIMEOUT, led).await.map(|led| led.map(drop));
        match led {
            Ok(Ok(())) => {
                let pause =
                    LEADERLESS_TIMEOUT + Duration::from_millis(rand::rng().random_range(0..500));
                tokio::time::sleep(pause).await;
                continue;
            }
            Ok(Err(_)) => return,
            Err(_) => {}
        }

        let known_peers =
            transport.others.peer_addresses().into_iter().map(|(id, addr)| (Some(id), addr));
        let mut queries = JoinSet::new();
        for (id, addr) in known_peers.chain(endpoints.iter().map(|addr| (None, addr.clone()))) {
            let endpoint = endpoint.clone();
            #[expect(clippy::disallowed_methods, reason = "this function waits for the results")]
            queries.spawn(async move {
                (id.is_some() && reports_removal(&endpoint, &addr, id).await)
                    || reports_removal(&endpoint, &addr, None).await
            });
        }

        while let Some(is_removed) = queries.join_next().await {
            if matches!(is_removed, Ok(true)) {
                return member.runtime.fail(Error::Stopped(removed_message().into()));
            }
        }
    }
}

/// Whether a verified manager at `addr`, which must have the ID `id` if given, reports that this
/// one was removed.
async fn reports_removal(endpoint: &Endpoint, addr: &str, id: Option<NodeId>) -> bool {
    let removed = matches!(
        endpoint.check_admitted_at(addr, id).await,
        Err(Error::Rejected(Rejection::NodeRemoved))
    );
    if removed && id.is_none() {
        tracing::error!(
            %addr,
            "a member reports that this one was removed; a recovery may have started a new epoch \
             without it"
        );
    }
    removed
}

impl MemberContext {
    /// Reserves the new `id` for the member that joins from `addr`.
    pub(crate) async fn announce_member(
        &self,
        id: NodeId,
        addr: String,
        kind: Option<MemberKind>,
        timeout: Duration,
    ) -> Result<(Header, Vec<Member>), Error> {
        check_addr(&addr)?;
        self.change_membership(
            ConfChange::add(MemberRecord { id, addr, ..MemberRecord::default() }, kind),
            timeout,
        )
        .await
    }

    /// Removes a member. Without `force`, a voter that responds is not removed, because the
    /// operator most likely meant another member.
    pub(crate) async fn remove_member(
        &self,
        id: NodeId,
        force: bool,
        timeout: Duration,
    ) -> Result<(Header, Vec<Member>), Error> {
        let change = ConfChange::Remove(id);
        if !force {
            self.barrier(timeout).await?;
            self.read(|view| raft_kv_store::read::admit_change(view, &change))??;
            let members = self.read(raft_kv_store::read::members)?;
            let voter = members.iter().find(|member| member.record.id == id && member.role.votes());
            if let Some(voter) = voter
                && self.responds(&voter.record).await
            {
                let why = format!("responds and votes; to remove it anyway, use {}", Advice::Force);
                return Err(Rejection::InvalidMemberChange { id, why }.into());
            }
        }
        self.change_membership(change, timeout).await
    }

    /// Whether a member responds to a request.
    pub(crate) async fn responds(&self, record: &MemberRecord) -> bool {
        record.id == self.me || self.info_of(record).await.is_some()
    }

    /// The status of another member, if it responds.
    pub(crate) async fn info_of(&self, record: &MemberRecord) -> Option<Info> {
        let others = self.others.upgrade()?;
        // It may be connected at another address than the recorded one.
        let connecting = others.dialer(&record.addr, record.id);
        send_request(connecting, call::Info, RESPONSE_TIMEOUT).await.ok().map(|info| *info)
    }

    /// Records this member's addresses in the cluster if it was started with new ones.
    async fn announce_addresses(&self) -> Result<(), Error> {
        let recorded = self.recorded(self.me)?.ok_or(Error::NotDone(NotDone::NoState))?;
        // Without a new address, the member keeps the one that `member update` has set.
        let announced = self.started_with.is_announced.load(Ordering::Acquire);
        let addr = if announced { recorded.addr.clone() } else { self.started_with.addr.clone() };
        let record = MemberRecord {
            addr,
            client_url: self.started_with.client_url.clone(),
            ..recorded.clone()
        };

        if record != recorded {
            // The address may still be recorded for another member. That is no conflict, because
            // members that have exchanged their addresses announce them one after the other.
            tracing::info!(
                addr = record.addr,
                client_url = record.client_url,
                "announcing new addresses"
            );
            self.propose(Command::MemberUpdate(record), self.runtime.request_timeout()).await?;
        }

        self.started_with.is_announced.store(true, Ordering::Release);
        Ok(())
    }
}

/// The background task that announces this member's new addresses, and then keeps the addresses in
/// the file `node` up to date. A member with a damaged state finds the others there. Its own
/// address is stored as well, because `member update` can change it.
pub(crate) struct AddressUpdater {
    member: Arc<MemberContext>,
    dir: PathBuf,
    /// The content of the file.
    node: NodeConfig,
    members: watch::Receiver<Vec<(NodeId, String)>>,
    is_announced: bool,
}

impl AddressUpdater {
    pub(crate) fn new(
        member: Arc<MemberContext>,
        dir: PathBuf,
        node: NodeConfig,
        members: watch::Receiver<Vec<(NodeId, String)>>,
    ) -> Self {
        Self { member, dir, node, members, is_announced: false }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        if !self.is_announced {
            // An older state may contain addresses that were replaced since, also in the file.
            if !self.member.catches_up().await {
                return Ok(NextRound::after(CATCH_UP_PAUSE));
            }
            self.member.announce_addresses().await?;
            self.is_announced = true;
        }

        self.store().await?;
        Ok(NextRound::on_change(self.members.clone(), Duration::MAX))
    }

    async fn store(&mut self) -> Result<(), TaskError> {
        let members = self.members.borrow_and_update().clone();
        if members.is_empty() || members == self.node.members {
            return Ok(());
        }

        let dir = self.dir.clone();
        let mut node = self.node.clone();
        node.set_members(members);
        let write =
            tokio::task::spawn_blocking(move || write_config_in(&dir, &node).map(|()| node));
        let written = write.await.expect("writing a file does not panic");
        self.node = written.map_err(|error| {
            TaskError::Other(format!("the members' addresses can't be stored: {error}"))
        })?;
        Ok(())
    }
}
