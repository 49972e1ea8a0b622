//! The components that request handlers work with. Each component has its own state, and none of
//! them refers back to the service.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_formats::info::ScrubStatus;
use raft_kv_net::MemoryPool;
use raft_kv_store::count_cache::CountCache;
use raft_kv_types::error::{Error, Rejection};

use crate::backup::state_copy::StateCopies;
use crate::ca::issue::Ca;
use crate::member::config::Peers;
use crate::member::context::MemberContext;
use crate::member::memory::Memory;
use crate::member::requests_in_progress::RequestsInProgress;
use crate::requests::access::audit::AuditLog;
use crate::requests::access::auth::AccessControl;
use crate::requests::access::blocked_writes::BlockedWrites;
use crate::requests::access::costly_writes::CostlyWrites;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::access::request_queue::RequestQueue;
use crate::requests::access::response_memory::ResponseMemory;
use crate::requests::direct_gets::DirectGets;

/// Handles the requests to this member, from this process and over QUIC.
pub(crate) struct Service {
    pub(crate) member: Arc<MemberContext>,
    pub(crate) ca: Arc<Ca>,
    pub(crate) memory: Memory,
    /// The memory that the clients of both ports share.
    pub(crate) pool: Arc<MemoryPool>,
    /// Set if members can join without a token.
    pub(crate) peers: Option<Peers>,
    /// The addresses of the other members that this member was started with.
    pub(crate) listed_members: Vec<String>,
    /// See [`Tuning::kubernetes_prefix`](crate::Tuning::kubernetes_prefix).
    pub(crate) kubernetes_prefix: Option<Bytes>,
    /// Limits the total size of the requests in progress.
    pub(crate) requests: RequestQueue,
    /// A separate queue for lease renewals, which must get through even while other requests wait.
    pub(crate) renewals: RequestQueue,
    /// The writes that wait for a rollback or a large delete.
    pub(crate) blocked_writes: BlockedWrites,
    pub(crate) responses: Arc<ResponseMemory>,
    pub(crate) access: AccessControl,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) costly_writes: CostlyWrites,
    /// The key counts of recent range requests.
    pub(crate) range_counts: Mutex<CountCache>,
    pub(crate) direct_gets: DirectGets,
    /// The requests that release the locks and sessions which this process has dropped.
    pub(crate) releases: RequestsInProgress,
    /// Whether the `Node` has been dropped. Open watches can keep the service alive beyond that.
    pub(crate) is_gone: AtomicBool,
    /// Copies of the whole state that are being sent.
    pub(crate) state_copies: StateCopies,
    /// Progress of the scrub.
    pub(crate) scrub_status: Arc<Mutex<ScrubStatus>>,
}

impl Service {
    /// Returns the certificate authority acting on behalf of `origin`. Its changes are rejected if
    /// the sender has lost access by the time they are applied.
    pub(crate) fn ca_for(&self, origin: &RequestOrigin) -> Ca {
        Ca { origin: origin.for_log(self.member.me), ..Ca::clone(&self.ca) }
    }
}

/// The error for a request that only the handler of a connection can serve.
pub(super) fn needs_connection() -> Error {
    let why = "it can't be sent directly; use the corresponding method of the client or node";
    Rejection::invalid("request", why).into()
}
