//! Passes everything that happens in a cluster to the checks.

use std::collections::BTreeMap;

use raft_kv_consensus::raft::LogView;
use raft_kv_store::cluster_version::NEWEST;
use raft_kv_store::{Command, EntryData, LeaseChange, StateStore, StateView, read};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{
    CommittedEntry, CommittedPayload, HistoryRequest, Index, KeyRange, Leadership, LeaseId, NodeId,
    RevisionEvents, SnapshotMeta, Term, TrustChange,
};

use crate::checks::authors::AuthorCheck;
use crate::checks::changes::ChangeHistory;
use crate::checks::cluster_versions::ClusterVersionCheck;
use crate::checks::commits::CommitCheck;
use crate::checks::elections::ElectionCheck;
use crate::checks::logs::LogCheck;
use crate::checks::permissions::PermissionCheck;
use crate::checks::points::PointCheck;
use crate::checks::replicas::ReplicaCheck;
use crate::checks::revocations::RevocationCheck;
use crate::checks::space::SpaceCheck;
use crate::checks::states::StateCheck;
use crate::checks::trust::{MemberTrust, RotationCheck};
use crate::checks::undo::UndoCheck;
use crate::checks::{CheckResult, Violation, promises};
use crate::cluster::{COMPARE_EVERY, Cluster, ClusterEvent};
use crate::key_invariants::KeyInvariants;
use crate::{HostId, Promise};

/// The state of all checks.
#[derive(Default)]
pub(crate) struct InvariantChecks {
    pub(crate) elections: ElectionCheck,
    pub(crate) changes: ChangeHistory,
    logs: LogCheck,
    commits: CommitCheck,
    states: StateCheck,
    /// The leases that are named in committed expiry commands.
    expiring: Vec<LeaseId>,
    /// The leases that were revoked or expired, each with whether it expired. The lease check
    /// consumes them.
    pub(crate) ended: Vec<(LeaseId, bool)>,
    promised: BTreeMap<HostId, Promise>,
    pub(crate) trust: RotationCheck,
    pub(crate) points: PointCheck,
    pub(crate) space: SpaceCheck,
    pub(crate) cluster_versions: ClusterVersionCheck,
    pub(crate) permissions: PermissionCheck,
    pub(crate) undos: UndoCheck,
    pub(crate) revocations: RevocationCheck,
    pub(crate) keys: KeyInvariants,
    authors: AuthorCheck,
    replicas: ReplicaCheck,
    applies_in_job: u64,
}

impl InvariantChecks {
    /// Checks what happened in one step, except for what clients and watchers received.
    pub(crate) fn check_event(&mut self, cluster: &Cluster, event: &ClusterEvent) -> CheckResult {
        match event {
            ClusterEvent::Started(host) => self.started(cluster, *host),
            ClusterEvent::Stopped(host, _) => {
                self.promised.insert(*host, cluster.hosts()[*host].promise());
                Ok(())
            }
            ClusterEvent::Joined(host) => {
                self.promised.remove(host);
                Ok(())
            }
            ClusterEvent::StalePromise(id) => promises::old(*id),
            ClusterEvent::Leadership(host, leadership) => {
                self.leadership(cluster, *host, leadership)
            }
            ClusterEvent::Voted { voter, term, candidate } => {
                self.elections.voted(*voter, *term, *candidate)
            }
            ClusterEvent::LogWritten(host) => self.scan(cluster, *host),
            ClusterEvent::Committed(host, entries) => self.committed(cluster, *host, entries),
            ClusterEvent::Applied { host, at, revision, changes, leases, outcomes, .. } => {
                self.points.applied(at.index, outcomes)?;
                self.space.applied(at.index, outcomes, changes)?;
                self.permissions.applied(outcomes, changes)?;
                self.undos.applied(outcomes);
                self.revocations.applied(outcomes);
                self.authors.applied(outcomes);
                for outcome in outcomes {
                    self.cluster_versions
                        .record_outcome(&outcome.request, outcome.result.is_ok())?;
                }
                self.applied(cluster, *host, at, *revision)?;
                self.changed(cluster, changes, leases)
            }
            ClusterEvent::TrustChanged(host) => self.trusted(cluster, *host),
            ClusterEvent::JobInProgress(host) => {
                // The checksum reads all keys, so it is not computed at every step.
                self.applies_in_job += 1;
                if self.applies_in_job.is_multiple_of(8) {
                    self.checksum(cluster, *host)
                } else {
                    Ok(())
                }
            }
            ClusterEvent::DamageFound(_)
            | ClusterEvent::Response(..)
            | ClusterEvent::Watched(..)
            | ClusterEvent::Timer(_) => Ok(()),
        }
    }

