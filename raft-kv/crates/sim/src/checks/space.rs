//! Checks the quota and disk space. A simple model processes every command and every change to keys
//! in log order, and verifies that:
//!
//! - no command raises the size of the live keys above the quota
//! - no command that needs no space is rejected for lack of space; the keys that report dead
//!   workers and change the leading manager need none
//! - no command takes space while the disk space of a voter is low
//!
//! The size is computed from events only, never read from the store.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_store::{Command, CommandResponse, Proposal, ProposalResult};
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    AlarmKind, AlarmRequest, ConfChange, ConfState, EventKind, IdempotencyKey, Index, NodeId,
    PointChange, PointChangeResponse, RequestId, Revision, RevisionEvents, Txn, TxnOp,
};

use super::{CheckResult, violation};

const CHECK: &str = "quota and disk space";

struct PendingCommand {
    index: Index,
    idempotency_key: Option<IdempotencyKey>,
    command: Command,
}

/// Counters of requests that were rejected for lack of space, and of changes made despite it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpaceCounts {
    /// Quotas set.
    pub quotas: u64,
    /// Quotas set below the current usage.
    pub below: u64,
    /// Requests rejected because of the quota.
    pub over: u64,
    /// Requests rejected because disk space was low.
    pub short: u64,
    /// Changes of keys that succeeded while the usage was above the quota.
    pub shrunk: u64,
    /// Alarms that members raised for their disks.
    pub raised: u64,
    /// Alarms that were cleared.
    pub ended: u64,
}

/// The live keys, the quota and the alarms that are expected after each entry.
#[derive(Default)]
pub struct SpaceCheck {
    requests: BTreeMap<RequestId, PendingCommand>,
    confs: BTreeMap<Index, (ConfChange, ConfState)>,
    seen_idempotency_keys: BTreeSet<IdempotencyKey>,
    max_applied: Index,
    revision: Revision,
    /// The size of each live key's value.
    values: BTreeMap<Bytes, usize>,
    live: u64,
    quota: Option<u64>,
    alarms: BTreeSet<(NodeId, AlarmKind)>,
    conf: ConfState,
    /// The command that has started the running job.
    job: Option<(RequestId, PendingCommand)>,
    /// Whether something happened during that job that a rollback cannot reserve space for: a
    /// change to the quota, the alarms, or leased or reserved keys.
    is_job_disturbed: bool,
    /// Counters of this check.
    pub counts: SpaceCounts,
}

impl SpaceCheck {
    /// Records the command of a newly committed entry.
    pub fn committed(&mut self, index: Index, proposal: &Proposal) {
        let Proposal { request, origin, command } = proposal;
        self.requests.insert(
            *request,
            PendingCommand {
                index,
                idempotency_key: origin.idempotency_key,
                command: command.clone(),
            },
        );
    }

    /// Records a newly committed configuration change.
    pub fn configured(&mut self, index: Index, change: &ConfChange, after: &ConfState) {
        self.confs.insert(index, (change.clone(), after.clone()));
    }

    /// Whether a voter has an alarm for low disk space.
    pub fn is_disk_space_low(&self) -> bool {
        self.alarms.iter().any(|(id, kind)| *kind == AlarmKind::DiskLow && self.conf.votes(*id))
    }

