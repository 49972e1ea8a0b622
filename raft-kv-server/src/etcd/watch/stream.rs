//! One watch stream. A single task reads the requests, fetches the events of the watchers, and
//! passes responses to the connection one at a time. All responses come from this task in order:
//! the creation of a watcher precedes its events, and progress follows all events that it covers.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use raft_kv::kv::RevisionEvents;
use raft_kv::serving::WatchSet;
use raft_kv::{Error, Header, KeyRange, LocalMember, NotDone, Revision, WatchBatch};
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::{Stream as Requests, StreamExt};
use tonic::{Code, Status};

use super::fragment;
use super::large_revision::{LargeRevision, NotSent};
use super::messages::{self, NO_WATCHER};
use super::queue::{ResponseSink, StreamEnd};
use super::stream_budget::StreamBudget;
use crate::api::departure::Departure;
use crate::api::response_budget::{BudgetPermit, ResponseBudget};
use crate::api::status;

/// A watch stream does not keep history in memory if its client has not read from it for this long.
const WATCH_STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// The conditions, other than requests and events, that a stream waits for.
pub(super) struct EndConditions {
    pub(super) departure: Departure,
    /// Signals each change to users, roles or permissions.
    pub(super) auth_changes: Option<watch::Receiver<u64>>,
}

/// Returns a client that acts for the caller, based on the current users and roles.
pub(super) type CurrentCaller = Box<dyn Fn() -> Result<LocalMember, Status> + Send + Sync>;

/// The state of a stream.
pub(super) struct StreamTask {
    set: WatchSet,
    out: ResponseSink,
    budget: StreamBudget,
    current_caller: CurrentCaller,
    watchers: BTreeMap<i64, Watcher>,
    /// The watchers that requested progress notifications, and whether each has been idle since its
    /// last notification.
    idle_watchers: BTreeMap<i64, bool>,
    /// The first ID to try for a new watcher.
    next_id: i64,
    /// Whether a progress request is waiting for pending events to be sent.
    progress_requested: bool,
}

struct Watcher {
    range: KeyRange,
    fragment: bool,
}

impl StreamTask {
    pub(super) fn new(
        set: WatchSet,
        out: ResponseSink,
        budget: ResponseBudget,
        current_caller: CurrentCaller,
    ) -> Self {
        let watchers = BTreeMap::new();
        let idle_watchers = BTreeMap::new();
        Self {
            set,
            out,
            budget: StreamBudget::new(budget),
            current_caller,
            watchers,
            idle_watchers,
            next_id: 0,
            progress_requested: false,
        }
    }

    /// Serves the stream until the client disconnects or an error ends it.
    pub(super) async fn run<S>(
        mut self,
        requests: Pin<Box<S>>,
        ends: EndConditions,
        interval: Duration,
    ) where
        S: Requests<Item = Result<WatchRequest, Status>> + Send,
    {
        if let Err(StreamEnd::Failed(status)) = self.serve(requests, ends, interval).await {
            self.out.fail(status).await;
        }
    }

    async fn serve<S>(
        &mut self,
        mut requests: Pin<Box<S>>,
        ends: EndConditions,
        interval: Duration,
    ) -> Result<(), StreamEnd>
    where
        S: Requests<Item = Result<WatchRequest, Status>> + Send,
    {
        let EndConditions { mut departure, mut auth_changes } = ends;

        // Spread the notifications, so that the streams of a restarted member do not send them all
        // at once.
        let interval = interval + interval.mul_f64(rand::rng().random_range(0.0..0.1));
        let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut has_more_requests = true;
        loop {
            tokio::select! {
                request = requests.next(), if has_more_requests => match request {
                    Some(request) => self.request(request?).await?,
                    // The watchers keep running, because a client may send all its requests at
                    // once.
                    None => has_more_requests = false,
                },
                next = next_response(&mut self.set, &self.out, &mut self.budget, self.progress_requested) => match next? {
                    NextResponse::Batch(id, batch, held) => self.batch(id, batch, held).await?,
                    NextResponse::Progress(revision) => self.progress(revision).await?,
                },
                _ = ticks.tick() => self.notify().await?,
                () = changed(&mut auth_changes) => self.recheck().await?,
                status = &mut departure => return Err(status.into()),
                () = self.out.closed() => return Ok(()),
            }
        }
    }

    /// Sends a response that is too small to need budget.
    async fn send(&self, response: WatchResponse) -> Result<(), StreamEnd> {
        self.out.send(response, BudgetPermit::default()).await
    }

    fn header_at(&self, revision: Revision) -> Header {
        Header { revision, ..self.set.header() }
    }

    async fn request(&mut self, request: WatchRequest) -> Result<(), StreamEnd> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let start_revision = create.start_revision;
                let response = self.create(create).await?;
                let (id, is_rejected) = (response.watch_id, response.canceled);
                self.send(response).await?;

