//! The history of keys on this member, and the details of a command's author. `state_machine/key_history`
//! and `state_machine/undo` define what is returned.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::AccessRequest;
use raft_kv_store::command::validate::validate_annotation;
use raft_kv_store::members::cluster_version::AUTHORS;
use raft_kv_store::{Command, read};
use raft_kv_types::error::Error;
use raft_kv_types::{DiffRequest, HistoryRequest, UndoRequest};

use super::auth::read_authorized;
use super::context::{RequestOrigin, Service};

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
        request: HistoryRequest,
        timeout: Duration,
    ) -> ServiceResult {
        let page = self.read_latest(origin, timeout, move |view, caller| {
            let page = || read::changes(view, &request);
            read_authorized(view, caller, &AccessRequest::Range(&request.range), true, page)
        });
        page.await.map(|(header, page)| (header, Response::History(page)))
    }

    pub(super) async fn diff(
        &self,
        origin: &RequestOrigin,
        request: DiffRequest,
        timeout: Duration,
    ) -> ServiceResult {
        let page = self.read_latest(origin, timeout, move |view, caller| {
            let page = || read::diff(view, &request);
            read_authorized(view, caller, &AccessRequest::Range(&request.range), true, page)
        });
        page.await.map(|(header, page)| (header, Response::Diff(page)))
    }

    pub(super) async fn undo_preview(
        &self,
        origin: &RequestOrigin,
        request: UndoRequest,
        timeout: Duration,
    ) -> ServiceResult {
        let undo = Command::Undo(request.clone());
        let preview = self.read_latest(origin, timeout, move |view, caller| {
            let preview = || read::undo_preview(view, caller, &request);
            read_authorized(view, caller, &AccessRequest::Command(&undo), true, preview)
        });
        preview.await.map(|(header, preview)| (header, Response::UndoPreview(Box::new(preview))))
    }
}