    /// Checks the outcomes and changes of the entries that a member has applied, up to the index
    /// `at`.
    pub fn applied(
        &mut self,
        at: Index,
        outcomes: &[ProposalResult],
        changes: &[RevisionEvents],
    ) -> CheckResult {
        let head = self.revision;
        let mut new_changes = changes.iter().filter(|change| change.revision > head).peekable();
        for outcome in outcomes {
            // The command of a job takes effect with the job's last entry.
            let ended = self.job.take_if(|(id, _)| *id == outcome.request && at > self.max_applied);
            let is_excused = ended.is_some() && self.is_job_disturbed;
            self.requests.extend(ended.map(|(id, job)| (id, PendingCommand { index: at, ..job })));

            let Some(pending) = self
                .requests
                .get(&outcome.request)
                .filter(|pending| pending.index > self.max_applied)
            else {
                continue;
            };
            self.configure(pending.index - 1);
            let pending =
                self.requests.remove(&outcome.request).expect("the command was just found");

            let before = self.live;
            let mut made = None;
            while let Some(change) =
                new_changes.next_if(|change| change.revision <= outcome.revision)
            {
                made = Some(change.revision);
                self.count(change);
            }

            match outcome.result {
                Err(Rejection::Auth(_) | Rejection::BlockedByJob) => continue,
                Ok(CommandResponse::JobStarted) => {
                    self.job = Some((outcome.request, pending));
                    self.is_job_disturbed = false;
                    continue;
                }
                _ => {}
            }
            self.is_job_disturbed |=
                matches!(pending.command, Command::Quota { .. } | Command::Alarm(_));

            // A repeated request returns its original result.
            if pending
                .idempotency_key
                .is_none_or(|idempotency_key| self.seen_idempotency_keys.insert(idempotency_key))
            {
                let command = &pending.command;
                match &outcome.result {
                    Ok(_) if is_excused => {}
                    Ok(response) => {
                        self.done(command, response, before, made)?;
                        self.apply(command, before);
                    }
                    Err(rejection) => self.rejected(command, rejection)?,
                }
            }
        }

        if at > self.max_applied {
            self.configure(at);
            self.max_applied = at;
        }
        Ok(())
    }

    fn configure(&mut self, to: Index) {
        while let Some(entry) = self.confs.first_entry().filter(|entry| *entry.key() <= to) {
            let (change, after) = entry.remove();
            if let ConfChange::Remove(id) = change {
                self.alarms.retain(|(member, _)| *member != id);
            }
            self.conf = after;
            self.is_job_disturbed = true;
        }
    }

    fn count(&mut self, change: &RevisionEvents) {
        self.revision = change.revision;
        for event in &change.events {
            let key = &event.kv.key;
            let is_leased = event.prev.iter().chain([&event.kv]).any(|kv| kv.lease != 0);
            self.is_job_disturbed |= is_leased || key.starts_with(b"_rk/");

            let before = match event.kind {
                EventKind::Put => self.values.insert(key.clone(), event.kv.value.len()),
                EventKind::Delete => self.values.remove(key),
            };
            self.live -= before.map_or(0, |value| key.len() + value) as u64;
            if event.kind == EventKind::Put {
                self.live += (key.len() + event.kv.value.len()) as u64;
            }
        }
    }

    fn done(
        &mut self,
        command: &Command,
        response: &CommandResponse,
        before: u64,
        made: Option<Revision>,
    ) -> CheckResult {
        let is_disk_low = self.is_disk_space_low();
        let is_growing_rollback =
            matches!(response, CommandResponse::Point(PointChangeResponse::RolledBack(_)))
                && self.live > before;
        if is_disk_low && (takes_space(command) || is_growing_rollback) {
            let detail = format!("{command:?} succeeded in spite of the alarms {:?}", self.alarms);
            return violation(CHECK, detail);
        }

        let Some(quota) = self.quota else { return Ok(()) };
        let grew_over_quota = made.is_some()
            && (takes_space(command) || is_growing_rollback)
            && self.live > before
            && self.live > quota;
        let leased_over_quota = matches!(command, Command::LeaseGrant { .. }) && self.live >= quota;
        if grew_over_quota || leased_over_quota {
            let detail = format!(
                "{command:?} changed the live bytes from {before} to {}, with a quota of \
                                  {quota}",
                self.live
            );
            return violation(CHECK, detail);
        }

        self.counts.shrunk += u64::from(made.is_some() && before > quota);
        Ok(())
    }

