//! Converts between the types of the crate `raft-kv` and etcd's messages. A message that the
//! crate's types cannot express is rejected with etcd's code and text. The checks run in the same
//! order as in etcd.
//!
//! That order is in etcd's
//! [KV server](https://github.com/etcd-io/etcd/blob/main/server/etcdserver/api/v3rpc/key.go),
//! and the texts are in its
//! [list of errors](https://github.com/etcd-io/etcd/blob/main/api/v3rpc/rpctypes/error.go).
//! Clients compare them. `jepsen/conformance` checks each quirk against a real etcd.

use raft_kv::kv::{CompareOp, CompareTarget, SortOrder, SortTarget};
use raft_kv::limits::MAX_TXN_OPS;
use raft_kv::serving::KeyValueExt;
use raft_kv::{
    Compare, DeleteRequest, DeleteResponse, Event, EventKind, Header, KeyRange, KeyValue,
    PutRequest, PutResponse, RangeRequest, RangeResponse, Revision, Txn, TxnOp, TxnOpResponse,
    TxnResponse,
};
use raft_kv_grpc::etcdserverpb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use raft_kv_grpc::etcdserverpb::{self as pb, ResponseHeader, request_op, response_op};
use raft_kv_grpc::mvccpb;
use tonic::Status;

use crate::api::status::{rejected, text};

type Converted<T> = Result<T, Status>;

/// The header of a response as a message.
pub fn header(header: Header) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: header.cluster.0,
        member_id: header.member.0,
        revision: header.revision,
        raft_term: header.term,
    })
}

/// The header of responses about members, which have no revision.
pub fn header_without_revision(from: Header) -> Option<ResponseHeader> {
    header(Header { revision: 0, ..from })
}

/// The header of a response inside a transaction.
fn revision_only(revision: Revision) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// A key-value pair as a message.
pub fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

/// Converts an event of a watch.
pub fn event(event: Event) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => mvccpb::event::EventType::Put,
        EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind as i32,
        kv: Some(key_value(event.kv)),
        prev_kv: event.prev.map(key_value),
    }
}

/// Converts and validates a range request.
pub fn range_request(request: pb::RangeRequest) -> Converted<RangeRequest> {
    use pb::range_request::{SortOrder as Order, SortTarget as Target};
    if request.key.is_empty() {
        return Err(Status::invalid_argument(text::EMPTY_KEY));
    }

    let invalid = |_| Status::invalid_argument(text::INVALID_SORT);
    let sort_order = match Order::try_from(request.sort_order).map_err(invalid)? {
        Order::None => SortOrder::None,
        Order::Ascend => SortOrder::Ascend,
        Order::Descend => SortOrder::Descend,
    };
    let sort_target = match Target::try_from(request.sort_target).map_err(invalid)? {
        Target::Key => SortTarget::Key,
        Target::Version => SortTarget::Version,
        Target::Create => SortTarget::Create,
        Target::Mod => SortTarget::Mod,
        Target::Value => SortTarget::Value,
    };

    let request = RangeRequest {
        range: KeyRange { key: request.key, end: request.range_end },
        // As in etcd, a negative limit means no limit.
        limit: request.limit.max(0),
        revision: request.revision,
        sort_order,
        sort_target,
        serializable: request.serializable,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    };
    request.validate().map_err(rejected)?;
    Ok(request)
}

/// Converts and validates a put request.
pub fn put_request(request: pb::PutRequest) -> Converted<PutRequest> {
    let request = PutRequest {
        key: request.key,
        value: request.value,
        lease: request.lease,
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    };
    request.validate().map_err(rejected)?;
    Ok(request)
}

/// Converts and validates a delete request.
pub fn delete_request(request: pb::DeleteRangeRequest) -> Converted<DeleteRequest> {
    let range = KeyRange { key: request.key, end: request.range_end };
    let request = DeleteRequest { range, prev_kv: request.prev_kv };
    request.validate().map_err(rejected)?;
    Ok(request)
}

