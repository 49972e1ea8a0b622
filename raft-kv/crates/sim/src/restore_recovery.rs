//! What can follow the loss of a cluster: a new cluster that is restored from a backup, or a new
//! epoch that one surviving member starts alone.
//!
//! The data is copied at random times during the run, without affecting it. The new clusters start
//! after the run has finished and passed its checks. A new cluster must:
//!
//! - have the data of the copied revision
//! - never use a revision again
//! - reject every node that the copy rejects, and every former member
//! - report *compacted* to watchers of the former cluster
//! - serve requests
//! - accept no fence of the past, but let managers acquire new ones
//! - end the leases and report the workers that it has inherited

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_consensus::log;
use raft_kv_consensus::log::RaftLog;
use raft_kv_engine::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_store::{
    Command, CommandResponse, MemoryStore, NewEpoch, RestoreOptions, StateMachine, StateStore,
    StateView, read,
};
use raft_kv_types::error::{Error, Rejection, StorageFailure};
use raft_kv_types::{
    ClusterId, Event, EventKind, KeyRange, KeyValue, MemberRecord, NodeId, NodeStanding,
    PutRequest, RangeRequest, Revision, RevisionEvents, Role, SealedSecret, WatchBatch,
    WatchRequest,
};
use rand::seq::SliceRandom;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;

use crate::HostId;
use crate::certificates::{SimCertificate, SimCredentials, TrustSettings, authority};
use crate::checks::changes::{ChangeHistory, FIRST};
use crate::checks::elections::ElectionCheck;
use crate::checks::states::StateCheck;
use crate::checks::{CheckResult, Violation, restores, violation};
use crate::cluster::{COMPARE_EVERY, Cluster, ClusterEvent, ClusterOptions, WatchKey};
use crate::key_invariants::KeyInvariants;
use crate::limits::{RECOVERY_REVISIONS, RECOVERY_TERMS};
use crate::managers::Managers;
use crate::member::{FirstMember, Host, StopReason, StoppedHost};
use crate::scheduler::{Counts, stream};

const CHECK: &str = "restored and recovered clusters work";
/// Longest time that the new cluster runs.
const TIMEOUT: Duration = Duration::from_secs(90);
/// How long faults are injected.
const FAULT_DURATION: Duration = Duration::from_secs(12);
/// The number of a root that no run creates.
const UNUSED_ROOT: u64 = 1 << 40;

/// A copy of a member's state.
pub(crate) struct StateBackup {
    pub(crate) store: MemoryStore,
    pub(crate) at: Duration,
}

/// The data of all hosts at one moment. One of them survives.
pub(crate) struct QuorumLoss {
    survivor: HostId,
    machines: Vec<StoppedHost>,
    /// The largest number of hosts that is not a quorum in any member's configuration.
    minority: usize,
    at: Duration,
}

/// The data that was copied during a run, for the clusters that follow it.
pub(crate) struct RestoreRecovery {
    random: ChaCha8Rng,
    /// Whether an orchestrator runs in the new clusters.
    has_managers: bool,
    pub(crate) backup: Option<StateBackup>,
    pub(crate) lost: Option<QuorumLoss>,
    pub(crate) counts: Counts,
}

impl RestoreRecovery {
    pub(crate) fn new(seed: u64, has_managers: bool) -> Self {
        let random = stream(seed, "afterlife");
        Self { random, has_managers, backup: None, lost: None, counts: Counts::default() }
    }

    /// Chooses when a backup is made and when the quorum is lost. Each happens in two of five runs.
    pub(crate) fn draw(&mut self, faults: Duration) -> (Option<Duration>, Option<Duration>) {
        let mut time = || {
            let at = faults.mul_f64(self.random.random::<f64>());
            self.random.random_bool(0.4).then_some(at)
        };
        (time(), time())
    }

    /// Copies the state of a running member if it is complete and undamaged, and returns whether it
    /// was.
    pub(crate) fn back_up(&mut self, cluster: &Cluster) -> bool {
        let host = self.random.random_range(0..cluster.hosts().len());
        if !has_complete_state(cluster, host) || !cluster.hosts()[host].runs() {
            return false;
        }
        self.backup = Some(StateBackup {
            store: cluster.hosts()[host].store().snapshot(),
            at: cluster.now(),
        });
        self.counts.add("backups made", 1);
        true
    }