    fn apply(&mut self, command: &Command, live: u64) {
        match command {
            Command::Quota { bytes } => {
                self.quota = *bytes;
                self.counts.quotas += 1;
                self.counts.below += u64::from(bytes.is_some_and(|bytes| bytes < live));
            }
            Command::Alarm(AlarmRequest::Activate(id, kind)) => {
                self.counts.raised += u64::from(self.alarms.insert((*id, *kind)));
            }
            Command::Alarm(AlarmRequest::Deactivate(id, kind)) => {
                self.counts.ended += u64::from(self.alarms.remove(&(*id, *kind)));
            }
            _ => {}
        }
    }

    fn rejected(&mut self, command: &Command, rejection: &Rejection) -> CheckResult {
        let is_justified = match rejection {
            Rejection::QuotaExceeded { live, quota } => {
                self.counts.over += 1;
                // The space that a running rollback has reserved counts as used.
                let is_usage_right =
                    *live == self.live || (self.job.is_some() && *live > self.live);
                is_usage_right && Some(*quota) == self.quota && self.exceeds_quota(command, *live)
            }
            Rejection::AlarmActive { kind: AlarmKind::DiskLow } => {
                self.counts.short += 1;
                let grows = matches!(command, Command::Point(PointChange::Rollback { .. }));
                self.is_disk_space_low() && (takes_space(command) || grows)
            }
            _ => true,
        };
        if is_justified {
            return Ok(());
        }

        let live = self.live;
        let quota = self.quota;
        violation(
            CHECK,
            format!(
                "{command:?} was rejected ({rejection}) with {live} live bytes, quota {quota:?}, \
                 alarms {:?}",
                self.alarms
            ),
        )
    }

    /// Whether the quota may reject the command. For puts, the result is exact.
    fn exceeds_quota(&self, command: &Command, live: u64) -> bool {
        let Some(quota) = self.quota else { return false };
        match command {
            Command::Put(put) if !put.ignore_value => {
                let before = self.values.get(&put.key).map_or(0, |value| put.key.len() + value);
                let after = put.key.len() + put.value.len();
                after > before && live - before as u64 + after as u64 > quota
            }
            Command::LeaseGrant { .. } => live >= quota,
            Command::Point(PointChange::Rollback { .. }) => true,
            command => takes_space(command),
        }
    }
}

