//! Client reads of a member's state, and the checks that apply immediately: the revision of a
//! rollback point must be readable, the changes of unfinished jobs must be invisible, and a member
//! that has found damage must not answer.

use bytes::Bytes;
use raft_kv_store::read;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    DiffRequest, KeyRange, KeyValue, Moment, PointList, RangeRequest, RangeResponse, Revision,
};

use crate::checks::history::{OperationInput, OperationOutcome};
use crate::checks::{CheckResult, Violation, violation};
use crate::cluster::Cluster;
use crate::workload::Workload;
use crate::{HostId, KEYS};

impl Workload {
    pub(crate) fn read(&mut self, cluster: &Cluster, host: HostId, position: usize) -> CheckResult {
        let damage_found = cluster.hosts()[host].has_found_damage();
        let outcome = match self.history[position].input.clone() {
            OperationInput::Range(request) => self.read_range(cluster, host, &request)?,
            OperationInput::Points => self.read_points(cluster, host),
            OperationInput::Diff(request) => self.read_difference(cluster, host, &request)?,
            OperationInput::Command(_) | OperationInput::KeepAlive(_) => {
                unreachable!("the request is a read")
            }
        };

        self.settle(cluster, position, outcome);
        if damage_found && self.history[position].is_ok() {
            let detail =
                format!("m{host} has found damage, but answered {:?}", self.history[position]);
            return violation("damage is never served", detail);
        }
        Ok(())
    }

    pub(crate) fn read_points(&mut self, cluster: &Cluster, host: HostId) -> OperationOutcome {
        let result = cluster.read(host, |view| {
            let points = read::points(view)?;
            let schedules = read::schedules(view)?;
            let applied = read::applied(view)?;
            let revision = read::current_revision(view)?;
            Ok((revision, applied.index, PointList { points, schedules }))
        });

        let Ok((revision, index, list)) = result else { return OperationOutcome::NotDone };
        self.point_clients.record_list(&list);
        OperationOutcome::Listed { revision, index, list }
    }

    pub(crate) fn read_difference(
        &mut self,
        cluster: &Cluster,
        host: HostId,
        request: &DiffRequest,
    ) -> Result<OperationOutcome, Violation> {
        let Moment::Point(name) = &request.from else {
            unreachable!("clients compare with points")
        };

        let result = cluster.read(host, |view| {
            let page = read::diff(view, request)?;
            let named = read::point(view, name)?;
            Ok((page, named, read::applied(view)?))
        });

        Ok(match result.ok() {
            Some((Ok(page), _, applied)) => {
                self.point_clients.record_page(request, &page);
                OperationOutcome::Page { index: applied.index, page }
            }
            Some((Err(rejection), Some(point), ..))
                if request.page.is_none()
                    && (request.range.is_below(&point.prefix())
                        || request.range.contains(&point.prefix())) =>
            {
                let detail = format!("the differences from {point:?} were rejected: {rejection}");
                return Err(Violation::new("rollback points are readable", detail));
            }
            Some((Err(rejection), ..)) => OperationOutcome::Rejected(rejection),
            None => OperationOutcome::NotDone,
        })
    }

    pub(crate) fn read_range(
        &mut self,
        cluster: &Cluster,
        host: HostId,
        request: &RangeRequest,
    ) -> Result<OperationOutcome, Violation> {
        let result = cluster.read(host, |view| read::range(view, request));
        if let Ok(read) = &result {
            self.check_point_read(cluster, host, request, read)?;
        }

        Ok(match result {
            Ok(Ok((revision, response))) => {
                if request.revision == 0
                    && request.range.is_single()
                    && !request.keys_only
                    && !request.count_only
                {
                    self.remember(&request.range.key, response.kvs.first());
                }
                OperationOutcome::Read(revision, response)
            }
            Ok(Err(rejection)) => OperationOutcome::Rejected(rejection),
            Err(_) => OperationOutcome::NotDone,
        })
    }