    /// Records what would remain of all hosts if they stopped now. Returns whether one member could
    /// continue.
    pub(crate) fn lose(&mut self, cluster: &Cluster) -> bool {
        let survivor = self.random.random_range(0..cluster.hosts().len());
        let member = &cluster.hosts()[survivor];
        let fit = member.is_member() && !member.is_disk_damaged() && !member.disk().is_off();
        if !fit || !has_complete_state(cluster, survivor) {
            return false;
        }

        let machines = cluster.hosts().iter().map(|host| host.gone(&mut self.random)).collect();
        let voters =
            |host: &Host| host.store().view(read::applied).map_or(0, |at| at.conf.voters.len());
        let fewest = cluster.hosts().iter().map(voters).filter(|voters| *voters > 0).min();
        let minority = fewest.map_or(0, |voters| (voters - 1) / 2);
        self.lost = Some(QuorumLoss { survivor, machines, minority, at: cluster.now() });
        true
    }

    /// Runs and checks the clusters that succeed the `ended` cluster. `changes` holds all of that
    /// cluster's changes.
    pub(crate) fn run_successors(
        &mut self,
        seed: u64,
        ended: &Cluster,
        changes: &ChangeHistory,
    ) -> CheckResult {
        if let Some(backup) = self.backup.take() {
            self.restore(seed, ended, changes, &backup)?;
        }
        match self.lost.take() {
            Some(lost) => self.recover(seed, ended, changes, lost),
            None => Ok(()),
        }
    }

    fn restore(
        &mut self,
        seed: u64,
        ended: &Cluster,
        changes: &ChangeHistory,
        backup: &StateBackup,
    ) -> CheckResult {
        let store = &backup.store;
        let before = read_store(store, read::current_revision)?;
        let rejected = rejected(store, ended)?;
        same_keys(store, 0, changes, before)?;

        let original = store.snapshot();
        let members = read_store(store, read::members)?;
        let record = self.record("r0");
        let fresh = self.random.random_bool(0.3).then(|| authority(UNUSED_ROOT, None));
        let trusted = read_store(store, read::trusted)?;
        let certificate = SimCertificate::of(
            fresh.as_ref().unwrap_or(trusted.issuing_root()),
            record.id,
            self.random.next_u64(),
        );

        let cluster = ClusterId(self.random.next_u64() | 1);
        let plan = RestoreOptions {
            cluster,
            member: record.clone(),
            node: certificate.record(Role::Manager, &record.name, ended.wall(0)),
            token_key: SealedSecret::default(),
            tokens: Vec::new(),
            fresh: fresh.map(|authority| (authority, self.random.next_u64())),
            without: Vec::new(),
            raise: RECOVERY_REVISIONS,
            raise_term: 1 << 20,
            object_keys: Default::default(),
        };
        let restored = match StateMachine::restore(store, &plan).map_err(storage_failure)? {
            Ok(restored) => restored,
            Err(rejection) => {
                return violation(CHECK, format!("the backup cannot be restored: {rejection}"));
            }
        };

        self.counts.add("backups restored", 1);
        restores::check_successor(&original, store)?;
        let last_used = changes.head();
        check_rejected(
            store,
            rejected.into_iter().chain(members.iter().map(|member| member.record.id)),
        )?;

        let credentials = credentials(store, certificate, ended.wall(0))?;
        let first = FirstMember {
            cluster,
            record,
            credentials,
            store: store.clone(),
            boundary: restored.applied,
        };

        let mut successor = Successor::begin(seed ^ 1, ended, first, backup.at, last_used)?;
        successor.run_and_check(&mut self.random, Vec::new(), self.has_managers)?;
        self.counts.add("fences acquired again after a restore", successor.reopened_fences());
        self.counts.add("requests completed after a restore", successor.done);
        self.counts.add(
            "watchers of a former cluster notified of the compaction",
            successor.compactions_seen,
        );
        Ok(())
    }