    fn started(&mut self, cluster: &Cluster, host: HostId) -> CheckResult {
        self.states.started(host);
        if let Some(engine) = cluster.hosts()[host].engine() {
            let supported = NEWEST + u32::from(cluster.hosts()[host].next);
            self.cluster_versions.started(cluster.hosts()[host].id(), engine.began().0, supported);
        }

        self.logs.forget(host);
        self.scan(cluster, host)?;

        let promised = self.promised.get(&host).copied().unwrap_or_default();
        match cluster.hosts()[host].log_end() {
            // A disk that was restored from an old image has lost entries. The stale directory
            // check must detect that.
            Some(_) if cluster.hosts()[host].known_progress.is_some() => Ok(()),
            Some(end) => promises::kept(host, promised, end),
            None => Ok(()),
        }
    }

    fn scan(&mut self, cluster: &Cluster, host: HostId) -> CheckResult {
        let Some(engine) = cluster.hosts()[host].engine() else {
            return Ok(());
        };
        match self.logs.scan(host, engine.log()) {
            Ok(verdict) => verdict,
            // Reads from a damaged disk may fail. The member detects that itself.
            Err(_) if cluster.hosts()[host].is_disk_damaged() => Ok(()),
            Err(failed) => Err(Violation::new("healthy disks work", failed.to_string())),
        }
    }

    fn leadership(
        &mut self,
        cluster: &Cluster,
        host: HostId,
        leadership: &Leadership,
    ) -> CheckResult {
        let id = cluster.hosts()[host].id();
        if leadership.leader != Some(id) {
            return Ok(());
        }
        self.elections.leads(leadership.term, id)?;
        self.complete(cluster, host, leadership.term)
    }

    fn complete(&self, cluster: &Cluster, host: HostId, term: Term) -> CheckResult {
        let Some(engine) = cluster.hosts()[host].engine() else { return Ok(()) };
        let log = engine.log();
        self.commits.leader(term, log.last_index(), |index| log.term(index).ok().flatten())
    }

    fn committed(
        &mut self,
        cluster: &Cluster,
        host: HostId,
        entries: &[CommittedEntry],
    ) -> CheckResult {
        let Some(engine) = cluster.hosts()[host].engine() else { return Ok(()) };
        let by = engine.leadership().term;

        let mut has_new_commits = false;
        for entry in entries {
            if self.commits.committed(entry, by)? {
                has_new_commits = true;
                self.record_requests(entry);
                if let CommittedPayload::Config { change, after, .. } = &entry.payload {
                    self.replicas.configured(change, after)?;
                }
            }
        }

        if !has_new_commits {
            return Ok(());
        }

        // A leader of a later term must already have the entries that were just found to be
        // committed.
        for (host, member) in cluster.hosts().iter().enumerate() {
            let leads = member.engine().map(|engine| engine.leadership());
            if let Some(leadership) =
                leads.filter(|known| known.leader == Some(member.id()) && known.term > by)
            {
                self.complete(cluster, host, leadership.term)?;
            }
        }
        Ok(())
    }

