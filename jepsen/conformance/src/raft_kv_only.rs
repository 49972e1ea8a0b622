//! Requests that are sent to raft-kv only, because etcd crashes on them or accepts them.
//!
//! raft-kv has to reject them and continue to run. The expected errors are derived from the request
//! alone, never from the response.

use raft_kv::limits::{MAX_REQUEST_BYTES, MAX_VALUE_BYTES};
use raft_kv_grpc::etcdserverpb::PutRequest;

use crate::request::{ApiRequest, ApiResponse};

/// An expected error: the gRPC code and the complete message.
pub type ExpectedError = (i32, &'static str);

const EMPTY_KEY: ExpectedError = (3, "etcdserver: key is not provided");
const VALUE_PROVIDED: ExpectedError = (3, "etcdserver: value is provided");
const LEASE_PROVIDED: ExpectedError = (3, "etcdserver: lease is provided");
const TOO_LARGE: ExpectedError = (3, "etcdserver: request is too large");
/// An alarm request with an unknown action.
pub const NO_ACTION: ExpectedError = (3, "unknown alarm action");
/// One transaction changes a key twice.
pub const DUPLICATE: ExpectedError = (3, "etcdserver: duplicate key given in txn request");
/// The user lacks a permission.
pub const DENIED: ExpectedError = (7, "etcdserver: permission denied");
/// The storage quota is exceeded.
pub const NO_SPACE: ExpectedError = (8, "etcdserver: mvcc: database space exceeded");
/// The token is not valid.
pub const INVALID_TOKEN: ExpectedError = (16, "etcdserver: invalid auth token");

/// Whether `response` is exactly this error.
pub fn matches_error(response: &ApiResponse, rejection: ExpectedError) -> bool {
    matches!(response, ApiResponse::Error { code, text } if (*code, text.as_str()) == rejection)
}

/// If `request` is a put that etcd accepts but that is too large for raft-kv, returns the errors
/// with which raft-kv may reject it.
pub fn too_large(request: &ApiRequest) -> Option<Vec<ExpectedError>> {
    let ApiRequest::Put(put) = request else { return None };
    if !(MAX_VALUE_BYTES + 1..MAX_REQUEST_BYTES).contains(&put.value.len()) {
        return None;
    }
    let mut rejections = put_faults(put);
    // Other faults are reported before the size.
    if rejections.is_empty() {
        rejections.push(TOO_LARGE);
    }
    Some(rejections)
}

/// Whether this request crashes etcd. raft-kv has to return [`NO_ACTION`].
pub fn crashes_etcd(request: &ApiRequest) -> bool {
    matches!(request, ApiRequest::Alarm(alarm) if !(0..=2).contains(&alarm.action))
}

fn put_faults(put: &PutRequest) -> Vec<ExpectedError> {
    let wrong = [
        (put.key.is_empty(), EMPTY_KEY),
        (put.ignore_value && !put.value.is_empty(), VALUE_PROVIDED),
        (put.ignore_lease && put.lease != 0, LEASE_PROVIDED),
    ];
    wrong.into_iter().filter(|(applies, _)| *applies).map(|(_, rejection)| rejection).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_large_puts_follow_from_the_request() {
        let check = |put: PutRequest, expect: Option<&[ExpectedError]>| {
            assert_eq!(too_large(&ApiRequest::Put(put)).as_deref(), expect)
        };
        let put = |key: &'static str, bytes| PutRequest {
            key: key.into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        };
        check(put("a", MAX_VALUE_BYTES), None);
        check(put("a", MAX_VALUE_BYTES + 1), Some(&[TOO_LARGE]));
        check(put("", MAX_VALUE_BYTES + 1), Some(&[EMPTY_KEY]));
        check(put("a", MAX_REQUEST_BYTES), None);
    }
}