                if !is_rejected
                    && start_revision > 0
                    && let Some(oldest) = self.oldest_after_relist(id, start_revision)?
                {
                    self.end_as_compacted(id, oldest).await?;
                }
                Ok(())
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(cancel.watch_id, String::new()).await
            }
            Some(RequestUnion::ProgressRequest(_)) => match self.set.progress() {
                Some(revision) => self.progress(revision).await,
                None => {
                    self.progress_requested = self.set.nearly_synced();
                    Ok(())
                }
            },
            // Ignore unknown requests, which come from newer clients.
            None => Ok(()),
        }
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Result<WatchResponse, StreamEnd> {
        if create.start_revision < 0 {
            return Ok(messages::rejected(self.set.header(), messages::NEGATIVE.into()));
        }

        // Check the token again for each new watcher, because the users may have changed.
        if let Some(why) = self.renew_caller().await? {
            return Ok(messages::rejected(self.set.header(), why));
        }

        let request = messages::request(&create);
        let range = request.range.clone();
        if let Err(error) = self.set.may_watch(&range) {
            return Ok(messages::rejected(self.set.header(), rejection(error)?));
        }

        let id = match create.watch_id {
            0 => self.free_id(),
            id => id,
        };
        if self.set.contains(id) {
            let is_empty_range = range.upper().is_some_and(|end| end <= range.key);
            let why = if is_empty_range { messages::EMPTY } else { messages::DUPLICATE };
            return Ok(messages::rejected(self.set.header(), why.into()));
        }

        match self.set.add(id, request) {
            Ok(header) => {
                if create.watch_id == 0 {
                    self.next_id = id.wrapping_add(1);
                }
                if create.progress_notify {
                    self.idle_watchers.insert(id, true);
                }
                self.watchers.insert(id, Watcher { range, fragment: create.fragment });
                Ok(WatchResponse { created: true, ..messages::watch_response(header, id) })
            }
            Err(error) => Ok(messages::rejected(self.set.header(), rejection(error)?)),
        }
    }

    fn free_id(&self) -> i64 {
        let mut id = self.next_id;
        while self.set.contains(id) {
            id = id.wrapping_add(1);
        }
        id
    }

    /// Cancels a watcher. An unknown ID is ignored.
    async fn cancel(&mut self, id: i64, cancel_reason: String) -> Result<(), StreamEnd> {
        if !self.set.remove(id) {
            return Ok(());
        }
        self.forget(id);
        let response = messages::watch_response(self.set.header(), id);
        self.send(WatchResponse { canceled: true, cancel_reason, ..response }).await
    }

    fn forget(&mut self, id: i64) -> Option<Watcher> {
        self.idle_watchers.remove(&id);
        self.budget.forget(id);
        self.watchers.remove(&id)
    }

    async fn batch(
        &mut self,
        id: i64,
        batch: WatchBatch,
        held: BudgetPermit,
    ) -> Result<(), StreamEnd> {
        if let Some(idle) = self.idle_watchers.get_mut(&id) {
            *idle = false;
        }

        let first_revision = match &batch {
            WatchBatch::Changes(changes) => changes.first().map(|change| change.revision),
            WatchBatch::Part(part) => Some(part.revision),
            WatchBatch::Compacted(_) | WatchBatch::Progress(_) => None,
        };
        if let Some(revision) = first_revision
            && let Some(oldest) = self.oldest_after_relist(id, revision)?
        {
            return self.end_as_compacted(id, oldest).await;
        }

        match batch {
            WatchBatch::Changes(changes) => self.send_changes(id, changes, held).await,
            WatchBatch::Part(RevisionEvents { revision, events }) => {
                drop(events);
                self.send_large_revision(id, revision).await
            }
            WatchBatch::Compacted(revision) => self.end_as_compacted(id, revision).await,
            WatchBatch::Progress(revision) => {
                self.send(messages::watch_response(self.header_at(revision), id)).await
            }
        }
    }

    /// Checks whether the watcher `id` must not receive `revision`, because Kubernetes has to list
    /// its objects again after a rollback. If so, returns the oldest revision that it may watch.
    fn oldest_after_relist(&self, id: i64, revision: Revision) -> Result<Option<Revision>, Error> {
        let relist = self.set.relist_revision(&self.watchers[&id].range)?;
        Ok(relist.filter(|relist| revision <= *relist).map(|relist| relist + 1))
    }

    async fn send_changes(
        &self,
        id: i64,
        changes: Vec<RevisionEvents>,
        held: BudgetPermit,
    ) -> Result<(), StreamEnd> {
        let head = messages::watch_response(self.set.header(), id);
        let response = WatchResponse { events: messages::events(changes), ..head };
        if !self.watchers[&id].fragment {
            return self.out.send(response, held).await;
        }

        for part in fragment::parts(response, fragment::WHOLE_BELOW) {
            self.out.send(part, held.clone()).await?;
        }
        Ok(())
    }

    async fn send_large_revision(&mut self, id: i64, revision: Revision) -> Result<(), StreamEnd> {
        // The other watchers may have to wait for a long time, and should hold no events meanwhile.
        self.set.let_go();
        let budget = self.budget.for_whole_stream();

        let large = LargeRevision { set: &self.set, out: &self.out, budget, id, revision };
        // These futures are boxed because they are large, and thousands of idle streams would
        // otherwise reserve room for them.
        let sent = if self.watchers[&id].fragment {
            Box::pin(large.send_fragments()).await
        } else {
            Box::pin(large.send_message()).await
        };

        match sent {
            Ok(()) => {
                self.set.skip_parts(id);
                Ok(())
            }
            Err(NotSent::Compacted(revision)) => self.end_as_compacted(id, revision).await,
            Err(NotSent::Stream(end)) => Err(end),
        }
    }

    async fn end_as_compacted(
        &mut self,
        id: i64,
        compact_revision: Revision,
    ) -> Result<(), StreamEnd> {
        self.set.remove(id);
        self.forget(id);
        let response = messages::watch_response(self.set.header(), id);
        self.send(WatchResponse { canceled: true, compact_revision, ..response }).await
    }

    /// Responds to a progress request for all watchers.
    async fn progress(&mut self, revision: Revision) -> Result<(), StreamEnd> {
        self.progress_requested = false;
        self.send(messages::watch_response(self.header_at(revision), NO_WATCHER)).await
    }

    /// Sends a progress notification to each watcher that was idle for an interval.
    async fn notify(&mut self) -> Result<(), StreamEnd> {
        let ids: Vec<(i64, bool)> =
            self.idle_watchers.iter().map(|(id, idle)| (*id, *idle)).collect();
        for (id, idle) in ids {
            self.idle_watchers.insert(id, true);
            let revision = if idle { self.set.progress_of(id) } else { None };
            if let Some(revision) = revision {
                self.send(messages::watch_response(self.header_at(revision), id)).await?;
            }
        }
        Ok(())
    }

    /// Updates the caller's permissions from the current users and roles, and returns the reason if
    /// the token is no longer valid. Any other error says nothing about the token, so it closes the
    /// stream, and the client reopens it with all its watchers.
    async fn renew_caller(&mut self) -> Result<Option<String>, StreamEnd> {
        let client = match (self.current_caller)() {
            Ok(client) => client.resolve_caller().await.map_err(status::status),
            Err(status) => Err(status),
        };
        match client {
            Ok(client) => {
                self.set.act_as(&client);
                Ok(None)
            }
            Err(status) if status.code() == Code::Unauthenticated => {
                Ok(Some(messages::reason_of(&status)))
            }
            Err(status) => Err(status.into()),
        }
    }

    /// Cancels the watchers that are no longer permitted after a change of users, roles or
    /// permissions.
    async fn recheck(&mut self) -> Result<(), StreamEnd> {
        // A change of users can also give the caller an identity, or take it away.
        let bad_token = self.renew_caller().await?;

        let mut rejected = Vec::new();
        for (id, watcher) in &self.watchers {
            match &bad_token {
                Some(why) => rejected.push((*id, why.clone())),
                None => {
                    if let Err(error) = self.set.may_watch(&watcher.range) {
                        rejected.push((*id, rejection(error)?));
                    }
                }
            }
        }

        for (id, reason) in rejected {
            self.cancel(id, reason).await?;
        }
        Ok(())
    }
}

