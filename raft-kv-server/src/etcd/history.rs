//! The History service, which is raft-kv's addition to the etcd API. It lists past changes and
//! undoes them. This file only converts messages.

use bytes::Bytes;
use raft_kv::history::{
    Attribution, AuthorKind, DiffRequest, HistoryRequest, KeyChange, Moment, UndoRequest,
};
use raft_kv::serving::limits::RESERVED_PAGE_BYTES;
use raft_kv::unix_time::{from_millis, to_millis};
use raft_kv::{KeyRange, Reply};
use raft_kv_grpc::raftkv as pb;
use raft_kv_grpc::raftkv::history_service_server::HistoryService;
use tonic::{Request, Response};

use super::convert;
use crate::api::status::status;
use crate::api::{EtcdApi, RpcResult};

fn keys(key: Bytes, end: Bytes) -> KeyRange {
    if key.is_empty() && end.is_empty() { KeyRange::all() } else { KeyRange::span(key, end) }
}

fn page(page: Bytes) -> Option<Bytes> {
    Some(page).filter(|page| !page.is_empty())
}

fn moment(moment: Option<pb::Moment>) -> Moment {
    match moment.and_then(|moment| moment.at) {
        None => Moment::Now,
        Some(pb::moment::At::Revision(revision)) => Moment::Revision(revision),
        Some(pb::moment::At::Point(name)) => Moment::Point(name),
        Some(pb::moment::At::Time(millis)) => Moment::Time { at: from_millis(millis) },
    }
}

pub(super) fn author(Attribution { author, time }: Attribution) -> pb::Author {
    let kind = match author.kind {
        AuthorKind::Member => pb::author::Kind::Member,
        AuthorKind::Client => pb::author::Kind::Client,
        AuthorKind::ExternalClient => pb::author::Kind::ExternalClient,
        AuthorKind::LeaseExpiry => pb::author::Kind::LeaseExpiry,
    };
    pb::Author {
        kind: kind.into(),
        user: author.user,
        on_behalf_of: author.on_behalf_of,
        name: author.name,
        node: author.node.map_or(0, |node| node.0),
        member: author.member.0,
        time: to_millis(time),
        reason: author.reason,
    }
}

fn changes(changes: Vec<KeyChange>) -> Vec<pb::KeyChange> {
    let message = |change: KeyChange| pb::KeyChange {
        key: change.key,
        revision: change.revision,
        author: change.by.map(author),
        old: change.old.map(convert::key_value),
        new: change.new.map(convert::key_value),
        compacted: change.compacted,
    };
    changes.into_iter().map(message).collect()
}

#[tonic::async_trait]
impl HistoryService for EtcdApi {
    async fn list_changes(
        &self,
        request: Request<pb::ListChangesRequest>,
    ) -> RpcResult<pb::ListChangesResponse> {
        let client = self.client_of(&request)?;
        let message = request.into_inner();
        let request = HistoryRequest::new(keys(message.key, message.range_end))
            .revision(message.revision)
            .since((message.since != 0).then(|| from_millis(message.since)))
            .by(message.by)
            .limit(message.limit)
            .page(page(message.page));

        let read = async {
            let Reply { header, body: found } = client.history(request).await.map_err(status)?;
            Ok(pb::ListChangesResponse {
                header: convert::header(header),
                changes: changes(found.changes),
                compacted: found.compacted,
                next_page: found.next.unwrap_or_default(),
            })
        };
        self.reserved(&client, RESERVED_PAGE_BYTES, read).await
    }

    async fn diff_history(
        &self,
        request: Request<pb::DiffHistoryRequest>,
    ) -> RpcResult<pb::DiffHistoryResponse> {
        let client = self.client_of(&request)?;
        let message = request.into_inner();
        let request = DiffRequest::new(moment(message.from), moment(message.to))
            .range(keys(message.key, message.range_end))
            .limit(message.limit)
            .page(page(message.page));

        let read = async {
            let Reply { header, body: found } = client.diff(request).await.map_err(status)?;
            Ok(pb::DiffHistoryResponse {
                header: convert::header(header),
                from: found.from,
                to: found.to,
                changes: changes(found.changes),
                next_page: found.next.unwrap_or_default(),
            })
        };
        self.reserved(&client, RESERVED_PAGE_BYTES, read).await
    }

    async fn preview_undo(
        &self,
        request: Request<pb::PreviewUndoRequest>,
    ) -> RpcResult<pb::PreviewUndoResponse> {
        let client = self.client_of(&request)?;
        let pb::PreviewUndoRequest { revision, key, range_end, overwrite_until } =
            request.into_inner();
        let request =
            UndoRequest::new(revision).range(keys(key, range_end)).overwrite_until(overwrite_until);

        let read = async {
            let Reply { header, body: preview } =
                client.preview_undo(request).await.map_err(status)?;
            Ok(pb::PreviewUndoResponse {
                header: convert::header(header),
                author: preview.by.map(author),
                keys: preview.keys,
                changes: changes(preview.changes),
                kept_keys: convert::kept_counts(preview.kept_keys),
                kept: convert::kept_keys(preview.kept),
                conflicting_keys: preview.conflicting_keys,
                conflicts: changes(preview.conflicts),
            })
        };
        self.reserved(&client, RESERVED_PAGE_BYTES, read).await
    }

    async fn undo(&self, request: Request<pb::UndoRequest>) -> RpcResult<pb::UndoResponse> {
        let client = self.client_of(&request)?;
        let pb::UndoRequest { revision, key, range_end, overwrite_until } = request.into_inner();
        let request =
            UndoRequest::new(revision).range(keys(key, range_end)).overwrite_until(overwrite_until);

        let Reply { header, body: keys } = client.undo(request).await.map_err(status)?;
        Ok(Response::new(pb::UndoResponse { header: convert::header(header), keys }))
    }
}