    fn record_requests(&mut self, entry: &CommittedEntry) {
        let bytes = match &entry.payload {
            CommittedPayload::Proposals(bytes) => bytes,
            CommittedPayload::Config { change, after, .. } => {
                self.cluster_versions.configured(after);
                return self.space.configured(entry.index, change, after);
            }
        };

        let data = EntryData::from_bytes(bytes.clone()).unwrap_or_default();
        self.authors.committed(&data);
        for proposal in data.proposals {
            self.undos.committed(&proposal);
            self.points.committed(entry.index, &proposal);
            self.space.committed(entry.index, &proposal);
            self.permissions.committed(&proposal);
            self.revocations.committed(entry.index, &proposal);

            match proposal.command {
                Command::RaiseClusterVersion { to, counted } => {
                    self.cluster_versions.record_proposal(proposal.request, to, &counted)
                }
                Command::LeaseExpire { ids, .. } => self.expiring.extend(ids),
                Command::Trust(TrustChange::Settle { id, now, .. }) => self.trust.settles(id, now),
                _ => {}
            }
        }
    }

    fn trusted(&mut self, cluster: &Cluster, host: HostId) -> CheckResult {
        let member = &cluster.hosts()[host];
        let (Some(at), Some(trusted)) = (member.applied(), cluster.trusted(host)) else {
            return Ok(());
        };
        let nodes = member.store().view(read::nodes).map_err(storage_failure)?;
        self.revocations.check(at.index, |id| member.read(|view| read::standing(view, id)))?;
        self.trust.holds(at.index, &trusted, &nodes, &at.conf)
    }

    /// Checks which members accept each other's certificates now, and which workers count as ready.
    pub(crate) fn probe(&mut self, cluster: &Cluster) -> CheckResult {
        let now = cluster.now();
        let mut hosts: Vec<HostId> = Vec::new();
        let mut members: Vec<MemberTrust> = Vec::new();
        for (host, member) in cluster.hosts().iter().enumerate() {
            // It is correct to reject a removed member, even if it does not know of its removal
            // yet.
            let removed = cluster.hosts().iter().any(|other| other.removed.contains(&member.id()));
            if removed || !member.is_member() {
                continue;
            }
            let Some(credentials) = member.credentials() else { continue };

            let state = cluster.trust_settings(host);
            members.push(MemberTrust {
                id: member.id(),
                up: member.runs() && !member.is_paused(now),
                certificate: credentials.certificate,
                trust_settings: credentials.trust_settings.clone(),
                state,
                applied: member.applied().unwrap_or_default().index,
            });
            hosts.push(host);
        }

        self.trust.check_members(
            now,
            &members,
            |one, other| cluster.network.is_cut(one, other),
            |one, other| cluster.rejection(hosts[one], hosts[other]),
        )?;

        let open: Vec<_> = cluster.links().collect();
        self.trust.only_open(&open.iter().map(|(ends, _)| *ends).collect());
        for (ends, shown) in open {
            let end = |id: NodeId| members.iter().find(|member| member.id == id);
            self.trust.open(now, ends, true, end(ends.0), &shown.1)?;
            self.trust.open(now, ends, false, end(ends.1), &shown.0)?;
        }

        self.keys.probe(cluster)?;
        self.check_waiting_rotation(cluster)
    }

    fn check_waiting_rotation(&mut self, cluster: &Cluster) -> CheckResult {
        let Some(leader) = cluster.leader() else { return Ok(()) };
        let store = cluster.hosts()[leader].store();
        let now = cluster.wall(leader);
        match store.view(|view| read::rotation_action(view, now)).map_err(storage_failure)? {
            raft_kv_store::RotationAction::Wait { pending, blocked } => {
                let is_recorded = |id| {
                    store.view(|view| read::node(view, id)).is_ok_and(|record| record.is_some())
                };
                self.trust.waits(&pending, blocked, is_recorded)
            }
            _ => Ok(()),
        }
    }

