//! Clients and watchers. They send random requests to random members and record the responses.
//!
//! A request is retried only if it has an `IdempotencyKey`, which lets the cluster recognize the
//! retry. All attempts of such a request share one record.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_engine::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_store::{Command, CommandResponse, StateView, read};
use raft_kv_types::error::Error;
use raft_kv_types::{
    IdempotencyKey, KeyRange, KeyValue, LeaseId, PointChange, Revision, WatchBatch, WatchRequest,
};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::checks::CheckResult;
use crate::checks::changes::ChangeHistory;
use crate::checks::history::{Operation, OperationInput, OperationOutcome};
use crate::checks::leases::LeaseCheck;
use crate::checks::watches::WatchCheck;
use crate::cluster::{Cluster, WatchKey};
use crate::point_clients::{PointClients, PointParams};
use crate::quota_clients::QuotaClients;
use crate::rbac_clients::{RbacClients, caller};
use crate::scheduler::{pick, pick_weighted, span, stream};

/// Interval at which the leader checks whether schedules or expiries of rollback points are due.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of retries of a request.
const RETRIES: u32 = 4;

/// The kinds of requests that clients send, and their frequencies.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct WorkloadParams {
    /// Number of clients.
    pub clients: usize,
    /// Number of watchers.
    pub watchers: usize,
    /// The longest pause between two requests of a client.
    pub think: Duration,
    /// Maximum number of bytes with which a value is padded.
    pub padding: usize,
    /// The relative frequency of each entry in `RequestKind::ALL`.
    pub weights: [u32; 10],
    /// Fraction of the changes that have an `IdempotencyKey`.
    pub named: f64,
    /// Fraction of the reads that may be stale.
    pub serializable: f64,
}

/// The kind of a client's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestKind {
    Put,
    Read,
    Delete,
    Txn,
    GrantLease,
    RenewLease,
    RevokeLease,
    Compact,
}

impl RequestKind {
    /// The kinds in the order of [`WorkloadParams::weights`]. Reads have three weights, so that a
    /// run rarely disables them all.
    const ALL: [Self; 10] = [
        Self::Put,
        Self::Read,
        Self::Read,
        Self::Read,
        Self::Delete,
        Self::Txn,
        Self::GrantLease,
        Self::RenewLease,
        Self::RevokeLease,
        Self::Compact,
    ];
}

/// The purpose of a workload timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WorkloadTimer {
    Client(usize),
    Watcher(usize),
    /// If the member is the leader, it checks whether any scheduled work on rollback points is due.
    PointMaintenance(HostId),
    /// The administrator changes permissions.
    Administrator,
}

pub(crate) struct RequestClient {
    /// The position of its current request in the history.
    busy: Option<usize>,
    once: u64,
    pub(crate) leases: Vec<LeaseId>,
    pub(crate) made: i64,
}

struct PendingRequest {
    client: usize,
    position: usize,
    once: Option<IdempotencyKey>,
    retries: u32,
    /// The user that sends the request, if any.
    name: Option<String>,
}

struct WatchClient {
    key: Option<WatchKey>,
    request: WatchRequest,
    check: WatchCheck,
}

/// All clients and watchers.
pub(crate) struct Workload {
    pub(crate) random: ChaCha8Rng,
    pub(crate) params: WorkloadParams,
    pub(crate) clients: Vec<RequestClient>,
    watchers: Vec<WatchClient>,
    pending: BTreeMap<Ticket, PendingRequest>,
    pub(crate) known: BTreeMap<Bytes, KeyValue>,
    pub(crate) newest: Revision,
    pub(crate) values: u64,
    pub(crate) history: Vec<Operation>,
    pub(crate) leases: LeaseCheck,
    pub(crate) revoked: Vec<LeaseId>,
    /// The highest revision up to which the history may have been compacted, either at a client's
    /// request or because a disk was too small for it.
    pub(crate) compacted: Revision,
    pub(crate) handed: u64,
    pub(crate) resumed: u64,
    pub(crate) point_clients: PointClients,
    quota_clients: QuotaClients,
    rbac_clients: RbacClients,
    hosts: usize,
    quiet: bool,
}