    /// Checks that the revision of a rollback point can be read, even if it is below the compacted
    /// revision.
    pub(crate) fn check_point_read(
        &mut self,
        cluster: &Cluster,
        host: HostId,
        request: &RangeRequest,
        read: &Result<(Revision, RangeResponse), Rejection>,
    ) -> CheckResult {
        let state = cluster.read(host, |view| {
            let has_job = read::has_job(view)?;
            let compacted = read::compacted(view)?;
            let is_compacted = request.revision > 0 && request.revision < compacted;
            let has_point = is_compacted
                && read::points(view)?.iter().any(|point| {
                    point.revision == request.revision && request.range.is_below(&point.prefix())
                });
            Ok((has_job, compacted, has_point))
        });

        let Ok((has_job, compacted, has_point)) = state else { return Ok(()) };
        if has_job {
            self.point_clients.counts.add("reads during an unfinished job", 1);
        }

        if request.revision <= 0 || request.revision >= compacted {
            return Ok(());
        }
        match read {
            Ok(_) if has_point => {
                self.point_clients
                    .counts
                    .add("reads at rollback points below the compacted revision", 1);
                Ok(())
            }
            Err(Rejection::Compacted { .. }) if !has_point => Ok(()),
            _ => {
                let detail = format!(
                    "{request:?} is below the compacted revision {compacted} (rollback point: \
                             {has_point}), and returned {read:?}"
                );
                violation("rollback points are readable", detail)
            }
        }
    }

    /// Reads from a member that has an unfinished job. It must look as if the job had not begun.
    pub(crate) fn read_during_rollback(&mut self, cluster: &Cluster, host: HostId) -> CheckResult {
        if !self.point_clients.reads_during_job() {
            return Ok(());
        }

        let request =
            RangeRequest { range: KeyRange::all(), serializable: true, ..RangeRequest::default() };
        let position = self.begin(cluster, OperationInput::Range(request.clone()));
        self.read(cluster, host, position)?;
        let OperationOutcome::Read(revision, response) = &self.history[position].outcome else {
            return Ok(());
        };

        let revision = *revision;
        let kvs = &response.kvs;
        let result = cluster.read(host, |view| {
            let leases = read::leases(view)?;
            let keys: Result<Vec<_>, StorageFailure> = leases
                .iter()
                .map(|(id, _)| {
                    Ok((*id, read::lease_keys(view, *id)?.expect("a lease has few keys")))
                })
                .collect();
            Ok((
                keys?,
                read::history(
                    view,
                    read::HistoryPosition::start_of(revision + 1),
                    revision + 1,
                    usize::MAX,
                )?,
            ))
        });
        let Ok((leases, later)) = result else { return Ok(()) };

        for (id, keys) in leases {
            let expected: Vec<_> =
                kvs.iter().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect();
            if keys != expected {
                let detail = format!(
                    "m{host} at revision {revision}: lease {id} has the keys {keys:?}, \
                                      expected {expected:?}"
                );
                return violation("rollbacks are atomic", detail);
            }
        }

        match later {
            Ok(page) if page.changes.is_empty() => Ok(()),
            other => violation(
                "rollbacks are atomic",
                format!("m{host} at revision {revision} already has the history {other:?}"),
            ),
        }
    }

    /// Reads from a member that has found damage in its state.
    pub(crate) fn read_damaged_state(&mut self, cluster: &Cluster, host: HostId) -> CheckResult {
        for key in 0..KEYS {
            let range = KeyRange::key(format!("k{key}"));
            let request = RangeRequest { range, serializable: true, ..RangeRequest::default() };
            let position = self.begin(cluster, OperationInput::Range(request));
            self.read(cluster, host, position)?;
        }
        Ok(())
    }

    pub(crate) fn remember(&mut self, key: &Bytes, kv: Option<&KeyValue>) {
        match kv {
            Some(kv) => self.known.insert(key.clone(), kv.clone()),
            None => self.known.remove(key),
        };
    }
}