    fn recover(
        &mut self,
        seed: u64,
        ended: &Cluster,
        changes: &ChangeHistory,
        lost: QuorumLoss,
    ) -> CheckResult {
        let QuorumLoss { survivor, mut machines, minority, at } = lost;
        let surviving = machines.remove(survivor);
        let log = RaftLog::inspect(
            surviving.disk.clone(),
            ended.options.log,
            log::LogIdentity { cluster: ended.id, node: surviving.id },
            &read_store(&surviving.store, read::applied)?,
        );
        let log = log.map_err(storage_failure)?;
        if log.incomplete {
            return Ok(());
        }

        let mut machine = StateMachine::open(surviving.store.clone())
            .map_err(storage_failure)?
            .expect("the survivor has a state")
            .with_steps(ended.options.step_keys);
        let last_committed =
            raft_kv_engine::replay::apply_log(&log, &mut machine).map_err(storage_failure)?;
        self.counts.add("jobs discarded by a recovery", u64::from(machine.job().is_some()));
        self.counts.add("epochs started", 1);
        let kept_revision = machine.revision();
        self.counts.add(
            "revisions kept that may not be committed",
            (kept_revision - last_committed) as u64,
        );

        // Everything that was certainly committed must be unchanged. Later entries may differ from
        // those of other members.
        if read_store(&surviving.store, read::compacted)? <= last_committed {
            same_keys(&surviving.store, last_committed, changes, last_committed)?;
        }

        let rejected = rejected(&surviving.store, ended)?;
        let members = read_store(&surviving.store, read::members)?;
        let trusted = read_store(&surviving.store, read::trusted)?;
        let record = self.record("s0");
        let certificate =
            SimCertificate::of(trusted.issuing_root(), record.id, self.random.next_u64());
        let epoch = NewEpoch {
            member: record.clone(),
            node: certificate.record(Role::Manager, &record.name, ended.wall(0)),
            term: log.hard.term.max(log.last.term) + RECOVERY_TERMS,
            revision: kept_revision + RECOVERY_REVISIONS,
            last_committed,
        };

        let original = surviving.store.snapshot();
        let boundary = machine.begin_epoch(&epoch).map_err(storage_failure)?;
        restores::check_successor(&original, &surviving.store)?;
        check_rejected(
            &surviving.store,
            rejected.into_iter().chain(members.iter().map(|member| member.record.id)),
        )?;

        // The new epoch rejects members that the survivor never knew, but cannot notify them.
        // Operators must wipe such hosts.
        let all = machines.len();
        let store = surviving.store.clone();
        let is_removed =
            |id| store.view(|view| read::standing(view, id)) == Ok(NodeStanding::Removed);
        machines.retain(|machine| !machine.member || is_removed(machine.id));
        self.counts.add("members unknown to the survivor", (all - machines.len()) as u64);

        let credentials = credentials(&surviving.store, certificate, ended.wall(0))?;
        let first = FirstMember {
            cluster: ended.id,
            record,
            credentials,
            store: surviving.store,
            boundary,
        };
        let mut successor =
            Successor::begin(seed ^ 2, ended, first, at, kept_revision.max(changes.head()))?;

        // Some hosts from the old epoch, too few for a quorum, return with their data. The others
        // are empty.
        machines.retain(|machine| machine.member && machine.credentials.is_some());
        machines.shuffle(&mut self.random);
        machines.truncate(minority);
        successor.run_and_check(&mut self.random, machines, self.has_managers)?;
        self.counts.add("fences acquired again in a new epoch", successor.reopened_fences());
        self.counts.add("requests completed in a new epoch", successor.done);
        self.counts.add(
            "watchers of a former cluster notified of the compaction",
            successor.compactions_seen,
        );
        self.counts.add("members of an old epoch rejected", successor.turned_away);
        Ok(())
    }

    fn record(&mut self, name: &str) -> MemberRecord {
        let id = NodeId(self.random.next_u64() | 1);
        MemberRecord { id, name: name.into(), addr: format!("{name}:1"), ..MemberRecord::default() }
    }
}

fn credentials(
    store: &MemoryStore,
    certificate: SimCertificate,
    now: i64,
) -> Result<SimCredentials, Violation> {
    let trusted = read_store(store, read::trusted)?;
    let nodes = read_store(store, read::nodes)?;
    Ok(SimCredentials { certificate, trust_settings: TrustSettings::of(&trusted, &nodes, now) })
}

