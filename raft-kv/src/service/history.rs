//! Reads the history of keys on this member.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::AccessRequest;
use raft_kv_store::{Command, read};
use raft_kv_types::{DiffRequest, HistoryRequest, UndoRequest};

use super::auth::read_authorized;
use super::context::{RequestOrigin, Service};

impl Service {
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
            let preview = || read::undo_preview(view, &request);
            read_authorized(view, caller, &AccessRequest::Command(&undo), true, preview)
        });
        preview.await.map(|(header, preview)| (header, Response::UndoPreview(Box::new(preview))))
    }
}