/// Converts and validates a transaction.
pub fn txn_request(request: pb::TxnRequest) -> Converted<Txn> {
    txn_within(request, MAX_TXN_OPS)
}

/// Converts a transaction with at most `max_ops` operations. A transaction's operations count
/// towards the limit of the transactions nested in it.
pub(super) fn txn_within(request: pb::TxnRequest, max_ops: usize) -> Converted<Txn> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(left) = max_ops.checked_sub(ops) else {
        return Err(Status::invalid_argument(text::TOO_MANY_OPS));
    };

    let list = |ops: Vec<pb::RequestOp>| -> Converted<Vec<TxnOp>> {
        ops.into_iter().map(|request| op(request, left)).collect()
    };
    Ok(Txn {
        compares: request.compare.into_iter().map(compare).collect::<Converted<_>>()?,
        success: list(request.success)?,
        failure: list(request.failure)?,
    })
}

fn op(op: pb::RequestOp, left: usize) -> Converted<TxnOp> {
    match op.request {
        Some(request_op::Request::RequestRange(request)) => {
            range_request(request).map(TxnOp::Range)
        }
        Some(request_op::Request::RequestPut(request)) => put_request(request).map(TxnOp::Put),
        Some(request_op::Request::RequestDeleteRange(request)) => {
            delete_request(request).map(TxnOp::Delete)
        }
        Some(request_op::Request::RequestTxn(request)) => txn_within(request, left).map(TxnOp::Txn),
        None => Err(Status::invalid_argument(text::KEY_NOT_FOUND)),
    }
}

/// Converts a compare. If the value is missing or does not match the target, it is compared with
/// zero.
///
/// etcd accepts unknown relations, which are always true, and unknown targets, which are equal to
/// everything. Both are expressed as conditions on the version, which is never negative and is 0 if
/// the key does not exist.
fn compare(compare: pb::Compare) -> Converted<Compare> {
    if compare.key.is_empty() {
        return Err(Status::invalid_argument(text::EMPTY_KEY));
    }

    let range = KeyRange { key: compare.key, end: compare.range_end };
    let relation = CompareResult::try_from(compare.result).ok();
    let target = Target::try_from(compare.target).ok();
    let given = compare.target_union;

    let (op, target) = match (relation, target) {
        (Some(relation), Some(target)) => (operator(relation), compare_target(target, given)),
        // Only existing keys have a value to compare.
        (None, Some(Target::Value)) => (CompareOp::Greater, CompareTarget::Version(0)),
        (None, _) | (Some(CompareResult::Equal), None) => {
            (CompareOp::Greater, CompareTarget::Version(-1))
        }
        (Some(_), None) => (CompareOp::Less, CompareTarget::Version(0)),
    };
    Ok(Compare { range, op, target })
}

fn operator(relation: CompareResult) -> CompareOp {
    match relation {
        CompareResult::Equal => CompareOp::Equal,
        CompareResult::Greater => CompareOp::Greater,
        CompareResult::Less => CompareOp::Less,
        CompareResult::NotEqual => CompareOp::NotEqual,
    }
}

fn compare_target(target: Target, given: Option<TargetUnion>) -> CompareTarget {
    match (target, given) {
        (Target::Version, Some(TargetUnion::Version(version))) => CompareTarget::Version(version),
        (Target::Version, _) => CompareTarget::Version(0),
        (Target::Create, Some(TargetUnion::CreateRevision(revision))) => {
            CompareTarget::Create(revision)
        }
        (Target::Create, _) => CompareTarget::Create(0),
        (Target::Mod, Some(TargetUnion::ModRevision(revision))) => CompareTarget::Mod(revision),
        (Target::Mod, _) => CompareTarget::Mod(0),
        (Target::Value, Some(TargetUnion::Value(value))) => CompareTarget::Value(value),
        (Target::Value, _) => CompareTarget::Value(Default::default()),
        (Target::Lease, Some(TargetUnion::Lease(lease))) => CompareTarget::Lease(lease),
        (Target::Lease, _) => CompareTarget::Lease(0),
    }
}