/// Whether a member has a state, and that state is undamaged.
pub(crate) fn has_complete_state(cluster: &Cluster, host: HostId) -> bool {
    let member = &cluster.hosts()[host];
    read_store(member.store(), read::holds_state).unwrap_or(false) && !member.has_damaged_state()
}

fn storage_failure(failed: StorageFailure) -> Violation {
    Violation::new(CHECK, failed.to_string())
}

fn read_store<R>(
    store: &MemoryStore,
    read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
) -> Result<R, Violation> {
    store.view(read).map_err(storage_failure)
}

/// All former members that the state rejects.
fn rejected(store: &MemoryStore, ended: &Cluster) -> Result<Vec<NodeId>, Violation> {
    let mut rejected = Vec::new();
    for id in ended.ids() {
        if read_store(store, |view| read::standing(view, id))? == NodeStanding::Removed {
            rejected.push(id);
        }
    }
    Ok(rejected)
}

fn check_rejected(store: &MemoryStore, ids: impl Iterator<Item = NodeId>) -> CheckResult {
    for id in ids {
        let standing = read_store(store, |view| read::standing(view, id))?;
        if standing != NodeStanding::Removed {
            return violation(
                CHECK,
                format!("{id} was a member or rejected before, and is {standing:?} now"),
            );
        }
    }
    Ok(())
}

/// Checks that the state at `revision` has exactly the keys that result from the changes up to
/// `to`.
fn same_keys(
    store: &MemoryStore,
    revision: Revision,
    changes: &ChangeHistory,
    to: Revision,
) -> CheckResult {
    let request = RangeRequest::new(KeyRange::all()).at_revision(revision);
    let result = read_store(store, |view| read::range(view, &request))?;
    let kvs = match result {
        Ok((_, response)) => response.kvs,
        Err(rejection) => {
            return violation(CHECK, format!("revision {to} cannot be read: {rejection}"));
        }
    };

    let expected = replay(changes.iter().take_while(|change| change.revision <= to));
    let expected: Vec<KeyValue> = expected.into_values().collect();
    if to <= changes.head() && kvs != expected {
        return violation(CHECK, format!("revision {to} has {kvs:?}, expected {expected:?}"));
    }
    Ok(())
}

fn replay<'a>(changes: impl Iterator<Item = &'a RevisionEvents>) -> BTreeMap<Bytes, KeyValue> {
    let mut keys = BTreeMap::new();
    for event in changes.flat_map(|change| &change.events) {
        match event.kind {
            EventKind::Put => keys.insert(event.kv.key.clone(), event.kv.clone()),
            EventKind::Delete => keys.remove(&event.kv.key),
        };
    }
    keys
}

/// A cluster that follows another one, with its own clients and checks.
struct Successor {
    cluster: Cluster,
    elections: ElectionCheck,
    states: StateCheck,
    changes: ChangeHistory,
    keys: KeyInvariants,
    managers: Option<Managers>,
    /// The watcher that resumes at a revision of the former cluster.
    watcher: Option<WatchKey>,
    /// The keys of the fences that it began with.
    closed_fences: Vec<Bytes>,
    base: Revision,
    acknowledged: BTreeMap<Ticket, Bytes>,
    written: BTreeMap<Revision, Bytes>,
    compactions_seen: u64,
    old: Vec<NodeId>,
    turned_away: u64,
    done: u64,
}

