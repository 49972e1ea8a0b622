//! Converts watch requests and batches of events between the types of the crate `raft-kv` and
//! etcd's messages.

use bytes::Bytes;
use raft_kv::auth::AuthRejection;
use raft_kv::kv::RevisionEvents;
use raft_kv::serving::KeyValueExt;
use raft_kv::{Error, Event, Header, KeyRange, Rejection, WatchBatch, WatchRequest};
use raft_kv_grpc::etcdserverpb::watch_create_request::FilterType;
use raft_kv_grpc::etcdserverpb::{WatchCreateRequest, WatchResponse};
use raft_kv_grpc::mvccpb;
use tonic::Status;

use crate::api::status;
use crate::etcd::convert;

/// The watch ID of responses that concern no watcher, or all of them.
pub(super) const NO_WATCHER: i64 = -1;
pub(super) const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// etcd's error for a negative start revision.
pub(super) const NEGATIVE: &str = "etcdserver: mvcc: required revision has been compacted";
pub(super) const EMPTY: &str = "mvcc: watcher range is empty";

/// Converts a create request. An empty key means the smallest possible key. As in etcd, unknown
/// filters are ignored.
pub(super) fn request(create: &WatchCreateRequest) -> WatchRequest {
    // Copy the keys, because the watcher would otherwise keep the whole message in memory.
    let key = Bytes::copy_from_slice(if create.key.is_empty() { b"\0" } else { &create.key });
    let end = Bytes::copy_from_slice(&create.range_end);
    let filters = |kind: FilterType| create.filters.contains(&(kind as i32));
    WatchRequest {
        range: KeyRange { key, end },
        start_revision: create.start_revision,
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        progress_notify: create.progress_notify,
    }
}

/// Returns the memory that events occupy in a response, in bytes.
pub(super) fn event_bytes(events: &[Event]) -> usize {
    events.iter().map(|event| event.kv.footprint() + convert::kvs_bytes(&event.prev)).sum()
}

/// The budget that a batch needs, in bytes.
pub(super) fn bytes(batch: &WatchBatch) -> usize {
    match batch {
        WatchBatch::Changes(changes) => {
            changes.iter().map(|change| event_bytes(&change.events)).sum()
        }
        // A part is discarded, and its revision is read again under its own budget.
        WatchBatch::Part(_) | WatchBatch::Progress(_) | WatchBatch::Compacted(_) => 0,
    }
}

/// The events of whole revisions, in order.
pub(super) fn events(changes: Vec<RevisionEvents>) -> Vec<mvccpb::Event> {
    changes.into_iter().flat_map(|change| change.events).map(convert::event).collect()
}

/// An empty response to a watcher.
pub(super) fn watch_response(header: Header, watch_id: i64) -> WatchResponse {
    WatchResponse { header: convert::header(header), watch_id, ..WatchResponse::default() }
}

/// The response to a create request that is rejected.
pub(super) fn rejected(header: Header, why: String) -> WatchResponse {
    WatchResponse {
        created: true,
        canceled: true,
        cancel_reason: why,
        ..watch_response(header, NO_WATCHER)
    }
}

/// Returns etcd's text for an error that rejects or cancels a watcher. Authentication errors are
/// prefixed with the status code, because clients compare the whole text.
pub(super) fn reason(error: Error) -> String {
    match error {
        Error::Rejected(Rejection::EmptyRange) => EMPTY.into(),
        Error::Rejected(Rejection::NegativeRevision { .. }) => NEGATIVE.into(),
        Error::Rejected(Rejection::Auth(why)) => {
            let why = match why {
                AuthRejection::InvalidToken
                | AuthRejection::OldRevision
                | AuthRejection::NoUser => why,
                _ => AuthRejection::Denied,
            };
            reason_of(&status::status(why.into()))
        }
        other => status::status(other).message().to_owned(),
    }
}

/// Formats a status as Go's gRPC library does, because clients compare the whole text.
pub(super) fn reason_of(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