/// Converts the response to a range request.
pub fn range_response(from: Header, response: RangeResponse) -> pb::RangeResponse {
    ranged(header(from), response)
}

fn ranged(header: Option<ResponseHeader>, response: RangeResponse) -> pb::RangeResponse {
    let kvs = response.kvs.into_iter().map(key_value).collect();
    pb::RangeResponse { header, kvs, more: response.more, count: response.count }
}

/// Converts the response to a put request.
pub fn put_response(from: Header, response: PutResponse) -> pb::PutResponse {
    pb::PutResponse { header: header(from), prev_kv: response.prev.map(key_value) }
}

/// Converts the response to a delete request.
pub fn delete_response(from: Header, response: DeleteResponse) -> pb::DeleteRangeResponse {
    let prev_kvs = response.prevs.into_iter().map(key_value).collect();
    pb::DeleteRangeResponse { header: header(from), deleted: response.deleted, prev_kvs }
}

/// Converts the response to a transaction. The header of each operation contains the revision of
/// the store, as seen by the transaction, at the time of the operation.
pub fn txn_response(from: Header, response: TxnResponse) -> pb::TxnResponse {
    let changed = changes(&response);
    let mut at = from.revision - Revision::from(changed);
    let after = from.revision;
    pb::TxnResponse {
        header: header(from),
        succeeded: response.succeeded,
        responses: within(response.responses, &mut at, after),
    }
}

/// Whether the transaction has created a revision.
fn changes(response: &TxnResponse) -> bool {
    response.responses.iter().any(|result| match result {
        TxnOpResponse::Range(_) => false,
        TxnOpResponse::Put(_) => true,
        TxnOpResponse::Delete(deleted) => deleted.deleted > 0,
        TxnOpResponse::Txn(nested) => changes(nested),
    })
}

/// Converts the responses of operations. `at` is the revision that they see, and becomes `after`
/// with the first change.
fn within(
    responses: Vec<TxnOpResponse>,
    at: &mut Revision,
    after: Revision,
) -> Vec<pb::ResponseOp> {
    let mut one = |response: TxnOpResponse| match response {
        TxnOpResponse::Range(response) => {
            response_op::Response::ResponseRange(ranged(revision_only(*at), response))
        }
        TxnOpResponse::Put(response) => {
            *at = after;
            let prev_kv = response.prev.map(key_value);
            response_op::Response::ResponsePut(pb::PutResponse {
                header: revision_only(*at),
                prev_kv,
            })
        }
        TxnOpResponse::Delete(response) => {
            if response.deleted > 0 {
                *at = after;
            }
            response_op::Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                header: revision_only(*at),
                deleted: response.deleted,
                prev_kvs: response.prevs.into_iter().map(key_value).collect(),
            })
        }
        TxnOpResponse::Txn(nested) => response_op::Response::ResponseTxn(pb::TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: nested.succeeded,
            responses: within(nested.responses, at, after),
        }),
    };
    responses.into_iter().map(|response| pb::ResponseOp { response: Some(one(response)) }).collect()
}

/// Converts the counts of the keys that a rollback or an undo leaves unchanged.
pub fn kept_counts(
    counts: raft_kv::history::KeptCounts,
) -> Option<raft_kv_grpc::raftkv::KeptCounts> {
    let raft_kv::history::KeptCounts { leased, observed, control, .. } = counts;
    Some(raft_kv_grpc::raftkv::KeptCounts { leased, observed, control })
}

/// Converts the keys that a rollback or an undo leaves unchanged.
pub fn kept_keys(keys: Vec<raft_kv::history::KeptKey>) -> Vec<raft_kv_grpc::raftkv::KeptKey> {
    let message = |raft_kv::history::KeptKey { key, class }| raft_kv_grpc::raftkv::KeptKey {
        key,
        class: class.name().into(),
    };
    keys.into_iter().map(message).collect()
}

/// The memory that key-value pairs take in a response, in bytes.
pub(super) fn kvs_bytes<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>) -> usize {
    kvs.into_iter().map(KeyValue::footprint).sum()
}

#[cfg(test)]
mod tests;
