//! Checks users and roles. A user's request must succeed if the user's roles allow it at its
//! position in the log, and must be rejected otherwise.
//!
//! A simple model follows the log. It keeps permissions in a list, and considers a range covered if
//! walking along the list finds no gap.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_store::{Command, Proposal, ProposalResult};
use raft_kv_types::error::{AuthRejection, Rejection};
use raft_kv_types::{
    AuthChange, Caller, DeleteRequest, EventKind, KeyRange, LeaseId, Permission, PermissionKind,
    PointChange, PutRequest, RequestId, Revision, RevisionEvents, StateClass, Txn, TxnOp,
    point_range,
};

use super::model::class;
use super::{CheckResult, violation};

const CHECK: &str = "users can do exactly what their roles allow";
const ROOT: &str = "root";

/// The users, roles and permissions according to the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct RbacModel {
    enabled: bool,
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, Vec<Permission>>,
}

/// Checks the requests of users.
#[derive(Debug, Default)]
pub struct PermissionCheck {
    requests: BTreeMap<RequestId, Proposal>,
    model: RbacModel,
    /// Number of changes of users, roles and permissions.
    changes: u64,
    /// The revision up to which changes of keys were processed, and the lease of each key.
    revision: Revision,
    leases: BTreeMap<Bytes, LeaseId>,
    /// Whether there was ever desired state, which a rollback point may have kept.
    had_objects: bool,
    /// Number of user requests that were allowed while authentication was enabled.
    pub allowed: u64,
    /// Number of user requests that were denied while authentication was enabled.
    pub denied: u64,
}

impl PermissionCheck {
    /// Records a proposal that was committed for the first time.
    pub fn committed(&mut self, proposal: &Proposal) {
        self.requests.insert(proposal.request, proposal.clone());
    }

    /// Checks the outcomes of entries that a member has applied, and follows their changes.
    pub fn applied(
        &mut self,
        outcomes: &[ProposalResult],
        changes: &[RevisionEvents],
    ) -> CheckResult {
        let head = self.revision;
        let mut new_changes = changes.iter().filter(|change| change.revision > head).peekable();
        for outcome in outcomes {
            // A job is checked at its first outcome. A blocked request is checked when it is
            // retried.
            if let Some(proposal) = self.requests.remove(&outcome.request)
                && outcome.result != Err(Rejection::BlockedByJob)
            {
                let result = outcome.result.as_ref().map(drop).map_err(Clone::clone);
                self.check_request(&proposal, &result)?;
            }
            while let Some(change) =
                new_changes.next_if(|change| change.revision <= outcome.revision)
            {
                self.follow(change);
            }
        }
        Ok(())
    }

    fn follow(&mut self, change: &RevisionEvents) {
        self.revision = change.revision;
        for event in &change.events {
            self.had_objects |= class(&event.kv.key, []) == StateClass::Desired;
            match event.kind {
                EventKind::Put => self.leases.insert(event.kv.key.clone(), event.kv.lease),
                EventKind::Delete => self.leases.remove(&event.kv.key),
            };
        }
    }

    fn check_request(
        &mut self,
        proposal: &Proposal,
        actual: &Result<(), Rejection>,
    ) -> CheckResult {
        let command = &proposal.command;
        if let (Command::Auth(change), Ok(())) = (command, actual) {
            let before = self.model.clone();
            self.model.apply(change);
            self.changes += u64::from(before != self.model);
        }

        let Caller::User { name, revision } = &proposal.origin.caller else { return Ok(()) };
        let expected = match self.model.users.get(name) {
            _ if !self.model.enabled && self.changes_reserved(command, actual) => {
                Some(AuthRejection::ReservedKeys)
            }
            _ if !self.model.enabled => {
                is_administrative(command).then_some(AuthRejection::NotAdministrator)
            }
            // The first auth revision is 1.
            _ if *revision != self.changes + 1 => Some(AuthRejection::OldRevision),
            Some(roles) if roles.contains(ROOT) => None,
            Some(_) if self.may(name, command) => None,
            _ => Some(AuthRejection::Denied),
        };

        let got = match actual {
            Err(Rejection::Auth(why)) => Some(why.clone()),
            _ => None,
        };
        if got != expected {
            let roles = self.model.users.get(name);
            let detail = format!(
                "{command:?} of user {name} returned {actual:?}, expected {expected:?}; the user \
                 has the roles {roles:?} of {:?}",
                self.model.roles
            );
            return violation(CHECK, detail);
        }

        if self.model.enabled {
            *(if expected.is_some() { &mut self.denied } else { &mut self.allowed }) += 1;
        }
        Ok(())
    }