/// Whether the command may increase the used space.
fn takes_space(command: &Command) -> bool {
    fn puts(request: &Txn) -> bool {
        request.success.iter().chain(&request.failure).any(|op| match op {
            TxnOp::Put(put) => {
                let essential =
                    ["f", "k", "q", "w", "a", "e", "t", "s", "tn", "td"].map(str::as_bytes);
                let family = put
                    .key
                    .strip_prefix(b"_rk/")
                    .and_then(|rest| rest.split(|byte| *byte == b'/').next());
                !family.is_some_and(|family| essential.contains(&family))
            }
            TxnOp::Txn(nested) => puts(nested),
            _ => false,
        })
    }

    match command {
        Command::Undo { .. }
        | Command::Put(_)
        | Command::LeaseGrant { .. }
        | Command::Point(PointChange::Create { .. }) => true,
        Command::Txn(request) => puts(request),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{DeleteRequest, Event, KeyValue, PutRequest, PutResponse};

    use super::*;

    /// A log with one command per entry.
    #[derive(Default)]
    struct Log {
        space: SpaceCheck,
        index: Index,
    }

    impl Log {
        fn one(
            &mut self,
            command: Command,
            result: Result<CommandResponse, Rejection>,
            events: &[(&'static str, Option<usize>)],
        ) -> CheckResult {
            self.index += 1;
            let request = RequestId { member: NodeId(1), boot: 1, seq: self.index };
            self.space.requests.insert(
                request,
                PendingCommand { index: self.index, idempotency_key: None, command },
            );

            let revision = self.space.revision + i64::from(!events.is_empty());
            let event = |(key, value): &(&'static str, Option<usize>)| {
                let kv = KeyValue {
                    key: (*key).into(),
                    value: vec![b'v'; value.unwrap_or(0)].into(),
                    ..KeyValue::default()
                };
                let kind = if value.is_some() { EventKind::Put } else { EventKind::Delete };
                Event { kind, kv, prev: None }
            };
            let change = RevisionEvents { revision, events: events.iter().map(event).collect() };
            let changes = if events.is_empty() { Vec::new() } else { vec![change] };

            self.space.applied(
                self.index,
                &[ProposalResult { request, revision, result }],
                &changes,
            )
        }

        fn put(&mut self, bytes: usize) -> CheckResult {
            let response = Ok(CommandResponse::Put(PutResponse::default()));
            self.one(a_put(bytes), response, &[("k", Some(bytes))])
        }
    }

    fn a_put(bytes: usize) -> Command {
        Command::Put(PutRequest::new("k", vec![b'v'; bytes]))
    }

    fn quota(bytes: u64) -> Command {
        Command::Quota { bytes: Some(bytes) }
    }

    #[test]
    fn quota_limits_only_growth() {
        let mut log = Log::default();

        log.put(20).unwrap();
        log.one(quota(11), Ok(CommandResponse::Done), &[]).unwrap();
        log.put(15).unwrap();

        assert_eq!(log.space.live, 16);
        assert_eq!(log.space.counts.below, 1);
        assert_eq!(log.space.counts.shrunk, 1);

        assert!(log.put(17).is_err(), "over the quota and more than before");

        let delete = Command::Delete(DeleteRequest::key("k"));
        let rejection = Rejection::QuotaExceeded { live: log.space.live, quota: 11 };
        log.one(a_put(30), Err(rejection.clone()), &[]).unwrap();
        assert!(log.one(a_put(3), Err(rejection.clone()), &[]).is_err(), "there is enough space");
        assert!(log.one(delete, Err(rejection), &[]).is_err(), "a delete is never rejected");

        let wrong = Rejection::QuotaExceeded { live: 3, quota: 11 };
        assert!(log.one(a_put(30), Err(wrong), &[]).is_err(), "live bytes are reported correctly");

        let grant = Command::LeaseGrant { id: 7, ttl: 3 };
        assert!(
            log.one(grant, Ok(CommandResponse::Done), &[]).is_err(),
            "a lease in spite of the quota"
        );
    }

    #[test]
    fn low_disk_space_of_a_voter_rejects_growth() {
        let mut log = Log::default();
        let conf = ConfState { voters: vec![NodeId(4)], ..ConfState::default() };
        log.space.configured(1, &ConfChange::Promote(NodeId(4)), &conf);
        log.index = 1;

        let raise = |id| Command::Alarm(AlarmRequest::Activate(NodeId(id), AlarmKind::DiskLow));
        let alarmed = || Err(Rejection::AlarmActive { kind: AlarmKind::DiskLow });

        log.one(raise(5), Ok(CommandResponse::Done), &[]).unwrap();
        log.put(3).unwrap();
        assert!(
            log.one(a_put(3), alarmed(), &[]).is_err(),
            "the alarm of a nonvoter has no effect"
        );

        log.one(raise(4), Ok(CommandResponse::Done), &[]).unwrap();
        log.one(a_put(3), alarmed(), &[]).unwrap();
        assert!(log.put(2).is_err(), "it shrinks, but may take space");
        log.one(quota(1), Ok(CommandResponse::Done), &[]).unwrap();
        assert!(log.one(quota(2), alarmed(), &[]).is_err(), "a quota takes no space");

        log.space.configured(log.index + 1, &ConfChange::Remove(NodeId(4)), &conf);
        log.index += 1;
        assert!(
            log.one(a_put(3), alarmed(), &[]).is_err(),
            "its alarm was removed with the member"
        );
        assert_eq!(log.space.counts.short, 4);
    }
}