/// Returns the reason to give for rejecting a watcher. An error that does not concern the watcher
/// closes the stream instead.
fn rejection(error: Error) -> Result<String, StreamEnd> {
    match error {
        rejected @ (Error::Rejected(_) | Error::NotDone(NotDone::LimitReached { .. })) => {
            Ok(messages::reason(rejected))
        }
        other => Err(other.into()),
    }
}

/// The next response to send.
enum NextResponse {
    Batch(i64, WatchBatch, BudgetPermit),
    /// All watchers have received all events up to this revision.
    Progress(Revision),
}

/// Waits until the client has consumed the previous response, a watcher has events, and the budget
/// has room for them, in this order.
///
/// Nothing is held during the wait: events that arrive in the meantime stay in the ring buffer or
/// on disk. This function is cancel safe.
async fn next_response(
    set: &mut WatchSet,
    out: &ResponseSink,
    budget: &mut StreamBudget,
    progress_requested: bool,
) -> Result<NextResponse, StreamEnd> {
    match tokio::time::timeout(WATCH_STALL_TIMEOUT, out.wait_for_demand()).await {
        Ok(result) => result?,
        Err(_) => {
            set.let_go();
            out.wait_for_demand().await?;
        }
    }

    loop {
        if progress_requested
            && !set.is_ready()
            && let Some(revision) = set.progress()
        {
            return Ok(NextResponse::Progress(revision));
        }

        tokio::select! {
            biased;
            id = budget.next_ready() => set.resume(id),
            ready = set.ready() => ready?,
        }

        if let Some((id, batch)) = set.try_next()? {
            match budget.take_or_wait(id, messages::bytes(&batch)) {
                Some(held) => return Ok(NextResponse::Batch(id, batch, held)),
                None => set.put_back(),
            }
        }

        // A long search may have found nothing, so give other tasks a chance to run.
        tokio::task::yield_now().await;
    }
}

/// Completes at the next change. Never completes if there will be none.
async fn changed(changes: &mut Option<watch::Receiver<u64>>) {
    if let Some(receiver) = changes {
        if receiver.changed().await.is_ok() {
            return;
        }
        *changes = None;
    }
    std::future::pending().await
}