impl Workload {
    pub(crate) fn new(
        seed: u64,
        params: WorkloadParams,
        points: PointParams,
        hosts: usize,
        fastest: f64,
    ) -> Self {
        let mut random = stream(seed, "workload");
        let client = |_| RequestClient { busy: None, once: 0, leases: Vec::new(), made: 0 };
        let clients = (0..params.clients).map(client).collect();
        let watchers = (0..params.watchers).map(|_| watcher(&mut random)).collect();
        Self {
            random,
            params,
            clients,
            watchers,
            pending: BTreeMap::new(),
            known: BTreeMap::new(),
            newest: 1,
            values: 0,
            history: Vec::new(),
            leases: LeaseCheck::new(fastest),
            revoked: Vec::new(),
            compacted: -1,
            handed: 0,
            resumed: 0,
            point_clients: PointClients::new(seed, points),
            quota_clients: QuotaClients::new(seed),
            rbac_clients: RbacClients::new(seed),
            hosts,
            quiet: false,
        }
    }

    /// The timers that start with the run.
    pub(crate) fn workload_timers(&self) -> Vec<WorkloadTimer> {
        let clients = (0..self.clients.len()).map(WorkloadTimer::Client);
        let point_maintainers = if self.point_clients.is_busy() { self.hosts } else { 0 };
        let watchers = (0..self.watchers.len()).map(WorkloadTimer::Watcher);
        let administrator = self.rbac_clients.is_enabled().then_some(WorkloadTimer::Administrator);
        let all = clients
            .chain(watchers)
            .chain((0..point_maintainers).map(WorkloadTimer::PointMaintenance));
        all.chain(administrator).collect()
    }

    /// Clients send no new requests from now on.
    pub(crate) fn stop_requests(&mut self) {
        self.quiet = true;
    }

    /// Number of requests without a response.
    pub(crate) fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Handles an expired timer, and returns the delay until it expires again.
    pub(crate) fn timer_expired(
        &mut self,
        cluster: &mut Cluster,
        timer: WorkloadTimer,
        changes: &ChangeHistory,
    ) -> Result<Option<Duration>, crate::checks::Violation> {
        match timer {
            WorkloadTimer::Client(_)
            | WorkloadTimer::PointMaintenance(_)
            | WorkloadTimer::Administrator
                if self.quiet =>
            {
                Ok(None)
            }
            WorkloadTimer::Client(client) => {
                if self.clients[client].busy.is_none() {
                    self.request(cluster, client)?;
                }
                Ok(Some(span(&mut self.random, Duration::from_millis(1), self.params.think)))
            }
            WorkloadTimer::PointMaintenance(host) => {
                self.keep_schedules(cluster, host);
                Ok(Some(MAINTENANCE_INTERVAL))
            }
            WorkloadTimer::Administrator => {
                let host = self.host(cluster);
                Ok(Some(self.rbac_clients.administer(cluster, host)))
            }
            WorkloadTimer::Watcher(position) => {
                self.check_watcher(cluster, position, changes)?;
                Ok(Some(Duration::from_millis(self.random.random_range(100..700))))
            }
        }
    }

    fn host(&mut self, cluster: &Cluster) -> HostId {
        self.random.random_range(0..cluster.hosts().len())
    }

    // ---- requests ----

    fn request(&mut self, cluster: &mut Cluster, client: usize) -> CheckResult {
        let host = self.host(cluster);
        if !cluster.hosts()[host].runs() {
            return Ok(());
        }
        let Some(input) = self.draw(cluster, client, host) else { return Ok(()) };

        let position = self.begin(cluster, input.clone());
        let mut pending = PendingRequest { client, position, once: None, retries: 0, name: None };
        let request = match input {
            OperationInput::Range(request) if request.serializable => {
                return self.read(cluster, host, position);
            }
            OperationInput::Range(_) | OperationInput::Points | OperationInput::Diff(_) => {
                NodeRequest::Barrier
            }
            OperationInput::KeepAlive(id) => NodeRequest::Lease { id, renew: true },
            OperationInput::Command(command) => {
                (pending.once, pending.name) = self.draw_origin(client);
                command.into()
            }
        };
        self.send(cluster, host, request, pending);
        Ok(())
    }

    /// The next request of a client.
    fn draw(&mut self, cluster: &Cluster, client: usize, host: HostId) -> Option<OperationInput> {
        if let Some(command) = self.quota_clients.quota(cluster, host) {
            return Some(OperationInput::Command(command));
        }
        if self.point_clients.wants() {
            return self.point_clients.draw(self.newest, cluster.millis(host));
        }

        let chosen = pick_weighted(&mut self.random, self.params.weights.into_iter()).unwrap_or(0);
        match RequestKind::ALL[chosen] {
            RequestKind::Read => Some(OperationInput::Range(self.range())),
            RequestKind::RenewLease => self.some_lease(client).map(OperationInput::KeepAlive),
            kind => self.command(cluster, client, kind).map(OperationInput::Command),
        }
    }

