//! Matchers for the two responses to a request. Each matcher accepts a pair only if it differs in
//! the documented way and in no other way, so it checks the request and every field of both
//! responses.

use std::collections::BTreeSet;

use raft_kv_grpc::authpb::Permission;
use raft_kv_grpc::etcdserverpb::range_request::SortTarget;
use raft_kv_grpc::etcdserverpb::request_op::Request;
use raft_kv_grpc::etcdserverpb::response_op::Response;
use raft_kv_grpc::etcdserverpb::{
    LeaseTimeToLiveResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest,
    TxnResponse,
};
use raft_kv_grpc::mvccpb::KeyValue;

use super::Comparison;
use crate::raft_kv_only::{
    DENIED, DUPLICATE, ExpectedError, INVALID_TOKEN, NO_SPACE, matches_error,
};
use crate::request::{ApiRequest, ApiResponse};
use crate::txn_checks::{contains, has_duplicate_key, is_empty};

const COMPACTED: ExpectedError = (11, "etcdserver: mvcc: required revision has been compacted");
const FUTURE: ExpectedError = (11, "etcdserver: mvcc: required revision is a future revision");
const CORRUPT: ExpectedError = (15, "etcdserver: corrupt cluster");
const LONG_TTL: ExpectedError = (11, "etcdserver: too large lease TTL");
const MAX_TTL: i64 = 9_000_000_000;
const BAD_URLS: ExpectedError = (3, "etcdserver: given member URLs are invalid");
const NO_PASSWORD: ExpectedError =
    (2, "auth: authentication failed, password was given for no password user");
const WRONG_PASSWORD: ExpectedError =
    (3, "etcdserver: authentication failed, invalid user ID or password");

/// Whether the header is complete: all IDs are present, and the revision is the current one.
fn is_complete(header: &Option<ResponseHeader>, revision: i64) -> bool {
    let full_header = ResponseHeader { cluster_id: 1, member_id: 1, revision, raft_term: 1 };
    header.as_ref() == Some(&full_header)
}

/// raft-kv checks the token first, and then the form of the whole transaction.
pub(super) fn bad_token(case: &Comparison<'_>) -> bool {
    let (Some(ApiRequest::Txn(txn)), Some((etcd, ours))) = (case.request, case.answers) else {
        return false;
    };
    case.may_be_denied()
        && has_duplicate_key(txn)
        && matches_error(etcd, DUPLICATE)
        && matches_error(ours, INVALID_TOKEN)
}

/// raft-kv checks first whether the user may change the members.
pub(super) fn member_address(case: &Comparison<'_>) -> bool {
    let (Some(ApiRequest::MemberAdd(_)), Some((etcd, ours))) = (case.request, case.answers) else {
        return false;
    };
    case.may_be_denied()
        && matches_error(etcd, BAD_URLS)
        && (matches_error(ours, DENIED) || matches_error(ours, INVALID_TOKEN))
}

pub(super) fn alarm_first(case: &Comparison<'_>) -> bool {
    let (Some(ApiRequest::Grant(message)), Some((etcd, ours))) = (case.request, case.answers)
    else {
        return false;
    };
    let reports_alarm = case.alarms.no_space && matches_error(etcd, NO_SPACE)
        || case.alarms.corrupt && matches_error(etcd, CORRUPT);
    message.ttl > MAX_TTL && reports_alarm && matches_error(ours, LONG_TTL)
}

pub(super) fn corrupt_reads(case: &Comparison<'_>) -> bool {
    let (Some(request), Some((etcd, ours))) = (case.request, case.answers) else { return false };
    let linearizable = match request {
        ApiRequest::Range(message) | ApiRequest::RangeStream(message) => !message.serializable,
        ApiRequest::Txn(message) => reads_only(message),
        _ => false,
    };

    let served = match (request, etcd) {
        (ApiRequest::Range(_), ApiResponse::Range(range))
        | (ApiRequest::RangeStream(_), ApiResponse::RangeStream(range)) => {
            is_complete(&range.header, case.revision)
        }
        (ApiRequest::Txn(_), ApiResponse::Txn(txn)) => is_complete(&txn.header, case.revision),
        (_, error) => matches_error(error, COMPACTED) || matches_error(error, FUTURE),
    };

    case.alarms.corrupt && linearizable && served && matches_error(ours, CORRUPT)
}