    fn applied(
        &mut self,
        cluster: &Cluster,
        host: HostId,
        at: &SnapshotMeta,
        revision: i64,
    ) -> CheckResult {
        self.states.applied(host, at.index, revision)?;
        // A member that found damage while publishing changes has already exited, and has lost what
        // was not flushed.
        let has_exited = !cluster.hosts()[host].runs();
        if at.index.is_multiple_of(COMPARE_EVERY) && !has_exited {
            self.check_state(cluster, host, at.index)?;
            self.checksum(cluster, host)?;
        }
        Ok(())
    }

    /// Checks that all members have the same state after an entry, and that its usage is counted
    /// correctly.
    fn check_state(&mut self, cluster: &Cluster, host: HostId, index: Index) -> CheckResult {
        self.states.hash(host, index, cluster.state_hash(host).map_err(storage_failure)?)?;
        let (noted, found) =
            read_state(cluster, host, |view| Ok((read::usage(view)?, read::recount(view)?)))?;
        if noted != found {
            let detail = format!(
                "m{host} has counted {noted:?} after entry {index}, but a recount gives \
                                  {found:?}"
            );
            return Err(Violation::new("live bytes are counted correctly", detail));
        }
        Ok(())
    }

    /// Checks the checksum that a member reports for its keys. It must not include the changes
    /// that a job has staged.
    fn checksum(&mut self, cluster: &Cluster, host: HostId) -> CheckResult {
        let sum = read_state(cluster, host, |view| read::hash_kv(view, 0))?;
        let sum = sum.map_err(|rejection| Violation::new("equal states", rejection.to_string()))?;
        self.states.sum(host, (sum.revision, sum.compacted), sum.hash)
    }

    fn changed(
        &mut self,
        cluster: &Cluster,
        changes: &[RevisionEvents],
        leases: &[LeaseChange],
    ) -> CheckResult {
        for change in changes {
            if self.points.made(change.revision).is_some() {
                self.changes.skip_to(change.revision);
            }
            if self.changes.made(change, cluster.now())? {
                self.keys.changed(&change.events)?;
            }
        }

        self.keys.leases_changed(leases)?;
        for lease in leases {
            if let LeaseChange::Ended { id } = lease {
                self.ended.push((*id, self.expiring.contains(id)));
            }
        }
        Ok(())
    }

    /// Checks that, at the end of a run, all members have applied the same entries and have the
    /// same state.
    pub(crate) fn at_end(&mut self, cluster: &Cluster) -> CheckResult {
        let mut first = None;
        for (host, member) in cluster.hosts().iter().enumerate() {
            let at = member.applied().map(|at| at.index);
            let hash = cluster.state_hash(host).ok();
            let (index, sum) = *first.get_or_insert((at, hash));
            if (index, sum) != (at, hash) {
                let detail = format!(
                    "m0 has applied {index:?} with hash {sum:x?}, m{host} {at:?} with {hash:x?}"
                );
                return Err(Violation::new("members converge", detail));
            }
        }

        self.keys.at_end()?;
        self.undos.check(&self.changes)?;
        self.check_history(cluster)
    }

    /// Reads the history of all keys from one member. The hashes show that the other members have
    /// the same history.
    fn check_history(&self, cluster: &Cluster) -> CheckResult {
        let mut request = HistoryRequest::new(KeyRange::all()).limit(7);
        let mut listed = Vec::new();
        loop {
            let page = read_state(cluster, 0, |view| read::changes(view, &request))?;
            let page = page.map_err(|why| Violation::new("history of keys", why.to_string()))?;
            listed.extend(page.changes);
            let Some(next) = page.next else {
                return self.authors.check(&listed, page.compacted, &self.changes);
            };
            request.page = Some(next);
        }
    }
}

fn read_state<R>(
    cluster: &Cluster,
    host: HostId,
    read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
) -> Result<R, Violation> {
    cluster.hosts()[host].store().view(read).map_err(storage_failure)
}

fn storage_failure(failed: StorageFailure) -> Violation {
    Violation::new("healthy disks work", failed.to_string())
}