    /// Requests the changes that are due, as the leader does in production once a second.
    fn keep_schedules(&mut self, cluster: &mut Cluster, host: HostId) {
        let member = &cluster.hosts()[host];
        let leads =
            member.engine().is_some_and(|engine| engine.leadership().leader == Some(member.id()));
        let now = cluster.millis(host);
        let due = |view: &dyn StateView| read::points_due(view, now);
        if leads && cluster.read(host, due).is_ok_and(|due| due.is_due) {
            let command = Command::Point(PointChange::ExpirePoints { now });
            cluster.ask(host, NodeRequest::from(command), Duration::from_secs(5));
            self.point_clients.counts.add("maintenance requests for rollback points", 1);
        }
    }

    pub(crate) fn begin(&mut self, cluster: &Cluster, input: OperationInput) -> usize {
        self.history.push(Operation::new(input, cluster.now()));
        self.history.len() - 1
    }

    fn send(
        &mut self,
        cluster: &mut Cluster,
        host: HostId,
        mut request: NodeRequest,
        pending: PendingRequest,
    ) {
        let timeout = Duration::from_millis(self.random.random_range(1500..7000));
        let client = pending.client;
        let position = pending.position;

        if let NodeRequest::Command { origin, .. } = &mut request {
            origin.idempotency_key = pending.once;
            origin.caller =
                pending.name.as_ref().map(|name| caller(cluster, host, name)).unwrap_or_default();
        }

        match cluster.ask(host, request, timeout) {
            Some(ticket) => {
                self.clients[client].busy = Some(position);
                self.pending.insert(ticket, pending);
            }
            None if pending.retries == 0 => {
                self.finish(cluster, client, position, OperationOutcome::NotDone)
            }
            None => self.finish(cluster, client, position, OperationOutcome::Unknown),
        }
    }

    /// The `IdempotencyKey` and the user of a change, if it has them.
    fn draw_origin(&mut self, client: usize) -> (Option<IdempotencyKey>, Option<String>) {
        let named = self.random.random_bool(self.params.named);
        let name = self.rbac_clients.pick();
        let once = named.then(|| {
            self.clients[client].once += 1;
            // A result that is stored for one user is never returned to another, so each user has
            // separate IDs.
            let user = name.as_ref().map_or(0, |name| u64::from(crc32c::crc32c(name.as_bytes())));
            IdempotencyKey {
                client: user << 32 | (client as u64 + 1),
                seq: self.clients[client].once,
            }
        });
        (once, name)
    }

    // ---- responses ----

    /// Records the response to a request.
    pub(crate) fn answered(
        &mut self,
        cluster: &mut Cluster,
        host: HostId,
        ticket: Ticket,
        result: Result<NodeResponse, Error>,
    ) -> CheckResult {
        let Some(pending) = self.pending.remove(&ticket) else { return Ok(()) };
        let client = pending.client;
        let position = pending.position;
        let now = cluster.now();

        let outcome = match result {
            Ok(NodeResponse::MayRead) => {
                self.clients[client].busy = None;
                return self.read(cluster, host, position);
            }
            Ok(NodeResponse::Applied { revision, answer: response, .. }) => {
                if let CommandResponse::Lease { id, .. } = &response {
                    self.leases.acknowledged(*id, self.history[position].invoked, now)?;
                }
                if let (
                    OperationInput::Command(Command::Point(change)),
                    CommandResponse::Point(reply),
                ) = (&self.history[position].input, &response)
                {
                    self.point_clients.record_response(change, reply);
                }
                OperationOutcome::Done(revision, response)
            }
            Ok(NodeResponse::Lease(status)) => {
                self.leases.acknowledged(status.id, self.history[position].invoked, now)?;
                OperationOutcome::Renewed
            }
            Ok(NodeResponse::Done) => OperationOutcome::Unknown,
            Err(Error::Rejected(rejection)) if pending.retries == 0 => {
                OperationOutcome::Rejected(rejection)
            }
            Err(Error::NotDone(_)) if pending.retries == 0 => OperationOutcome::NotDone,
            // An earlier attempt may have been executed.
            Err(Error::Rejected(_)) => OperationOutcome::Unknown,
            Err(_) if pending.once.is_some() && pending.retries < RETRIES && !self.quiet => {
                self.retry(cluster, pending);
                return Ok(());
            }
            Err(_) => OperationOutcome::Unknown,
        };
        self.finish(cluster, client, position, outcome);
        Ok(())
    }