    /// Returns whether a command would change an orchestrator's keys. If such keys may exist only
    /// in a rollback point, the model cannot tell, and trusts the actual outcome.
    fn changes_reserved(&self, command: &Command, actual: &Result<(), Rejection>) -> bool {
        let mut reserved = self.leases.keys().filter(|key| class(key, []) != StateClass::UserData);
        match command {
            Command::Delete(request) => reserved
                .any(|key| request.range.contains(key) && class(key, []) != StateClass::Control),
            Command::Point(PointChange::Rollback { point, prefix: None, .. }) => {
                // The point of a rollback may have a prefix.
                (!point.starts_with(raft_kv_types::UNDO_PREFIX)
                    && reserved.any(|key| class(key, []) == StateClass::Desired))
                    || (self.had_objects
                        && *actual == Err(Rejection::Auth(AuthRejection::ReservedKeys)))
            }
            _ => false,
        }
    }

    fn may(&self, name: &str, command: &Command) -> bool {
        let reads = |range: &KeyRange| self.model.covers(name, PermissionKind::Read, range);
        let writes = |range: &KeyRange| self.model.covers(name, PermissionKind::Write, range);
        let everything = reads(&KeyRange::all()) && writes(&KeyRange::all());
        match command {
            Command::Put(request) => self.may_put(name, request),
            Command::Delete(request) => self.may_delete(name, request),
            Command::Txn(request) => self.may_txn(name, request),
            Command::Point(PointChange::Rollback { prefix, .. }) => {
                let range = point_range(prefix.as_ref());
                reads(&range) && writes(&range)
            }
            Command::Undo { request, .. } => reads(&request.range) && writes(&request.range),
            Command::LeaseRevoke { id } => self.may_end(name, *id),
            Command::LeaseGrant { .. } | Command::Noop => true,
            Command::Compact { .. } | Command::Point(PointChange::Create { .. }) => everything,
            _ => false,
        }
    }

    fn may_put(&self, name: &str, request: &PutRequest) -> bool {
        let key = KeyRange::key(request.key.clone());
        self.model.covers(name, PermissionKind::Write, &key)
            && (!request.prev_kv || self.model.covers(name, PermissionKind::Read, &key))
            && (request.lease == 0 || self.may_end(name, request.lease))
    }

    fn may_delete(&self, name: &str, request: &DeleteRequest) -> bool {
        self.model.covers(name, PermissionKind::Write, &request.range)
            && (!request.prev_kv || self.model.covers(name, PermissionKind::Read, &request.range))
    }

    fn may_txn(&self, name: &str, request: &Txn) -> bool {
        let reads = |range: &KeyRange| self.model.covers(name, PermissionKind::Read, range);
        let is_allowed = |op: &TxnOp| match op {
            TxnOp::Range(request) => reads(&request.range),
            TxnOp::Put(request) => self.may_put(name, request),
            TxnOp::Delete(request) => self.may_delete(name, request),
            TxnOp::Txn(nested) => self.may_txn(name, nested),
        };
        request.compares.iter().all(|compare| reads(&compare.range))
            && request.success.iter().chain(&request.failure).all(is_allowed)
    }

    /// Whether the user may delete all keys that are attached to the lease.
    fn may_end(&self, name: &str, id: LeaseId) -> bool {
        let keys = self.leases.iter().filter(|(_, lease)| **lease == id).map(|(key, _)| key);
        keys.into_iter()
            .all(|key| self.model.covers(name, PermissionKind::Write, &KeyRange::key(key.clone())))
    }
}

/// Returns whether a user needs the root role for a command, even while authentication is disabled.
fn is_administrative(command: &Command) -> bool {
    !matches!(
        command,
        Command::Put(_)
            | Command::Delete(_)
            | Command::Txn(_)
            | Command::Compact { .. }
            | Command::LeaseGrant { .. }
            | Command::SessionLeaseGrant { .. }
            | Command::LeaseRevoke { .. }
            | Command::Undo { .. }
            | Command::Noop
            | Command::Point(PointChange::Create { .. } | PointChange::Rollback { .. })
    )
}