impl Successor {
    fn begin(
        seed: u64,
        ended: &Cluster,
        first: FirstMember,
        at: Duration,
        last_used: Revision,
    ) -> Result<Self, Violation> {
        let base = read_store(&first.store, read::current_revision)?;
        let compacted = read_store(&first.store, read::compacted)?;
        if base <= last_used || compacted < last_used {
            let detail = format!(
                "the new cluster starts at revision {base}, compacted at {compacted}, \
                                  but revision {last_used} was already used"
            );
            return violation(CHECK, detail);
        }

        let options = ClusterOptions { text: false, replicas: 0, ..ended.options.clone() };
        let old = ended.ids().collect();
        let mut keys = KeyInvariants::default();
        let inherited = restores::keys(&first.store).into_iter().map(|kv| Event {
            kind: EventKind::Put,
            kv,
            prev: None,
        });
        keys.changed(&inherited.collect::<Vec<_>>())?;

        Ok(Self {
            cluster: Cluster::successor(seed, options, first, ended.now().max(at)),
            elections: ElectionCheck::default(),
            states: StateCheck::default(),
            changes: ChangeHistory::after(base),
            closed_fences: keys.progress.fences.keys().cloned().collect(),
            keys,
            managers: None,
            watcher: None,
            base,
            acknowledged: BTreeMap::new(),
            written: BTreeMap::new(),
            compactions_seen: 0,
            old,
            turned_away: 0,
            done: 0,
        })
    }

    fn run_and_check(
        &mut self,
        random: &mut ChaCha8Rng,
        returning: Vec<StoppedHost>,
        has_managers: bool,
    ) -> CheckResult {
        let begun = self.cluster.now();
        self.managers = has_managers.then(|| Managers::new(&self.cluster));
        for (position, gone) in returning.into_iter().enumerate() {
            self.cluster.replace_host(position + 1, gone);
        }
        self.run(begun + Duration::from_secs(2))?;

        // A watcher resumes at a revision of the former cluster.
        let start_revision = random.random_range(FIRST..=self.base);
        let request = WatchRequest::new(KeyRange::all()).from_revision(start_revision);
        self.watcher =
            self.cluster.watch(0, request).map(|key| key.expect("the watch request is valid"));

        let mut number = 0;
        while self.cluster.now() < begun + FAULT_DURATION {
            let host = random.random_range(0..self.cluster.hosts().len());
            number += 1;
            self.put(host, number, random);
            if random.random_bool(0.03) {
                self.cluster.crash(host, random.random_bool(0.5));
            }
            let pause = Duration::from_millis(random.random_range(10..300));
            self.run(self.cluster.now() + pause)?;
        }

        self.managers.iter().for_each(Managers::end);
        let hosts = self.cluster.hosts().len();
        while self.cluster.now() < begun + TIMEOUT {
            if self.cluster.voters() == hosts
                && self.done > 0
                && self.converged()
                && self.keys.at_end().is_ok()
            {
                return self.end();
            }
            number += 1;
            if self.cluster.voters() < hosts || self.done == 0 {
                self.put(0, number, random);
            }
            self.run(self.cluster.now() + Duration::from_millis(500))?;
        }

        self.keys.at_end()?;
        let at = |member: &Host| (member.id(), member.runs(), member.applied().map(|at| at.index));
        let members: Vec<_> = self.cluster.hosts().iter().map(at).collect();
        let voters = self.cluster.voters();
        let detail = format!(
            "the new cluster has {voters} of {hosts} voters and completed {} writes: \
                              {members:?}",
            self.done
        );
        violation(CHECK, detail)
    }

    fn reopened_fences(&self) -> u64 {
        self.closed_fences.iter().filter(|key| !self.keys.progress.fences[*key].is_closed).count()
            as u64
    }

    fn put(&mut self, host: HostId, number: u64, random: &mut ChaCha8Rng) {
        let key = Bytes::from(format!("k{}", random.random_range(0..8)));
        let value = Bytes::from(format!("after{number}"));
        let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
        let request = NodeRequest::from(Command::Put(put));
        if let Some(ticket) = self.cluster.ask(host, request, Duration::from_secs(3)) {
            self.acknowledged.insert(ticket, value);
        }
    }

    fn converged(&self) -> bool {
        let at = |host: HostId| self.cluster.hosts()[host].applied().map(|at| at.index);
        let hosts = 1..self.cluster.hosts().len();
        at(0).is_some() && hosts.clone().all(|host| at(host) == at(0))
    }

    fn run(&mut self, until: Duration) -> CheckResult {
        // The timer advances the clock even if there are no other events.
        self.cluster.timer(until.saturating_sub(self.cluster.now()), 0);
        let mut happened = Vec::new();
        while self.cluster.next_at().is_some_and(|at| at <= until) {
            self.cluster.step(&mut happened);
            for event in happened.drain(..) {
                if let Some(managers) = &mut self.managers {
                    managers.take(&mut self.cluster, &event);
                }
                self.check_event(event)?;
            }
        }
        self.keys.probe(&self.cluster)
    }