/// Whether etcd carries out the transaction as a read.
fn reads_only(txn: &TxnRequest) -> bool {
    let is_read = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(inner)) => reads_only(inner),
        _ => false,
    };
    txn.success.iter().chain(&txn.failure).all(is_read)
}

/// etcd reads such ranges from its index, which contains no leases, unless they are sorted by
/// value.
pub(super) fn keys_only_lease(case: &Comparison<'_>) -> bool {
    let (Some(request), Some((etcd, ours))) = (case.request, case.answers) else { return false };
    let mut without_leases = ours.clone();
    match (request, &mut without_leases) {
        (ApiRequest::Range(message), ApiResponse::Range(range))
        | (ApiRequest::RangeStream(message), ApiResponse::RangeStream(range)) => {
            remove_leases(message, range)
        }
        (ApiRequest::Txn(message), ApiResponse::Txn(txn)) => remove_leases_in_txn(message, txn),
        _ => return false,
    }

    let rest = Comparison { answers: Some((etcd, &without_leases)), ..case.clone() };
    without_leases != *ours && (without_leases == *etcd || ties(&rest))
}

fn remove_leases(message: &RangeRequest, range: &mut RangeResponse) {
    if message.keys_only && message.sort_target != SortTarget::Value as i32 {
        for kv in &mut range.kvs {
            kv.lease = 0;
        }
    }
}

fn remove_leases_in_txn(message: &TxnRequest, txn: &mut TxnResponse) {
    let ops = if txn.succeeded { &message.success } else { &message.failure };
    for (op, response) in ops.iter().zip(&mut txn.responses) {
        match (&op.request, &mut response.response) {
            (Some(Request::RequestRange(message)), Some(Response::ResponseRange(range))) => {
                remove_leases(message, range);
            }
            (Some(Request::RequestTxn(message)), Some(Response::ResponseTxn(txn))) => {
                remove_leases_in_txn(message, txn);
            }
            _ => {}
        }
    }
}

pub(super) fn ties(case: &Comparison<'_>) -> bool {
    match (case.request, case.answers) {
        (
            Some(ApiRequest::Range(message)),
            Some((ApiResponse::Range(etcd), ApiResponse::Range(ours))),
        ) => equal_except_ties(message, etcd, ours),
        (
            Some(ApiRequest::Txn(message)),
            Some((ApiResponse::Txn(etcd), ApiResponse::Txn(ours))),
        ) => txn_equal_except_ties(message, etcd, ours),
        _ => false,
    }
}

fn txn_equal_except_ties(message: &TxnRequest, etcd: &TxnResponse, ours: &TxnResponse) -> bool {
    let ops = if etcd.succeeded { &message.success } else { &message.failure };
    let summary =
        |response: &TxnResponse| (response.header, response.succeeded, response.responses.len());
    if summary(etcd) != summary(ours) || ops.len() != etcd.responses.len() {
        return false;
    }

    ops.iter().zip(etcd.responses.iter().zip(&ours.responses)).all(|(op, (etcd, ours))| {
        match (&op.request, &etcd.response, &ours.response) {
            _ if etcd == ours => true,
            (
                Some(Request::RequestRange(message)),
                Some(Response::ResponseRange(etcd)),
                Some(Response::ResponseRange(ours)),
            ) => equal_except_ties(message, etcd, ours),
            (
                Some(Request::RequestTxn(message)),
                Some(Response::ResponseTxn(etcd)),
                Some(Response::ResponseTxn(ours)),
            ) => txn_equal_except_ties(message, etcd, ours),
            _ => false,
        }
    })
}