    /// Retries a request that has an `IdempotencyKey` and got no response.
    fn retry(&mut self, cluster: &mut Cluster, pending: PendingRequest) {
        let OperationInput::Command(command) = self.history[pending.position].input.clone() else {
            unreachable!("only changes have an IdempotencyKey")
        };
        let running = cluster.running_hosts();
        let pending = PendingRequest { retries: pending.retries + 1, ..pending };
        match pick(&mut self.random, &running) {
            Some(host) => self.send(cluster, host, command.into(), pending),
            None => {
                self.finish(cluster, pending.client, pending.position, OperationOutcome::Unknown)
            }
        }
    }

    fn finish(
        &mut self,
        cluster: &Cluster,
        client: usize,
        position: usize,
        outcome: OperationOutcome,
    ) {
        self.clients[client].busy = None;
        self.settle(cluster, position, outcome);
    }

    pub(crate) fn settle(&mut self, cluster: &Cluster, position: usize, outcome: OperationOutcome) {
        if let OperationOutcome::Done(revision, _)
        | OperationOutcome::Read(revision, _)
        | OperationOutcome::Listed { revision, .. } = &outcome
        {
            self.newest = self.newest.max(*revision);
        }
        let operation = &mut self.history[position];
        operation.returned = Some(cluster.now());
        operation.outcome = outcome;
    }

    // ---- watchers ----

    fn check_watcher(
        &mut self,
        cluster: &mut Cluster,
        position: usize,
        changes: &ChangeHistory,
    ) -> CheckResult {
        let watcher = &mut self.watchers[position];
        if let Some(key) = watcher.key {
            if let Some(revision) = cluster.progress(key) {
                watcher.check.check_batch(
                    changes,
                    &WatchBatch::Progress(revision),
                    self.compacted,
                )?;
            }
            if self.random.random_bool(0.02) {
                // The watcher moves to another member.
                self.watchers[position].key = None;
            }
            return Ok(());
        }

        let host = self.host(cluster);
        let start_revision = self.watchers[position].check.done() + 1;
        let request = WatchRequest { start_revision, ..self.watchers[position].request.clone() };
        if let Some(Ok(key)) = cluster.watch(host, request) {
            self.watchers[position].key = Some(key);
            self.watchers[position].check.resumed();
            self.resumed += 1;
        }
        Ok(())
    }

    /// Handles entries that a member has applied. If a disk is too small for the history, the
    /// cluster compacts it without being asked, so the clients' requests no longer tell how far it
    /// has been compacted.
    pub(crate) fn member_applied(&mut self, cluster: &Cluster, host: HostId) {
        if cluster.hosts().iter().any(|host| host.has_had_limited_space) {
            let compacted = cluster.hosts()[host].read(read::compacted);
            self.compacted = self.compacted.max(compacted);
        }
    }

    /// Checks a batch that a watcher has received.
    pub(crate) fn watched(
        &mut self,
        key: WatchKey,
        batch: &WatchBatch,
        changes: &ChangeHistory,
    ) -> CheckResult {
        let compacted = self.compacted;
        let found = self.watchers.iter_mut().find(|watcher| watcher.key == Some(key));
        let Some(watcher) = found else { return Ok(()) };
        watcher.check.check_batch(changes, batch, compacted)?;
        self.handed += 1;
        if let WatchBatch::Compacted(oldest) = batch {
            watcher.key = None;
            watcher.check = WatchCheck::new(watcher.request.clone(), oldest - 1);
        }
        Ok(())
    }

    /// Handles a process that has exited. Its watchers move to other members.
    pub(crate) fn stopped(&mut self, host: HostId) {
        for watcher in &mut self.watchers {
            watcher.key = watcher.key.filter(|key| key.host != host);
        }
    }

    /// The revision up to which each watcher has received everything.
    pub(crate) fn watcher_revisions(&self) -> Vec<Revision> {
        self.watchers.iter().map(|watcher| watcher.check.done()).collect()
    }

    /// The revision up to which the slowest watcher has received everything.
    pub(crate) fn slowest_watcher(&self) -> Revision {
        self.watcher_revisions().into_iter().min().unwrap_or(Revision::MAX)
    }
}

fn watcher(random: &mut ChaCha8Rng) -> WatchClient {
    let range = match random.random_range(0..4) {
        0 => KeyRange::all(),
        1 => KeyRange::prefix(Bytes::from_static(b"k")),
        2 => KeyRange::span(&b"k2"[..], &b"k6"[..]),
        _ => KeyRange::key(format!("k{}", random.random_range(0..4))),
    };
    let request = WatchRequest {
        range,
        start_revision: 0,
        no_put: random.random_bool(0.1),
        no_delete: random.random_bool(0.1),
        prev_kv: random.random_bool(0.5),
        progress_notify: false,
    };
    let check = WatchCheck::new(request.clone(), 1);
    WatchClient { key: None, request, check }
}