    fn check_event(&mut self, event: ClusterEvent) -> CheckResult {
        match event {
            ClusterEvent::Started(host) => self.states.started(host),
            ClusterEvent::Stopped(host, why) => return self.stopped(host, &why),
            ClusterEvent::Leadership(host, leadership) => {
                let id = self.cluster.hosts()[host].id();
                if leadership.leader == Some(id) {
                    if self.old.contains(&id) {
                        return violation(
                            CHECK,
                            format!("the former member {id} leads: {leadership:?}"),
                        );
                    }
                    return self.elections.leads(leadership.term, id);
                }
            }
            ClusterEvent::Applied { host, at, revision, changes, leases, .. } => {
                if self.old.contains(&self.cluster.hosts()[host].id()) {
                    return Ok(());
                }

                self.states.applied(host, at.index, revision)?;
                if at.index.is_multiple_of(COMPARE_EVERY) {
                    let hash = self.cluster.state_hash(host).map_err(storage_failure)?;
                    self.states.hash(host, at.index, hash)?;
                }

                for change in &changes {
                    if self.changes.made(change, self.cluster.now())? {
                        self.keys.changed(&change.events)?;
                    }
                }
                return self.keys.leases_changed(&leases);
            }
            ClusterEvent::Response(_, ticket, result) => return self.answered(ticket, result),
            ClusterEvent::Watched(key, batch) if Some(key) == self.watcher => {
                return self.watched(&batch);
            }
            _ => {}
        }
        Ok(())
    }

    fn stopped(&mut self, host: HostId, why: &StopReason) -> CheckResult {
        match why {
            StopReason::Removed => {
                self.turned_away += 1;
                self.cluster.join(host);
            }
            StopReason::Crashed | StopReason::Clean => {
                self.cluster.restart(host, Duration::from_millis(400))
            }
            _ => return violation(CHECK, format!("m{host} stopped: {why:?}")),
        }
        Ok(())
    }

    fn answered(&mut self, ticket: Ticket, result: Result<NodeResponse, Error>) -> CheckResult {
        let Some(value) = self.acknowledged.remove(&ticket) else { return Ok(()) };
        match result {
            Ok(NodeResponse::Applied { revision, answer: CommandResponse::Put(_), .. }) => {
                self.done += 1;
                self.written.insert(revision, value);
                if revision > self.base {
                    return Ok(());
                }
                violation(
                    CHECK,
                    format!(
                        "revision {revision} was used again; the new cluster started at {}",
                        self.base
                    ),
                )
            }
            Err(Error::Rejected(Rejection::QuotaExceeded { .. })) => {
                // The quota is part of the copied data, so this rejection is correct. Remove the
                // quota so that writes can succeed.
                let command = Command::Quota { bytes: None };
                self.cluster.ask(0, NodeRequest::from(command), Duration::from_secs(3));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn watched(&mut self, batch: &WatchBatch) -> CheckResult {
        match batch {
            WatchBatch::Compacted(oldest) if *oldest >= self.base => {
                self.compactions_seen += 1;
                Ok(())
            }
            batch => {
                violation(CHECK, format!("a watcher of the former cluster received {batch:?}"))
            }
        }
    }

    fn end(&self) -> CheckResult {
        let hashes: Result<Vec<u64>, _> =
            (0..self.cluster.hosts().len()).map(|host| self.cluster.state_hash(host)).collect();
        let hashes = hashes.map_err(storage_failure)?;
        if hashes.iter().any(|hash| *hash != hashes[0]) {
            return violation(CHECK, format!("members have different states: {hashes:x?}"));
        }

        for (revision, value) in &self.written {
            let first_event = self.changes.get(*revision).and_then(|change| change.events.first());
            if first_event.is_none_or(|event| event.kv.value != *value) {
                return violation(
                    CHECK,
                    format!(
                        "the write of {value:?} at revision {revision} is lost: {first_event:?}"
                    ),
                );
            }
        }
        Ok(())
    }
}
