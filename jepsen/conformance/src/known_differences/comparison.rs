//! The information that a matcher receives about a difference, and the names that several matchers
//! share.

use raft_kv_grpc::etcdserverpb::WatchRequest;

use crate::request::{ApiRequest, ApiResponse};
use crate::watches::{StreamEnd, WatchItems};

/// Known difference: ranges that contain no key.
pub const EMPTY_RANGE: &str = "empty-range";
pub(super) const PERMISSION_REVOKED: &str = "watch-permission-revoked";
pub(super) const NO_LOGIN: &str = "stream-without-login";
pub(super) const PREVIOUS_VALUE: &str = "previous-at-compaction";
pub(super) const DOUBLE_CANCEL: &str = "cancel-after-compaction";

/// The alarms that are raised.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Alarms {
    /// The alarm `NOSPACE`.
    pub no_space: bool,
    /// The alarm `CORRUPT`.
    pub corrupt: bool,
}

/// Everything that a matcher may look at to recognize a difference.
#[derive(Clone, Debug, Default)]
pub struct Comparison<'a> {
    /// The request, unless a watch stream is compared.
    pub request: Option<&'a ApiRequest>,
    /// The user who sent the request.
    pub user: Option<&'a str>,
    /// Whether authentication is enabled.
    pub auth: bool,
    /// The current revision; for a stream, the revision when it was opened.
    pub revision: i64,
    /// The compacted revision; for a stream, the one when it was opened.
    pub compacted: i64,
    /// The alarms that are raised.
    pub alarms: Alarms,
    /// The requests sent on a stream.
    pub requests: &'a [WatchRequest],
    /// The responses to a request, first from etcd and then from the server under test.
    pub answers: Option<(&'a ApiResponse, &'a ApiResponse)>,
    /// The items that a stream has received, first from etcd and then from the server under test.
    pub items: Option<(&'a WatchItems, &'a WatchItems)>,
    /// How a stream has ended, first on etcd and then on the server under test.
    pub ends: (StreamEnd, StreamEnd),
}

impl Comparison<'_> {
    /// Whether permissions restrict this user. A request without a user is identified by its
    /// certificate, whose name is `root`.
    pub(super) fn may_be_denied(&self) -> bool {
        self.auth && self.user.is_some_and(|user| user != "root")
    }
}