/// Whether the responses are equal except for the order of keys that have the same sort value. A
/// limit can truncate a group of such keys, in which case only the size of that last group has to
/// agree.
fn equal_except_ties(message: &RangeRequest, etcd: &RangeResponse, ours: &RangeResponse) -> bool {
    let summary = |response: &RangeResponse| {
        (response.header, response.count, response.more, response.kvs.len())
    };
    if message.sort_target == 0 || summary(etcd) != summary(ours) {
        return false;
    }

    let sort_value = |kv: &KeyValue| match message.sort_target {
        1 => (kv.version, Default::default()),
        2 => (kv.create_revision, Default::default()),
        3 => (kv.mod_revision, Default::default()),
        // The value is empty if only keys were requested.
        _ => (0, kv.value.clone()),
    };

    let order = |response: &RangeResponse| response.kvs.iter().map(sort_value).collect::<Vec<_>>();
    let truncated_group = if etcd.more { etcd.kvs.last().map(sort_value) } else { None };
    let complete_groups = |response: &RangeResponse| {
        let mut kept: Vec<KeyValue> = response
            .kvs
            .iter()
            .filter(|kv| truncated_group.as_ref() != Some(&sort_value(kv)))
            .cloned()
            .collect();
        kept.sort_by(|a, b| a.key.cmp(&b.key));
        kept
    };
    let distinct = |response: &RangeResponse| {
        let keys: BTreeSet<_> = response.kvs.iter().map(|kv| &kv.key).collect();
        keys.len() == response.kvs.len()
            && keys.iter().all(|key| contains(&message.key, &message.range_end, key))
    };

    order(etcd) == order(ours)
        && complete_groups(etcd) == complete_groups(ours)
        && distinct(etcd)
        && distinct(ours)
}

pub(super) fn no_key(case: &Comparison<'_>) -> bool {
    let Some((etcd, ours)) = case.answers else { return false };
    let is_empty_result = match (case.request, ours) {
        (Some(ApiRequest::Range(message) | ApiRequest::RangeStream(message)), response)
            if is_empty(&message.key, &message.range_end) =>
        {
            match response {
                ApiResponse::Range(range) | ApiResponse::RangeStream(range) => {
                    is_complete(&range.header, case.revision)
                        && (range.kvs.is_empty(), range.count, range.more) == (true, 0, false)
                }
                error => matches_error(error, COMPACTED) || matches_error(error, FUTURE),
            }
        }
        (Some(ApiRequest::Delete(message)), ApiResponse::Delete(deleted))
            if is_empty(&message.key, &message.range_end) =>
        {
            is_complete(&deleted.header, case.revision)
                && (deleted.deleted, deleted.prev_kvs.is_empty()) == (0, true)
        }
        _ => false,
    };

    is_empty_result && case.may_be_denied() && matches_error(etcd, DENIED)
}

pub(super) fn permission_order(case: &Comparison<'_>) -> bool {
    let Some((ApiResponse::RoleGet(etcd), ApiResponse::RoleGet(ours))) = case.answers else {
        return false;
    };
    let keys = |perms: &[Permission]| {
        perms.iter().map(|permission| permission.key.clone()).collect::<Vec<_>>()
    };
    let sorted = |perms: &[Permission]| {
        let mut perms = perms.to_vec();
        perms.sort_by_key(|permission| {
            (permission.key.clone(), permission.range_end.clone(), permission.perm_type)
        });
        perms
    };

    etcd.header == ours.header
        && keys(&etcd.perm) == keys(&ours.perm)
        && sorted(&etcd.perm) == sorted(&ours.perm)
}

pub(super) fn seconds(case: &Comparison<'_>) -> bool {
    let Some((ApiResponse::TimeToLive(etcd), ApiResponse::TimeToLive(ours))) = case.answers else {
        return false;
    };
    let normalized = LeaseTimeToLiveResponse { ttl: etcd.ttl, ..ours.clone() };
    etcd.ttl > 0 && ours.ttl > 0 && (etcd.ttl - ours.ttl).abs() <= 2 && normalized == *etcd
}

pub(super) fn no_password(case: &Comparison<'_>) -> bool {
    let (Some(ApiRequest::Authenticate(_)), Some((etcd, ours))) = (case.request, case.answers)
    else {
        return false;
    };
    matches_error(etcd, NO_PASSWORD) && matches_error(ours, WRONG_PASSWORD)
}
