//! Reads the history of keys on this member, and performs dry runs of undo and rollback.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::AccessRequest;
use raft_kv_store::{Command, DiskLimit, StateResult, StateView, read};
use raft_kv_types::{Caller, DiffRequest, HistoryRequest, PointChange, UndoRequest};

use crate::internal_limits::ROLLBACK_TIMEOUT;
use crate::member::clock::now_millis;
use crate::member::context::Consistency;
use crate::member::context::MemberContext;
use crate::requests::access::auth::read_authorized;
use crate::requests::access::costly_writes::too_many_skipped;
use crate::requests::access::origin::RequestOrigin;

pub(crate) async fn history(
    member: &MemberContext,
    origin: &RequestOrigin,
    request: HistoryRequest,
    timeout: Duration,
) -> ServiceResult {
    let page = origin.read_latest(member, timeout, move |view, caller| {
        let page = || read::changes(view, &request);
        read_authorized(
            view,
            caller,
            &AccessRequest::Range(&request.range),
            Consistency::Linearizable,
            page,
        )
    });
    page.await.map(|(header, page)| (header, Response::History(page)))
}

pub(crate) async fn diff(
    member: &MemberContext,
    origin: &RequestOrigin,
    request: DiffRequest,
    timeout: Duration,
) -> ServiceResult {
    let page = origin.read_latest(member, timeout, move |view, caller| {
        let page = || read::diff(view, &request);
        read_authorized(
            view,
            caller,
            &AccessRequest::Range(&request.range),
            Consistency::Linearizable,
            page,
        )
    });
    page.await.map(|(header, page)| (header, Response::Diff(page)))
}

pub(crate) async fn preview_undo(
    member: &MemberContext,
    origin: &RequestOrigin,
    request: UndoRequest,
    timeout: Duration,
) -> ServiceResult {
    let undo = Command::undo(request.clone());
    let disk_limit = member.runtime.disk_outlook().await?.limit;

    let preview = origin.read_latest(member, timeout, move |view, caller| {
        read_authorized(
            view,
            caller,
            &AccessRequest::Command(&undo),
            Consistency::Linearizable,
            || {
                let preview = match read::preview_undo(view, &request)? {
                    Ok(preview) => preview,
                    rejected => return Ok(rejected),
                };

                // Check the undo as if its conflicts were accepted. The preview lists them, and the
                // caller decides whether to overwrite them.
                let forced = Command::undo(request.clone().overwrite_until(preview.revision));
                Ok(dry_run(view, caller, &forced, disk_limit)?.map(|()| preview))
            },
        )
    });
    preview.await.map(|(header, preview)| (header, Response::UndoPreview(Box::new(preview))))
}

pub(crate) async fn check_rollback(
    member: &MemberContext,
    origin: &RequestOrigin,
    point: String,
    prefix: Option<Bytes>,
    secrets: raft_kv_types::SecretRollback,
    timeout: Duration,
) -> ServiceResult {
    let author = origin.author(member)?;
    let now = now_millis();
    let rollback = Command::Point(PointChange::Rollback {
        point,
        prefix,
        author,
        now,
        secrets,
        kubernetes_prefix: None,
    });

    // Invalid arguments are reported first, as when the command is applied.
    raft_kv_store::validate(&rollback)?;

    // Wait for a leader with the ordinary timeout. Only the check itself may take longer.
    member.barrier(timeout).await?;
    let disk_limit = member.runtime.disk_outlook().await?.limit;

    let checked = origin.read_latest(member, timeout.max(ROLLBACK_TIMEOUT), move |view, caller| {
        let check = || dry_run(view, caller, &rollback, disk_limit);
        read_authorized(
            view,
            caller,
            &AccessRequest::Command(&rollback),
            Consistency::Linearizable,
            check,
        )
    });
    checked.await.map(|(header, ())| (header, Response::Done))
}

/// Returns the rejection that an authorized command would receive, either before it is proposed or
/// when it is applied.
fn dry_run(
    view: &dyn StateView,
    caller: &Caller,
    command: &Command,
    disk_limit: DiskLimit,
) -> StateResult<()> {
    match read::check_cost(view, caller, command)? {
        Ok(Some(_)) => read::dry_run(view, command, disk_limit),
        Ok(None) => Ok(Err(too_many_skipped())),
        Err(rejection) => Ok(Err(rejection)),
    }
}