impl RbacModel {
    fn apply(&mut self, change: &AuthChange) {
        match change.clone() {
            AuthChange::Enable { .. } => self.enabled = true,
            AuthChange::Disable => self.enabled = false,
            AuthChange::UserAdd { name, .. } => drop(self.users.insert(name, BTreeSet::new())),
            AuthChange::UserDelete { name } => drop(self.users.remove(&name)),
            AuthChange::UserPassword { .. } => unreachable!("no user has a password here"),
            AuthChange::UserGrant { name, role } => {
                self.users.entry(name).or_default().insert(role);
            }
            AuthChange::UserRevoke { name, role } => {
                self.users.entry(name).or_default().remove(&role);
            }
            AuthChange::RoleAdd { role } => drop(self.roles.insert(role, Vec::new())),
            AuthChange::RoleDelete { role } => {
                self.roles.remove(&role);
                for roles in self.users.values_mut() {
                    roles.remove(&role);
                }
            }
            AuthChange::RoleGrant { role, permission } => {
                let all = self.roles.entry(role).or_default();
                match all.iter_mut().find(|held| held.range == permission.range) {
                    Some(held) => held.kind = permission.kind,
                    None => all.push(permission),
                }
            }
            AuthChange::RoleRevoke { role, range } => {
                self.roles.entry(role).or_default().retain(|held| held.range != range);
            }
        }
    }

    /// Whether a user's permissions of a kind cover the whole range without a gap.
    fn covers(&self, name: &str, kind: PermissionKind, range: &KeyRange) -> bool {
        let roles =
            self.users.get(name).into_iter().flatten().filter_map(|role| self.roles.get(role));
        let all: Vec<&KeyRange> = roles
            .flatten()
            .filter(|held| held.kind == kind || held.kind == PermissionKind::ReadWrite)
            .map(|held| &held.range)
            .collect();

        let mut at = range.key.clone();
        loop {
            let Some(on) = all.iter().find(|held| held.contains(&at)) else { return false };
            match (on.upper(), range.upper()) {
                (None, _) => return true,
                (Some(end), Some(wanted)) if end >= wanted => return true,
                (Some(end), _) => at = end,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_store::CommandResponse;

    use super::*;

    fn rights(kind: PermissionKind, ranges: &[KeyRange]) -> PermissionCheck {
        let mut rights = PermissionCheck::default();
        let mut ask =
            |change| rights.check_request(&Command::Auth(change).into(), &Ok(())).unwrap();
        ask(AuthChange::UserAdd { name: "u".into(), password: None });
        ask(AuthChange::RoleAdd { role: "r".into() });
        ask(AuthChange::UserGrant { name: "u".into(), role: "r".into() });
        for range in ranges {
            let permission = Permission { kind, range: range.clone() };
            ask(AuthChange::RoleGrant { role: "r".into(), permission });
        }
        ask(AuthChange::enable());
        rights
    }

    #[test]
    fn permissions_must_cover_the_whole_range() {
        let check = |ranges: &[KeyRange], asked: KeyRange, expect: bool| {
            let rights = rights(PermissionKind::Read, ranges);
            assert_eq!(
                rights.model.covers("u", PermissionKind::Read, &asked),
                expect,
                "{ranges:?} {asked:?}"
            );
            assert!(!rights.model.covers("u", PermissionKind::Write, &asked));
            assert!(!rights.model.covers("other", PermissionKind::Read, &asked));
        };
        let span = |from: &'static str, to: &'static str| KeyRange::span(from, to);
        check(&[span("a", "c"), span("c", "e")], span("b", "d"), true);
        check(&[span("a", "c"), span("d", "e")], span("b", "e"), false);
        check(&[span("a", "c")], KeyRange::key("c"), false);
        check(&[KeyRange::key("a"), span("a\0", "c")], span("a", "b"), true);
        check(&[KeyRange::all()], KeyRange::all(), true);
        check(&[span("a", "c")], KeyRange::all(), false);
        check(&[], KeyRange::key("a"), false);
    }

    #[test]
    fn outcome_must_match_the_roles() {
        let check = |revision: u64,
                     key: &'static str,
                     denied: Option<AuthRejection>,
                     expect: bool| {
            let mut rights = rights(PermissionKind::Write, &[KeyRange::key("a")]);

            let command = Command::Put(PutRequest::new(key, ""));
            let caller = Caller::User { name: "u".into(), revision };
            let request = RequestId { member: raft_kv_types::NodeId(1), boot: 1, seq: 1 };
            let origin = raft_kv_store::Origin { caller, ..Default::default() };

            rights.committed(&Proposal { request, origin, command });
            let result = denied.map_or(Ok(CommandResponse::Done), |why| Err(Rejection::Auth(why)));

            let actual = rights.applied(&[ProposalResult { request, revision: 1, result }], &[]);
            assert_eq!(actual.is_ok(), expect, "{revision} {key}");
        };

        check(6, "a", None, true);
        check(6, "b", None, false);
        check(6, "b", Some(AuthRejection::Denied), true);
        check(6, "a", Some(AuthRejection::Denied), false);
        check(5, "a", None, false);
        check(5, "a", Some(AuthRejection::OldRevision), true);
    }
}
