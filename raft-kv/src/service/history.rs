//! The history of keys on this member, and the details of a command's author. `state_machine/key_history`
//! and `state_machine/undo` define what is returned.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::AccessRequest;
use raft_kv_store::command::validate::validate_annotation;
use raft_kv_store::members::cluster_version::AUTHORS;
use raft_kv_store::{Command, StateResult, StateView, read};
use raft_kv_types::error::Error;
use raft_kv_types::{Caller, HistoryQuery, HistoryQueryResponse};

use super::auth::read_authorized;
use super::context::{RequestOrigin, Service};
use crate::member::read_limiter::read_state;

impl Service {
    /// Adds to a command what the log would not show about its author otherwise.
    pub(super) fn annotate(&self, origin: &RequestOrigin, command: Command) -> Result<Command, Error> {
        let Some(annotation) = origin.annotation() else { return Ok(command) };
        validate_annotation(&annotation)?;
        // No author is recorded until all members are upgraded.
        if !self.member.read(read::cluster_version).is_ok_and(|version| version >= AUTHORS) {
            return Ok(command);
        }
        Ok(Command::Annotated { annotation: Box::new(annotation), command: Box::new(command) })
    }

    pub(super) async fn history(
        &self,
        origin: &RequestOrigin,
        query: HistoryQuery,
        timeout: Duration,
    ) -> ServiceResult {
        self.member.barrier(timeout).await?;
        let caller = origin.caller.clone();
        let read = move |view: &dyn StateView| {
            let undo;
            let permission = match &query {
                HistoryQuery::Changes(request) => AccessRequest::Range(&request.range),
                HistoryQuery::Diff(request) => AccessRequest::Range(&request.range),
                HistoryQuery::Undo(request) => {
                    undo = Command::Undo(request.clone());
                    AccessRequest::Command(&undo)
                }
            };
            let revision = read::current_revision(view)?;
            let response =
                read_authorized(view, &caller, &permission, true, || respond(view, &caller, &query))?;
            Ok(response.map(|response| (revision, response)))
        };
        let (revision, response) = read_state(&self.member.runtime, origin.node, timeout, read).await?;
        Ok((self.member.header(revision), Response::History(response)))
    }
}

fn respond(view: &dyn StateView, caller: &Caller, query: &HistoryQuery) -> StateResult<HistoryQueryResponse> {
    Ok(match query {
        HistoryQuery::Changes(request) => read::changes(view, request)?.map(HistoryQueryResponse::Changes),
        HistoryQuery::Diff(request) => read::diff(view, request)?.map(HistoryQueryResponse::Diff),
        HistoryQuery::Undo(request) => read::undo_preview(view, caller, request)?
            .map(|preview| HistoryQueryResponse::Undo(Box::new(preview))),
    })
}
